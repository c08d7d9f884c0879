/**
 * A PCP connection: login, then requests. They are handled one at a time, which limits buffering to
 * one request and two chunks.
 */

import { ConfigError, PgpoolError } from "../core/base/errors.ts";
import type { Log, LogSeverity } from "../core/base/ports.ts";
import { isSentToClient, LEVEL_NUMBER, type MessageLevel } from "../core/log/log.ts";
import { PCP_NAME_SIZE_MAX, verifyPcpResponse } from "../core/pcp/auth.ts";
import { frameOf, PcpError, type PcpFrame, requestSplitter } from "../core/pcp/frame.ts";
import {
  encodeAuthenticated,
  encodeError,
  encodeNotice,
  encodeSalt,
  encodeTexts,
} from "../core/pcp/reply.ts";
import { decodeRequest, type PcpRequest } from "../core/pcp/request.ts";
import { encodeText } from "../core/wire/text.ts";
import { executePcpCommand, type PcpCommand } from "./commands.ts";
import type { PcpConn, PcpConnHandler, PcpServices } from "./services.ts";

export type PcpDeps = {
  readonly services: PcpServices;
  /** Reads pcp.conf at each login. Rejects with a PcpError. */
  readonly passwords: () => Promise<Uint8Array>;
  /** Slows down password guessing. */
  readonly authFailureDelay: () => Promise<void>;
  /** Returns four random bytes. */
  readonly salt: () => Uint8Array;
  /** Calls `callback` once after the delay. The returned function cancels that. */
  readonly setTimer: (delayMs: number, callback: () => void) => () => void;
  /** 0 disables the timeout. */
  readonly loginTimeoutMs: () => number;
};

/** How long a client may take to read the last message after the connection was closed. */
const CLOSE_TIMEOUT_MS = 5_000;

export class PcpSession implements PcpConnHandler {
  readonly #conn: PcpConn;
  readonly #deps: PcpDeps;
  readonly #log: Log;
  readonly #onClose: (session: PcpSession) => void;
  readonly #splitter = requestSplitter();
  readonly #disconnection = new AbortController();
  #salt: Uint8Array | undefined;
  #user: string | undefined;
  #clientMinMessages: MessageLevel = "notice";
  #busy = false;
  #closed = false;
  #cancelTimer: () => void;
  /** Called when the client reads again; undefined while nothing is buffered. */
  #drained: (() => void) | undefined;

  constructor(
    conn: PcpConn,
    deps: PcpDeps,
    options: { readonly log: Log; readonly onClose: (session: PcpSession) => void },
  ) {
    this.#conn = conn;
    this.#deps = deps;
    this.#log = options.log;
    this.#onClose = options.onClose;
    const timeoutMs = deps.loginTimeoutMs();
    this.#cancelTimer =
      timeoutMs === 0 ? () => {} : deps.setTimer(timeoutMs, () => this.refuse("login timed out"));
    conn.handler = this;
  }

  get loggedIn(): boolean {
    return this.#user !== undefined;
  }

  /** Closes an unauthenticated connection. */
  refuse(detail: string): void {
    this.#fail(notAuthenticated(detail));
  }

  close(): void {
    if (this.#closed) return;
    this.#closed = true;
    this.#cancelTimer();
    this.#cancelTimer = this.#deps.setTimer(CLOSE_TIMEOUT_MS, () => this.#conn.destroy());
    this.#conn.end();
  }

  onData(chunk: Uint8Array): void {
    if (this.#closed) return;
    this.#splitter.push(chunk.slice());
    if (this.#busy) this.#conn.pause();
    else void this.#processRequests();
  }

  onDrain(): void {
    this.#drained?.();
    this.#drained = undefined;
  }

  onClose(): void {
    this.#closed = true;
    this.#cancelTimer();
    this.#disconnection.abort(new PcpError("the PCP client has disconnected"));
    this.onDrain();
    this.#onClose(this);
  }

  /** Handles buffered requests in order, with the socket paused. */
  async #processRequests(): Promise<void> {
    this.#busy = true;
    this.#conn.pause();
    try {
      for (;;) {
        const piece = this.#closed ? undefined : this.#splitter.next();
        if (piece === undefined) break;
        await this.#serve(frameOf(piece));
      }
    } catch (error) {
      this.#fail(error); // further messages cannot be trusted
    } finally {
      this.#busy = false;
      if (!this.#closed) this.#conn.resume();
    }
  }

  async #serve(frame: PcpFrame): Promise<void> {
    if (!this.loggedIn && frame.typeCode !== "M" && frame.typeCode !== "R") {
      throw frame.typeCode === "X"
        ? new ClientDisconnect()
        : notAuthenticated("connection not authorized");
    }
    this.#notify("DEBUG1", "received PCP packet", `PCP packet type of service '${frame.typeCode}'`);
    const request = decodeRequest(frame);
    try {
      await this.#dispatch(request);
    } catch (error) {
      if (!isRecoverable(error)) throw error;
      this.#sendError(error);
    }
  }

  async #dispatch(request: PcpRequest): Promise<void> {
    switch (request.kind) {
      case "salt":
        this.#salt = this.#deps.salt();
        return await this.#send([encodeSalt(this.#salt)]);
      case "authenticate":
        return await this.#authenticate(request.user, request.response);
      case "set":
        return await this.#set(request.name, request.value);
      case "disconnect":
        throw new ClientDisconnect();
      default:
        return await this.#execute(request);
    }
  }

  async #execute(command: PcpCommand): Promise<void> {
    const { signal } = this.#disconnection;
    // Keep reading to detect a disconnect, which cancels a PAUSE.
    const isConsole = command.kind === "console" || command.kind === "console_query";
    const mayBeCancelled = isConsole && this.#splitter.buffered === 0;
    if (mayBeCancelled) this.#conn.resume();
    const { frames, afterSend } = await executePcpCommand(command, this.#deps.services, signal);
    await this.#send(frames);
    afterSend?.();
  }

  /** Each salt is valid for one attempt. */
  async #authenticate(user: string, response: string): Promise<void> {
    const salt = this.#salt;
    this.#salt = undefined;
    this.#user = undefined;
    if (salt === undefined) throw new PcpError("authentication failed", { severity: "FATAL" });
    const file = await this.#deps.passwords();
    const tooLong = [user, response].some((text) => encodeText(text).length > PCP_NAME_SIZE_MAX);
    if (tooLong || !verifyPcpResponse(file, { user, response, salt })) {
      await this.#deps.authFailureDelay();
      throw new PcpError(`authentication failed for user "${user}"`, {
        severity: "FATAL",
        detail: "username and/or password does not match",
      });
    }
    this.#user = user;
    this.#cancelTimer();
    await this.#send([encodeAuthenticated()]);
  }

  /** Sets client_min_messages, the only setting of a client. */
  async #set(name: string, value: string): Promise<void> {
    this.#notify("LOG", `set configuration parameter, "${name} TO ${value}"`);
    const refused = (detail: string) =>
      new PcpError("PCP: set configuration parameter failed", { detail });
    if (name !== "client_min_messages") throw refused(`invalid parameter "${name}"`);
    const level = parseLevel(value);
    if (level === undefined) throw refused(`invalid value "${value}" for parameter "${name}"`);
    this.#clientMinMessages = level;
    this.#notify("DEBUG1", `PCP setting parameter "${name}" to "${value}"`);
    await this.#send([encodeTexts("a")]);
  }

  /** Sends a response in batches, with backpressure. */
  async #send(frames: Iterable<Uint8Array>): Promise<void> {
    let batch: Uint8Array[] = [];
    let size = 0;
    for (const frame of frames) {
      batch.push(frame);
      size += frame.length;
      if (size < SEND_SIZE) continue;
      await this.#write(batch);
      batch = [];
      size = 0;
    }
    await this.#write(batch);
  }

  async #write(batch: readonly Uint8Array[]): Promise<void> {
    if (batch.length === 0 || this.#closed) return;
    if (this.#conn.send(Buffer.concat(batch))) return;
    await new Promise<void>((resolve) => {
      this.#drained = resolve;
    });
  }

  /** Logs a message, and sends it to the client if its client_min_messages allows that. */
  #notify(severity: LogSeverity, message: string, detail?: string): void {
    this.#log.write(severity, message, { detail });
    if (this.#closed || !this.loggedIn || !isSentToClient(severity, this.#clientMinMessages))
      return;
    const name = severity.startsWith("DEBUG") ? "DEBUG" : severity;
    this.#conn.send(encodeNotice({ severity: name, sqlstate: "XX000", message, detail }));
  }

  /** The connection stays open. */
  #sendError(error: PgpoolError): void {
    const { message, detail, hint, sqlstate } = error;
    this.#log.write("ERROR", message, { detail, hint });
    if (this.#closed) return;
    this.#conn.send(encodeError({ severity: "ERROR", sqlstate, message, detail, hint }));
  }

  /** Sends a FATAL error and closes the connection. */
  #fail(error: unknown): void {
    if (this.#closed) return;
    if (!(error instanceof ClientDisconnect)) {
      const { message, detail, hint } =
        error instanceof PgpoolError ? error : new PcpError("internal error of the PCP server");
      const cause = error instanceof PgpoolError ? detail : String(error);
      this.#log.write("FATAL", message, { detail: cause, hint });
      const report = { severity: "FATAL", sqlstate: "XX000", message, detail, hint };
      this.#conn.send(encodeError(report));
    }
    this.close();
  }
}

/** Batch size for long responses, in bytes. */
const SEND_SIZE = 32 * 1024;

/** Thrown on the client's disconnect message. */
class ClientDisconnect extends Error {}

const notAuthenticated = (detail: string): PcpError =>
  new PcpError("authentication failed for new PCP connection", { severity: "FATAL", detail });

/**
 * Whether the connection survives the error. Internal errors close it. A ConfigError is FATAL at
 * startup, but not for a client that requests a reload.
 */
function isRecoverable(error: unknown): error is PgpoolError {
  if (error instanceof ConfigError) return true;
  return error instanceof PgpoolError && error.severity === "ERROR";
}

const DISALLOWED_LEVELS: readonly MessageLevel[] = ["fatal", "panic"];

/** Case-insensitive. Pgpool-II also accepts `commerror`, between LOG and INFO. */
function parseLevel(value: string): MessageLevel | undefined {
  const name = value.toLowerCase();
  if (name === "commerror") return "info";
  const levels = Object.keys(LEVEL_NUMBER) as MessageLevel[];
  return levels.find((level) => level === name && !DISALLOWED_LEVELS.includes(level));
}
