/**
 * Connects two authentication exchanges with each other, or one with a list of messages, without
 * sockets and clocks.
 */
import type { AuthExchange, AuthReply, BackendSecret } from "../../../core/auth/exchange.ts";
import { PgpoolError } from "../../../core/base/errors.ts";
import { toErrorResponse } from "../../../core/wire/backend.ts";
import { type Frame, FrameDecoder } from "../../../core/wire/frame.ts";
import { deriveScramKeys } from "./passwords.ts";

/** Runs one dialogue as far as the received messages allow. */
export class Side<Result> {
  readonly #dialogue: AuthExchange<Result>;
  readonly #secret: BackendSecret | undefined;
  readonly #decoder = new FrameDecoder({ bodySizeMax: 100_000 });
  readonly #inbox: Frame[] = [];
  #waiting = false;
  #started = false;
  /** Returns the messages that were sent since the last call. */
  outbox: Uint8Array[] = [];
  derivations = 0;
  end: { readonly result: Result } | { readonly error: unknown } | undefined;

  /** `secret` answers the dialogue when it asks for the secret for a server. */
  constructor(dialogue: AuthExchange<Result>, secret?: BackendSecret) {
    this.#dialogue = dialogue;
    this.#secret = secret;
  }

  receive(bytes: Uint8Array): void {
    this.#inbox.push(...this.#decoder.push(bytes));
  }

  run(): this {
    try {
      while (this.end === undefined) {
        const reply = this.#nextReply();
        if (reply === undefined) return this;
        this.#step(reply);
      }
    } catch (error) {
      this.end = { error };
    }
    return this;
  }

  #pending: AuthReply | undefined;

  #nextReply(): AuthReply | "start" | undefined {
    if (!this.#started) return "start";
    if (!this.#waiting) return this.#pending;
    const frame = this.#inbox.shift();
    return frame && { kind: "received", frame };
  }

  #step(reply: AuthReply | "start"): void {
    this.#started = true;
    this.#waiting = false;
    const step = reply === "start" ? this.#dialogue.next() : this.#dialogue.next(reply);
    if (step.done) {
      this.end = { result: step.value };
      return;
    }
    const effect = step.value;
    switch (effect.kind) {
      case "send":
        this.outbox.push(effect.bytes);
        this.#pending = { kind: "sent" };
        return;
      case "receive":
        this.#waiting = true;
        return;
      case "derive":
        this.derivations++;
        this.#pending = { kind: "derived", keys: deriveScramKeys(effect) };
        return;
      case "secret":
        if (this.#secret === undefined) throw new Error("nobody told this side a secret");
        this.#pending = { kind: "secret", secret: this.#secret };
        return;
      case "ask_client":
        throw new Error("a dialogue between three is run by runDialogue");
    }
  }

  take(): Uint8Array[] {
    const sent = this.outbox;
    this.outbox = [];
    return sent;
  }

  /** Returns the result. Throws the error that has ended the dialogue. */
  get result(): Result {
    if (this.end === undefined) throw new Error("the dialogue waits for its peer");
    if ("error" in this.end) throw this.end.error;
    return this.end.result;
  }

  get error(): PgpoolError {
    if (this.end !== undefined && "error" in this.end && this.end.error instanceof PgpoolError) {
      return this.end.error;
    }
    throw new Error("the dialogue did not fail with an error of ours", { cause: this.end });
  }
}

/**
 * Passes messages between both until neither has more to send. A failed server sends its error to the
 * client, as a listener would. `observed` receives each message, for tests that read or change them.
 */
export function runExchange<S, C>(
  server: Side<S>,
  client: Side<C>,
  observed: (from: "server" | "client", bytes: Uint8Array) => Uint8Array = (_, bytes) => bytes,
): void {
  let received = false;
  for (;;) {
    const fromServer = server.run().take();
    if (server.end !== undefined && "error" in server.end && !received) {
      received = true;
      if (server.end.error instanceof PgpoolError) {
        fromServer.push(toErrorResponse(server.end.error));
      }
    }
    for (const bytes of fromServer) client.receive(observed("server", bytes));
    const fromClient = client.run().take();
    for (const bytes of fromClient) server.receive(observed("client", bytes));
    if (fromServer.length + fromClient.length === 0) return;
  }
}

/** Runs a server's dialogue with a fixed list of client messages. */
export function runAgainst<R>(
  dialogue: AuthExchange<R>,
  ...messages: readonly Uint8Array[]
): Side<R> {
  const side = new Side(dialogue);
  for (const message of messages) side.receive(message);
  return side.run();
}
