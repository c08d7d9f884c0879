/**
 * A pipelining memcached client. Uses the text protocol, which all releases and proxies support.
 * Each command has a timeout. Errors close the connection, so that responses cannot get out of
 * sync.
 */
import { connect, type Socket } from "node:net";
import type { SharedStore } from "./shared_store.ts";

const TIMEOUT_MS = 1000;
/** memcached reads larger numbers as absolute times. */
const TTL_MAX_SECONDS = 30 * 24 * 3600;
/** Maximum length of a response line. */
const LINE_LENGTH_MAX = 2048;
/** The largest item in memcached. By default it is 1 MB. */
const VALUE_SIZE_MAX = 1024 ** 3;

const newline = Buffer.from("\r\n");
const storedOrTooLarge = /^(?:STORED|SERVER_ERROR (?:object too large|out of memory).*)$/;

/** The status line, and the value for a `get` hit. */
type MemcachedResponse = { readonly line: string; readonly value: Buffer | undefined };

type PendingCommand = {
  readonly resolve: (response: MemcachedResponse) => void;
  readonly reject: (error: Error) => void;
  readonly timer: ReturnType<typeof setTimeout>;
};

export class Memcached implements SharedStore {
  readonly #host: string;
  readonly #port: number;
  #connection: MemcachedConnection | undefined;

  /** `host` is a name or an address. An IPv6 address may be in brackets. */
  constructor(host: string, port: number) {
    this.#host = host.replace(/^\[(.*)\]$/, "$1");
    this.#port = port;
  }

  async get(key: string): Promise<Uint8Array | undefined> {
    const { value } = await this.#request(/^END$/, `get ${key}`);
    return value;
  }

  async set(key: string, value: Uint8Array, seconds: number): Promise<boolean> {
    const command = `set ${key} 0 ${clampTtl(seconds)} ${value.length}`;
    const { line } = await this.#request(storedOrTooLarge, command, value);
    return line === "STORED";
  }

  async count(key: string, by: 1 | -1, seconds: number): Promise<void> {
    const word = by === 1 ? "incr" : "decr";
    // Between the two commands another client may create the counter, or it may expire.
    for (let tries = 0; tries < 3; tries++) {
      const { line } = await this.#request(/^(?:\d+ *|NOT_FOUND)$/, `${word} ${key} 1`);
      if (line !== "NOT_FOUND" || by === -1) return;
      const add = `add ${key} 0 ${clampTtl(seconds)} 1`;
      const added = await this.#request(/^(?:NOT_)?STORED$/, add, Buffer.from("1"));
      if (added.line === "STORED") return;
    }
    throw new Error("could not increment or create a memcached counter");
  }

  async delete(key: string): Promise<void> {
    await this.#request(/^(?:DELETED|NOT_FOUND)$/, `delete ${key}`);
  }

  close(): void {
    this.#connection?.end(new Error("closed"));
    this.#connection = undefined;
  }

  /** An unexpected response closes the connection, since later ones cannot be trusted. */
  async #request(
    expected: RegExp,
    command: string,
    value?: Uint8Array,
  ): Promise<MemcachedResponse> {
    if (this.#connection?.isClosed !== false)
      this.#connection = new MemcachedConnection(this.#host, this.#port);
    const line = this.#connection;
    const response = await line.send(command, value);
    if (expected.test(response.line)) return response;
    const error = new Error(
      `unexpected memcached response ${JSON.stringify(response.line.slice(0, 100))}`,
    );
    line.end(error);
    throw error;
  }
}

const clampTtl = (seconds: number): number => Math.min(seconds, TTL_MAX_SECONDS);

class MemcachedConnection {
  readonly #socket: Socket;
  readonly #pending: PendingCommand[] = [];
  /** Received data that were not read yet. */
  #buffer: Buffer = Buffer.alloc(0);
  /** Later chunks, until there are enough data to continue. */
  #chunks: Buffer[] = [];
  #chunksSize = 0;
  #bytesNeeded = 0;
  #value: Buffer | undefined;
  isClosed = false;

  constructor(host: string, port: number) {
    this.#socket = connect({ host, port, noDelay: true, keepAlive: true });
    this.#socket.unref();
    this.#socket.on("data", (chunk: Buffer) => this.#onData(chunk));
    this.#socket.on("error", (error) => this.end(error));
    this.#socket.on("close", () => this.end(new Error("memcached closed the connection")));
  }

  send(command: string, value: Uint8Array | undefined): Promise<MemcachedResponse> {
    const { promise, resolve, reject } = Promise.withResolvers<MemcachedResponse>();
    const timer = setTimeout(
      () => this.end(new Error(`no response within ${TIMEOUT_MS} ms`)),
      TIMEOUT_MS,
    );
    this.#pending.push({ resolve, reject, timer });
    const head = Buffer.from(`${command}\r\n`, "latin1");
    this.#socket.write(value === undefined ? head : Buffer.concat([head, value, newline]));
    return promise;
  }

  /** Closes the connection and rejects pending commands. */
  end(error: Error): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.#socket.destroy();
    for (const { reject, timer } of this.#pending.splice(0)) {
      clearTimeout(timer);
      reject(error);
    }
  }

  #onData(chunk: Buffer): void {
    this.#chunks.push(chunk);
    this.#chunksSize += chunk.length;
    if (this.#buffer.length + this.#chunksSize < this.#bytesNeeded) return;
    this.#buffer = Buffer.concat([this.#buffer, ...this.#chunks]);
    this.#chunks = [];
    this.#chunksSize = 0;
    while (!this.isClosed && this.#readOne());
  }

  /** Reads one line, and the value after it if it announces one. False when data are missing. */
  #readOne(): boolean {
    const end = this.#buffer.indexOf(newline);
    this.#bytesNeeded = this.#buffer.length + 1;
    if (end < 0) {
      if (this.#buffer.length > LINE_LENGTH_MAX) this.end(new Error("invalid memcached response"));
      return false;
    }
    const line = this.#buffer.toString("latin1", 0, end);
    const announced = /^VALUE \S+ \d+ (\d+)/.exec(line);
    const valueAt = end + newline.length;
    if (announced === null) {
      this.#buffer = this.#buffer.subarray(valueAt);
      this.#onResponse(line);
      return true;
    }
    const size = Number(announced[1]);
    if (size > VALUE_SIZE_MAX) this.end(new Error("a value is too large"));
    this.#bytesNeeded = valueAt + size + newline.length;
    if (this.#buffer.length < this.#bytesNeeded) return false;
    this.#value = Buffer.from(this.#buffer.subarray(valueAt, valueAt + size));
    this.#buffer = this.#buffer.subarray(this.#bytesNeeded);
    return true;
  }

  #onResponse(line: string): void {
    const pending = this.#pending.shift();
    if (pending === undefined) {
      this.end(new Error("unsolicited memcached response"));
      return;
    }
    clearTimeout(pending.timer);
    pending.resolve({ line, value: this.#value });
    this.#value = undefined;
  }
}
