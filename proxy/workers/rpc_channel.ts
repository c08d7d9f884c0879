/**
 * Asynchronous RPC between two processes. Messages are length-prefixed structured clones over a
 * socket pair.
 */
import { deserialize, serialize } from "node:v8";
import type { Conn } from "../transport/conn.ts";

// biome-ignore lint/suspicious/noExplicitAny: the functions of an interface take whatever they take
type Callable = (...args: any[]) => unknown;

export type RpcMethods<T> = { readonly [K in keyof T]: Callable };

/** Excludes a trailing AbortSignal, which `call` takes separately. */
type RpcArgs<F> = F extends (...args: infer A) => unknown
  ? A extends readonly [...infer Before, AbortSignal]
    ? Before
    : A
  : never;
type RpcResult<F> = F extends (...args: never[]) => infer R ? Awaited<R> : never;

type Message =
  | { readonly kind: "call"; readonly id?: number; readonly name: string; readonly args: unknown[] }
  | { readonly kind: "result"; readonly id: number; readonly value: unknown }
  | { readonly kind: "failure"; readonly id: number; readonly message: string }
  /** The caller no longer waits for the result. */
  | { readonly kind: "abort"; readonly id: number };

/** One end of the channel. `Remote` is the peer's interface. */
export class RpcChannel<Remote extends RpcMethods<Remote>> {
  readonly #conn: Conn;
  readonly #handlers: { readonly [name: string]: Callable };
  readonly #pending = new Map<number, PromiseWithResolvers<unknown>>();
  /** Incoming calls in progress. */
  readonly #running = new Map<number, AbortController>();
  #lastId = 0;
  #isClosed = false;
  /** The number of messages that were sent. */
  sent = 0;
  /** The number of messages of the other process that were handled. */
  handled = 0;
  /** Called before each incoming message and after each batch. */
  betweenMessages: () => void = () => {};

  /** `onEnd` is called when the peer exits. */
  constructor(conn: Conn, handlers: object, onEnd: () => void) {
    this.#conn = conn;
    this.#handlers = handlers as { readonly [name: string]: Callable };
    const messages = new MessageDecoder();
    conn.handler = {
      onData: (chunk) => {
        for (const message of messages.add(chunk)) {
          this.betweenMessages();
          this.handled++;
          this.#receive(message as Message);
        }
        this.betweenMessages();
      },
      onDrain() {},
      onClose: () => {
        this.#isClosed = true;
        for (const { reject } of this.#pending.values()) reject(closedError());
        for (const controller of this.#running.values()) controller.abort();
        onEnd();
      },
    };
  }

  /** Whether the peer has exited or closed the connection. */
  get isClosed(): boolean {
    return this.#isClosed;
  }

  /** Bytes queued for sending. */
  get buffered(): number {
    return this.#conn.buffered;
  }

  /** Calls a function without waiting for its result. */
  notify<K extends keyof Remote & string>(name: K, ...args: RpcArgs<Remote[K]>): void {
    this.#send({ kind: "call", name, args });
  }

  /** Rejects with the remote error, or if the peer exits. */
  call<K extends keyof Remote & string>(
    name: K,
    args: RpcArgs<Remote[K]>,
    signal?: AbortSignal,
  ): Promise<RpcResult<Remote[K]>> {
    if (this.#isClosed) return Promise.reject(closedError());
    const id = ++this.#lastId;
    const response = Promise.withResolvers<unknown>();
    this.#pending.set(id, response);
    this.#send({ kind: "call", id, name, args });
    const sendAbort = () => this.#send({ kind: "abort", id });
    if (signal?.aborted) sendAbort();
    else signal?.addEventListener("abort", sendAbort, { once: true });
    return response.promise.finally(() => {
      signal?.removeEventListener("abort", sendAbort);
    }) as Promise<RpcResult<Remote[K]>>;
  }

  #send(message: Message): void {
    if (this.#isClosed) return;
    this.#conn.send(encodeMessage(message));
    this.sent++;
  }

  #receive(message: Message): void {
    switch (message.kind) {
      case "call":
        void this.#dispatch(message);
        return;
      case "result":
        this.#take(message.id)?.resolve(message.value);
        return;
      case "failure":
        this.#take(message.id)?.reject(new Error(message.message));
        return;
      case "abort":
        this.#running.get(message.id)?.abort();
    }
  }

  #take(id: number): PromiseWithResolvers<unknown> | undefined {
    const pending = this.#pending.get(id);
    this.#pending.delete(id);
    return pending;
  }

  async #dispatch({ id, name, args }: Message & { readonly kind: "call" }): Promise<void> {
    const handler = this.#handlers[name];
    if (handler === undefined) throw new Error(`unknown RPC method "${name}"`);
    if (id === undefined) {
      handler.apply(this.#handlers, args);
      return;
    }
    const controller = new AbortController();
    this.#running.set(id, controller);
    try {
      const value = await handler.apply(this.#handlers, [...args, controller.signal]);
      this.#send({ kind: "result", id, value });
    } catch (error) {
      const text = error instanceof Error ? error.message : String(error);
      this.#send({ kind: "failure", id, message: text });
    } finally {
      this.#running.delete(id);
    }
  }

  end(): void {
    this.#conn.end();
  }
}

const closedError = () => new Error("the peer process exited");

const LENGTH_SIZE = 4;

export function encodeMessage(message: unknown): Uint8Array {
  const body = serialize(message);
  const bytes = new Uint8Array(LENGTH_SIZE + body.length);
  new DataView(bytes.buffer).setUint32(0, body.length);
  bytes.set(body, LENGTH_SIZE);
  return bytes;
}

/** Decodes messages from the received chunks. */
export class MessageDecoder {
  #chunks: Buffer[] = [];
  #size = 0;
  #bytesNeeded = LENGTH_SIZE;

  /** Copies `chunk`, so the caller may reuse it. */
  *add(chunk: Uint8Array): Generator<unknown> {
    this.#chunks.push(Buffer.from(chunk));
    this.#size += chunk.length;
    while (this.#size >= this.#bytesNeeded) {
      const [only] = this.#chunks;
      const all =
        only !== undefined && only.length === this.#size ? only : Buffer.concat(this.#chunks);
      const end = LENGTH_SIZE + all.readUInt32BE(0);
      const isComplete = all.length >= end;
      const rest = isComplete ? all.subarray(end) : all;
      this.#chunks = [rest];
      this.#size = rest.length;
      this.#bytesNeeded = isComplete ? LENGTH_SIZE : end;
      if (isComplete) yield deserialize(all.subarray(LENGTH_SIZE, end));
    }
  }
}
