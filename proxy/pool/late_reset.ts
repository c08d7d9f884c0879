/**
 * A connection whose DISCARD ALL is sent in one write with the first request of its next client. That saves
 * the server one of the two exchanges of a short session.
 *
 * Nothing runs on the connection unless the reset has succeeded. DISCARD ALL goes in the extended protocol
 * without a Sync, so the server skips the request when it fails. Further messages wait for its answer, which
 * usually comes together with that of the request.
 */
import { decodeBackend, encodeBackend, errorField } from "../../core/wire/backend.ts";
import { BACKEND, FRONTEND } from "../../core/wire/codes.ts";
import { hasAt } from "../../core/wire/compare.ts";
import { backendBodySizeMax, type Frame, FrameDecoder } from "../../core/wire/frame.ts";
import { encodeFrontend, type FrontendMessage } from "../../core/wire/frontend.ts";
import { terminateMessage } from "../backend/backend.ts";
import { DISCARD_ALL } from "../backend/reset_queries.ts";
import { int32 } from "../session/protocol/server_frames.ts";
import type { Conn, ConnHandler, PeerAddress, TlsInfo } from "../transport/conn.ts";
import { RESET_TIMEOUT_MS } from "./reset.ts";

const aheadMessages: readonly FrontendMessage[] = [
  { kind: "Parse", statement: "", sql: DISCARD_ALL, parameterTypes: [] },
  {
    kind: "Bind",
    portal: "",
    statement: "",
    parameterFormats: [],
    parameters: [],
    resultFormats: [],
  },
  { kind: "Execute", portal: "", rowsMax: 0 },
  // A new session has no unnamed statement.
  { kind: "Close", target: "S", name: "" },
];
const ahead = Buffer.concat(aheadMessages.map(encodeFrontend));
const usualAnswer = Buffer.concat([
  encodeBackend({ kind: "ParseComplete" }),
  encodeBackend({ kind: "BindComplete" }),
  encodeBackend({ kind: "CommandComplete", tag: DISCARD_ALL }),
  encodeBackend({ kind: "CloseComplete" }),
]);
const alone = encodeFrontend({ kind: "Query", sql: DISCARD_ALL });
const sync = encodeFrontend({ kind: "Sync" });

type State =
  | { readonly kind: "unsent" }
  /** It was sent in front of this request. */
  | { readonly kind: "ahead"; readonly request: Uint8Array }
  | { readonly kind: "alone" }
  /** It has failed, maybe by a cancel request. It is sent alone after the server's ReadyForQuery. */
  | { readonly kind: "skipping" }
  /** It has failed again or taken too long, and the connection is being closed. */
  | { readonly kind: "failed" }
  | { readonly kind: "done" };

export class LateReset implements Conn, ConnHandler {
  readonly #owner: { conn: Conn };
  readonly #conn: Conn;
  #handler: ConnHandler;
  #state: State = { kind: "unsent" };
  #hasFailed = false;
  #timer: ReturnType<typeof setTimeout> | undefined;
  /** The messages that wait for the answer. */
  #held: Uint8Array[] | undefined;
  /** Is created when the answer is not the usual one, or has not come in one piece. */
  #decoder: FrameDecoder | undefined;

  /** Takes the place of the owner's connection until the reset is done. */
  constructor(owner: { conn: Conn }) {
    const { conn } = owner;
    this.#owner = owner;
    this.#conn = conn;
    this.#handler = conn.handler;
    conn.handler = this;
    owner.conn = this;
  }

  /** Sends the reset alone, if no request has come. */
  sendNow(): void {
    if (this.#state.kind === "unsent") this.#sendAlone();
  }

  #sendAlone(): void {
    this.#state = { kind: "alone" };
    this.#timer ??= setTimeout(() => this.#giveUp(), RESET_TIMEOUT_MS);
    this.#conn.send(alone);
  }

  /** Returns false when the bytes must wait for the reset. Then `onDrain` follows when they were sent. */
  send(bytes: Uint8Array): boolean {
    const { kind } = this.#state;
    if (kind === "done" || bytes === terminateMessage) return this.#conn.send(bytes);
    if (kind === "unsent" && isOneRequest(bytes)) {
      const both = new Uint8Array(ahead.length + bytes.length);
      both.set(ahead);
      both.set(bytes, ahead.length);
      this.#state = { kind: "ahead", request: bytes.slice() };
      return this.#conn.send(both);
    }
    this.sendNow();
    this.#held ??= [];
    this.#held.push(bytes.slice());
    return false;
  }

  // ---------------------------------------------------------------- what the server says

  onData(chunk: Uint8Array): void {
    if (
      this.#state.kind === "ahead" &&
      this.#decoder === undefined &&
      hasAt(chunk, 0, usualAnswer)
    ) {
      this.#finish(chunk.subarray(usualAnswer.length));
      return;
    }
    this.#decoder ??= new FrameDecoder({ bodySizeMax: backendBodySizeMax });
    const decoder = this.#decoder;
    for (const frame of decoder.push(chunk.slice())) {
      if (this.#read(frame) === "goes on") continue;
      this.#finish(decoder.rest());
      return;
    }
  }

  /** Notifications and notices are dropped, as they are for the last client. */
  #read(frame: Frame): "goes on" | "succeeded" {
    const { kind } = this.#state;
    switch (frame.type) {
      case BACKEND.CloseComplete:
        if (kind === "ahead") return "succeeded";
        break;
      case BACKEND.ReadyForQuery:
        if (kind === "alone") return "succeeded";
        if (kind === "skipping") this.#sendAlone();
        break;
      case BACKEND.ParameterStatus:
        this.#handler.onData(frame.raw);
        break;
      case BACKEND.ErrorResponse:
        if (endsConnection(frame)) this.#handler.onData(frame.raw);
        else if (this.#hasFailed) this.#giveUp();
        else this.#repeat();
    }
    return "goes on";
  }

  #repeat(): void {
    const state = this.#state;
    this.#hasFailed = true;
    this.#state = { kind: "skipping" };
    if (state.kind !== "ahead") return;
    this.#held = [state.request, ...(this.#held ?? [])];
    // The server skips a Query too. Any other request ends with a Sync.
    if (state.request[0] === FRONTEND.Query) this.#conn.send(sync);
  }

  #giveUp(): void {
    this.#state = { kind: "failed" };
    this.destroy();
  }

  #finish(rest: Uint8Array): void {
    const conn = this.#conn;
    const held = this.#held;
    this.#leave();
    if (held !== undefined) {
      let hasRoom = true;
      for (const bytes of held) hasRoom = conn.send(bytes);
      if (hasRoom) conn.handler.onDrain();
    }
    if (rest.length > 0) conn.handler.onData(rest);
  }

  /** Whoever still has this object reaches the connection through it. */
  #leave(): void {
    if (this.#state.kind === "done") return;
    this.#state = { kind: "done" };
    clearTimeout(this.#timer);
    this.#held = this.#decoder = undefined;
    this.#conn.handler = this.#handler;
    this.#owner.conn = this.#conn;
  }

  onDrain(): void {
    if (this.#held === undefined) this.#handler.onDrain();
  }

  onClose(error: Error | undefined): void {
    this.#leave();
    this.#handler.onClose(error);
  }

  // ---------------------------------------------------------------- the rest of a connection

  get handler(): ConnHandler {
    return this.#state.kind === "done" ? this.#conn.handler : this.#handler;
  }

  set handler(handler: ConnHandler) {
    if (this.#state.kind === "done") this.#conn.handler = handler;
    else this.#handler = handler;
  }

  get peer(): PeerAddress {
    return this.#conn.peer;
  }

  get tls(): TlsInfo | undefined {
    return this.#conn.tls;
  }

  get buffered(): number {
    return this.#conn.buffered;
  }

  pause(): void {
    this.#conn.pause();
  }

  resume(): void {
    this.#conn.resume();
  }

  end(): void {
    this.#leave();
    this.#conn.end();
  }

  destroy(): void {
    this.#conn.destroy();
  }

  startServerTls(): Promise<void> {
    return Promise.reject(new Error("the log-in is over"));
  }

  startClientTls(): Promise<void> {
    return Promise.reject(new Error("the log-in is over"));
  }
}

/** Whether the bytes are one Query, or whole messages of which only the last is a Sync. */
function isOneRequest(bytes: Uint8Array): boolean {
  for (let at = 0; at + 5 <= bytes.length; ) {
    const type = bytes[at];
    const end = at + 1 + Math.max(4, int32(bytes, at + 1));
    if (type === FRONTEND.Query) return at === 0 && end === bytes.length;
    if (type === FRONTEND.Sync) return end === bytes.length;
    at = end;
  }
  return false;
}

function endsConnection(frame: Frame): boolean {
  const report = decodeBackend(frame);
  return report.kind === "ErrorResponse" && errorField(report, "V") !== "ERROR";
}
