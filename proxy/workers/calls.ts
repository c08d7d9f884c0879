/**
 * Asynchronous RPC between two processes. Messages are length-prefixed structured clones over a
 * socket pair.
 */
import { deserialize, serialize } from "node:v8";
import type { Conn } from "../transport/conn.ts";

// biome-ignore lint/suspicious/noExplicitAny: the functions of an interface take whatever they take
type Callable = (...args: any[]) => unknown;

export type Callables<T> = { readonly [K in keyof T]: Callable };

/** Excludes a trailing AbortSignal, which `call` takes separately. */
type Said<F> = F extends (...args: infer A) => unknown
  ? A extends readonly [...infer Before, AbortSignal]
    ? Before
    : A
  : never;
type Answer<F> = F extends (...args: never[]) => infer R ? Awaited<R> : never;

type Message =
  | { readonly kind: "call"; readonly id?: number; readonly name: string; readonly args: unknown[] }
  | { readonly kind: "answer"; readonly id: number; readonly value: unknown }
  | { readonly kind: "failure"; readonly id: number; readonly message: string }
  /** The caller no longer waits for the result. */
  | { readonly kind: "given up"; readonly id: number };

/** One end of the channel. `Remote` is the peer's interface. */
export class Calls<Theirs extends Callables<Theirs>> {
  readonly #conn: Conn;
  readonly #own: { readonly [name: string]: Callable };
  readonly #asked = new Map<number, PromiseWithResolvers<unknown>>();
  /** Incoming calls in progress. */
  readonly #answering = new Map<number, AbortController>();
  #lastId = 0;
  #isOver = false;
  /** The number of messages that were sent. */
  sent = 0;
  /** The number of messages of the other process that were handled. */
  handled = 0;
  /** Called before each incoming message and after each batch. */
  betweenMessages: () => void = () => {};

  /** `onEnd` is called when the peer exits. */
  constructor(conn: Conn, own: object, onEnd: () => void) {
    this.#conn = conn;
    this.#own = own as { readonly [name: string]: Callable };
    const messages = new Pieces();
    conn.handler = {
      onData: (chunk) => {
        for (const message of messages.add(chunk)) {
          this.betweenMessages();
          this.handled++;
          this.#hear(message as Message);
        }
        this.betweenMessages();
      },
      onDrain() {},
      onClose: () => {
        this.#isOver = true;
        for (const { reject } of this.#asked.values()) reject(gone());
        for (const waiting of this.#answering.values()) waiting.abort();
        onEnd();
      },
    };
  }

  /** Whether the peer has exited or closed the connection. */
  get hasGone(): boolean {
    return this.#isOver;
  }

  /** Bytes queued for sending. */
  get buffered(): number {
    return this.#conn.buffered;
  }

  /** Calls a function without waiting for its result. */
  tell<K extends keyof Theirs & string>(name: K, ...args: Said<Theirs[K]>): void {
    this.#say({ kind: "call", name, args });
  }

  /** Rejects with the remote error, or if the peer exits. */
  ask<K extends keyof Theirs & string>(
    name: K,
    args: Said<Theirs[K]>,
    signal?: AbortSignal,
  ): Promise<Answer<Theirs[K]>> {
    if (this.#isOver) return Promise.reject(gone());
    const id = ++this.#lastId;
    const answer = Promise.withResolvers<unknown>();
    this.#asked.set(id, answer);
    this.#say({ kind: "call", id, name, args });
    const giveUp = () => this.#say({ kind: "given up", id });
    if (signal?.aborted) giveUp();
    else signal?.addEventListener("abort", giveUp, { once: true });
    return answer.promise.finally(() => {
      signal?.removeEventListener("abort", giveUp);
    }) as Promise<Answer<Theirs[K]>>;
  }

  #say(message: Message): void {
    if (this.#isOver) return;
    this.#conn.send(packed(message));
    this.sent++;
  }

  #hear(message: Message): void {
    switch (message.kind) {
      case "call":
        void this.#answer(message);
        return;
      case "answer":
        this.#take(message.id)?.resolve(message.value);
        return;
      case "failure":
        this.#take(message.id)?.reject(new Error(message.message));
        return;
      case "given up":
        this.#answering.get(message.id)?.abort();
    }
  }

  #take(id: number): PromiseWithResolvers<unknown> | undefined {
    const asked = this.#asked.get(id);
    this.#asked.delete(id);
    return asked;
  }

  async #answer({ id, name, args }: Message & { readonly kind: "call" }): Promise<void> {
    const work = this.#own[name];
    if (work === undefined) throw new Error(`nobody here does "${name}"`);
    if (id === undefined) {
      work.apply(this.#own, args);
      return;
    }
    const waiting = new AbortController();
    this.#answering.set(id, waiting);
    try {
      const value = await work.apply(this.#own, [...args, waiting.signal]);
      this.#say({ kind: "answer", id, value });
    } catch (error) {
      const text = error instanceof Error ? error.message : String(error);
      this.#say({ kind: "failure", id, message: text });
    } finally {
      this.#answering.delete(id);
    }
  }

  end(): void {
    this.#conn.end();
  }
}

const gone = () => new Error("the other process has ended");

const LENGTH_SIZE = 4;

export function packed(message: unknown): Uint8Array {
  const body = serialize(message);
  const bytes = new Uint8Array(LENGTH_SIZE + body.length);
  new DataView(bytes.buffer).setUint32(0, body.length);
  bytes.set(body, LENGTH_SIZE);
  return bytes;
}

/** Decodes messages from the received chunks. */
export class Pieces {
  #pieces: Buffer[] = [];
  #size = 0;
  #wanted = LENGTH_SIZE;

  /** Copies `chunk`, so the caller may reuse it. */
  *add(chunk: Uint8Array): Generator<unknown> {
    this.#pieces.push(Buffer.from(chunk));
    this.#size += chunk.length;
    while (this.#size >= this.#wanted) {
      const [only] = this.#pieces;
      const all =
        only !== undefined && only.length === this.#size ? only : Buffer.concat(this.#pieces);
      const end = LENGTH_SIZE + all.readUInt32BE(0);
      const isWhole = all.length >= end;
      const rest = isWhole ? all.subarray(end) : all;
      this.#pieces = [rest];
      this.#size = rest.length;
      this.#wanted = isWhole ? LENGTH_SIZE : end;
      if (isWhole) yield deserialize(all.subarray(LENGTH_SIZE, end));
    }
  }
}
