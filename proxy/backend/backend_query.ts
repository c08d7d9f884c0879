/** Runs statements of pgpool itself on a server connection without a session. */
import type { BackendRefused } from "../../core/auth/client.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { decodeBackend } from "../../core/wire/backend.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import { backendBodySizeMax, type Frame, FrameDecoder } from "../../core/wire/frame.ts";
import { encodeFrontend, type FrontendMessage } from "../../core/wire/frontend.ts";
import { encodeText } from "../../core/wire/text.ts";
import { ChannelClosed } from "../transport/channel.ts";
import type { ConnHandler } from "../transport/conn.ts";
import { asError } from "../transport/delivery.ts";
import type { Backend } from "./backend.ts";
import { refused } from "./backend_login.ts";

type Row = readonly (string | undefined)[];

/**
 * Runs a statement on a connection without a session, and resolves to its rows as texts (undefined for
 * NULL). `values` are the parameters $1, $2 and so on. An ErrorResponse rejects with `BackendRefused`, and
 * the connection can still be used. Without an answer within `timeoutMs` it rejects too, and the connection
 * cannot be used any more.
 */
export function queryRows(
  backend: Backend,
  sql: string,
  timeoutMs?: number,
  values?: readonly string[],
): Promise<readonly Row[]> {
  return new Promise((resolve, reject) => {
    const messages =
      values === undefined ? encodeFrontend({ kind: "Query", sql }) : withValues(sql, values);
    new RowReader(backend, resolve, reject).ask(messages, timeoutMs);
  });
}

/** Makes the server skip all messages up to the next Sync, as it does after any error in the extended protocol. */
export function skipUntilSync(backend: Backend, timeoutMs: number): Promise<unknown> {
  const failing = encodeFrontend({ kind: "Describe", target: "P", name: "pgpool_cancelled" });
  return new Promise((resolve, reject) => {
    new RowReader(backend, resolve, reject, BACKEND.ErrorResponse).ask(failing, timeoutMs);
  });
}

function withValues(sql: string, values: readonly string[]): Uint8Array {
  const messages: readonly FrontendMessage[] = [
    { kind: "Parse", statement: "", sql, parameterTypes: [] },
    {
      kind: "Bind",
      portal: "",
      statement: "",
      parameterFormats: [],
      parameters: values.map(encodeText),
      resultFormats: [],
    },
    { kind: "Execute", portal: "", rowsMax: 0 },
    { kind: "Sync" },
  ];
  return Buffer.concat(messages.map(encodeFrontend));
}

/** Receives one answer, and then gives the connection back to its `Backend`. Log-ins wait for this, so it is lean. */
class RowReader implements ConnHandler {
  readonly #backend: Backend;
  readonly #resolve: (rows: readonly Row[]) => void;
  readonly #reject: (error: Error) => void;
  /** The type of the message with which the answer ends. */
  readonly #lastType: number;
  readonly #decoder = new FrameDecoder({ bodySizeMax: backendBodySizeMax });
  readonly #rows: Row[] = [];
  #failure: BackendRefused | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    backend: Backend,
    resolve: (rows: readonly Row[]) => void,
    reject: (error: Error) => void,
    lastType: number = BACKEND.ReadyForQuery,
  ) {
    this.#lastType = lastType;
    this.#backend = backend;
    this.#resolve = resolve;
    this.#reject = reject;
  }

  ask(messages: Uint8Array, timeoutMs: number | undefined): void {
    const { conn, closed, unasked } = this.#backend;
    // The connection reports its end only once, which may have happened already.
    if (closed) {
      this.onClose(undefined);
      return;
    }
    const giveUp = () => this.#end(new Error(`no answer within ${timeoutMs} ms`));
    if (timeoutMs !== undefined) this.#timer = setTimeout(giveUp, clampDelay(timeoutMs));
    for (const bytes of unasked?.splice(0) ?? []) this.#decoder.add(bytes);
    conn.handler = this.#backend.ownQuery = this;
    conn.resume(); // a client that read slowly may have left it paused
    conn.send(messages);
  }

  onData(chunk: Uint8Array): void {
    try {
      this.#decoder.add(chunk.slice());
      for (let frame = this.#decoder.next(); frame !== undefined; frame = this.#decoder.next()) {
        if (frame.type === this.#lastType) {
          if (this.#decoder.buffered > 0) this.#keepUnasked(this.#decoder.rest());
          this.#end(this.#failure);
          return;
        }
        this.#read(frame);
      }
    } catch (error) {
      this.#end(asError(error));
    }
  }

  #keepUnasked(bytes: Uint8Array): void {
    const backend = this.#backend;
    if (backend.unasked === undefined) backend.noteUnasked(bytes);
    else backend.unasked.push(bytes);
  }

  #read(frame: Frame): void {
    if (frame.type === BACKEND.ParameterStatus) this.#backend.rememberParameter(frame.raw);
    else if (frame.type === BACKEND.ErrorResponse)
      this.#failure = refused(frame, "a server has refused a statement of pgpool's own");
    else if (frame.type === BACKEND.DataRow) this.#rows.push(rowOf(frame));
    else if (frame.type === BACKEND.NotificationResponse) this.#backend.unasked?.push(frame.raw);
  }

  onDrain(): void {}

  onClose(error: Error | undefined): void {
    this.#end(new ChannelClosed(error?.message ?? "connection closed", { cause: error }));
    this.#backend.onClose();
  }

  /** pgpool closes the connection. */
  abandon(): void {
    this.#end(new ChannelClosed("connection closed"));
  }

  #end(error: Error | undefined): void {
    this.#backend.ownQuery = undefined;
    clearTimeout(this.#timer);
    this.#backend.conn.handler = this.#backend;
    if (error === undefined) this.#resolve(this.#rows);
    else this.#reject(error);
  }
}

const utf8 = new TextDecoder("utf-8", { ignoreBOM: true });

function rowOf(frame: Frame): Row {
  const message = decodeBackend(frame);
  const values = message.kind === "DataRow" ? message.values : [];
  return values.map((value) => (value === null ? undefined : utf8.decode(value)));
}
