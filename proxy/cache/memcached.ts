/**
 * A pipelining memcached client. Uses the text protocol, which all releases and proxies support.
 * Each command has a timeout. Errors close the connection, so that responses cannot get out of
 * sync.
 */
import { connect, type Socket } from "node:net";
import type { SharedMemory } from "./shared_memory.ts";

const TIMEOUT_MS = 1000;
/** memcached reads larger numbers as absolute times. */
const LIFE_MAX_SECONDS = 30 * 24 * 3600;
/** Maximum length of a response line. */
const LINE_LENGTH_MAX = 2048;
/** The largest item in memcached. By default it is 1 MB. */
const VALUE_SIZE_MAX = 1024 ** 3;

const newline = Buffer.from("\r\n");
const storedOrTooLarge = /^(?:STORED|SERVER_ERROR (?:object too large|out of memory).*)$/;

/** The status line, and the value for a `get` hit. */
type Reply = { readonly line: string; readonly value: Buffer | undefined };

type Asked = {
  readonly resolve: (reply: Reply) => void;
  readonly reject: (why: Error) => void;
  readonly timer: ReturnType<typeof setTimeout>;
};

export class Memcached implements SharedMemory {
  readonly #host: string;
  readonly #port: number;
  #line: Line | undefined;

  /** `host` is a name or an address. An IPv6 address may be in brackets. */
  constructor(host: string, port: number) {
    this.#host = host.replace(/^\[(.*)\]$/, "$1");
    this.#port = port;
  }

  async get(key: string): Promise<Uint8Array | undefined> {
    const { value } = await this.#say(/^END$/, `get ${key}`);
    return value;
  }

  async set(key: string, value: Uint8Array, seconds: number): Promise<boolean> {
    const command = `set ${key} 0 ${lifeOf(seconds)} ${value.length}`;
    const { line } = await this.#say(storedOrTooLarge, command, value);
    return line === "STORED";
  }

  async count(key: string, by: 1 | -1, seconds: number): Promise<void> {
    const word = by === 1 ? "incr" : "decr";
    // Between the two commands another client may create the counter, or it may expire.
    for (let tries = 0; tries < 3; tries++) {
      const { line } = await this.#say(/^(?:\d+ *|NOT_FOUND)$/, `${word} ${key} 1`);
      if (line !== "NOT_FOUND" || by === -1) return;
      const add = `add ${key} 0 ${lifeOf(seconds)} 1`;
      const made = await this.#say(/^(?:NOT_)?STORED$/, add, Buffer.from("1"));
      if (made.line === "STORED") return;
    }
    throw new Error("a counter comes and goes");
  }

  async delete(key: string): Promise<void> {
    await this.#say(/^(?:DELETED|NOT_FOUND)$/, `delete ${key}`);
  }

  close(): void {
    this.#line?.end(new Error("closed"));
    this.#line = undefined;
  }

  /** An unexpected response closes the connection, since later ones cannot be trusted. */
  async #say(expected: RegExp, command: string, value?: Uint8Array): Promise<Reply> {
    if (this.#line?.isOver !== false) this.#line = new Line(this.#host, this.#port);
    const line = this.#line;
    const reply = await line.say(command, value);
    if (expected.test(reply.line)) return reply;
    const error = new Error(`memcached answered ${JSON.stringify(reply.line.slice(0, 100))}`);
    line.end(error);
    throw error;
  }
}

const lifeOf = (seconds: number): number => Math.min(seconds, LIFE_MAX_SECONDS);

class Line {
  readonly #socket: Socket;
  readonly #asked: Asked[] = [];
  /** Received data that were not read yet. */
  #rest: Buffer = Buffer.alloc(0);
  /** Later chunks, until there are enough data to continue. */
  #pieces: Buffer[] = [];
  #piecesSize = 0;
  #wanted = 0;
  #value: Buffer | undefined;
  isOver = false;

  constructor(host: string, port: number) {
    this.#socket = connect({ host, port, noDelay: true, keepAlive: true });
    this.#socket.unref();
    this.#socket.on("data", (chunk: Buffer) => this.#heard(chunk));
    this.#socket.on("error", (error) => this.end(error));
    this.#socket.on("close", () => this.end(new Error("memcached closed the connection")));
  }

  say(command: string, value: Uint8Array | undefined): Promise<Reply> {
    const { promise, resolve, reject } = Promise.withResolvers<Reply>();
    const timer = setTimeout(
      () => this.end(new Error(`no answer in ${TIMEOUT_MS} ms`)),
      TIMEOUT_MS,
    );
    this.#asked.push({ resolve, reject, timer });
    const head = Buffer.from(`${command}\r\n`, "latin1");
    this.#socket.write(value === undefined ? head : Buffer.concat([head, value, newline]));
    return promise;
  }

  /** Closes the connection and rejects pending commands. */
  end(why: Error): void {
    if (this.isOver) return;
    this.isOver = true;
    this.#socket.destroy();
    for (const { reject, timer } of this.#asked.splice(0)) {
      clearTimeout(timer);
      reject(why);
    }
  }

  #heard(chunk: Buffer): void {
    this.#pieces.push(chunk);
    this.#piecesSize += chunk.length;
    if (this.#rest.length + this.#piecesSize < this.#wanted) return;
    this.#rest = Buffer.concat([this.#rest, ...this.#pieces]);
    this.#pieces = [];
    this.#piecesSize = 0;
    while (!this.isOver && this.#readOne());
  }

  /** Reads one line, and the value after it if it announces one. False when data are missing. */
  #readOne(): boolean {
    const end = this.#rest.indexOf(newline);
    this.#wanted = this.#rest.length + 1;
    if (end < 0) {
      if (this.#rest.length > LINE_LENGTH_MAX) this.end(new Error("this is no memcached"));
      return false;
    }
    const line = this.#rest.toString("latin1", 0, end);
    const announced = /^VALUE \S+ \d+ (\d+)/.exec(line);
    const valueAt = end + newline.length;
    if (announced === null) {
      this.#rest = this.#rest.subarray(valueAt);
      this.#answered(line);
      return true;
    }
    const size = Number(announced[1]);
    if (size > VALUE_SIZE_MAX) this.end(new Error("a value is too large"));
    this.#wanted = valueAt + size + newline.length;
    if (this.#rest.length < this.#wanted) return false;
    this.#value = Buffer.from(this.#rest.subarray(valueAt, valueAt + size));
    this.#rest = this.#rest.subarray(this.#wanted);
    return true;
  }

  #answered(line: string): void {
    const asked = this.#asked.shift();
    if (asked === undefined) {
      this.end(new Error("an answer that nobody has asked for"));
      return;
    }
    clearTimeout(asked.timer);
    asked.resolve({ line, value: this.#value });
    this.#value = undefined;
  }
}
