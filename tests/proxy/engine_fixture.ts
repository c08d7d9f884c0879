/**
 * Runs a complete data plane in memory. Clients log in and have sessions, with lists in place of sockets.
 */
import { createLog } from "../../core/log/log.ts";
import { authenticationOk, backendKeyData, readyForQuery } from "../../core/wire/backend.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { type Frame, FrameDecoder } from "../../core/wire/frame.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import type { Engine, EngineOptions } from "../../proxy/engine/engine.ts";
import type { Conn, ConnHandler } from "../../proxy/transport/conn.ts";
import { parser } from "../golden/fixture.ts";
import { ModelStore } from "../golden/model/model_sql.ts";
import { SharedServer } from "../golden/shared_server.ts";
import { memoryEngine } from "./memory_engine.ts";
import { configOf, type Settings } from "./routing/rules.ts";

/** One end of a connection. `onSend` receives what is sent. */
export class MemoryConn implements Conn {
  readonly peer = { kind: "unix" } as const;
  readonly tls = undefined;
  readonly buffered = 0;
  handler: ConnHandler = { onData() {}, onDrain() {}, onClose() {} };
  closed = false;
  readonly #onSend: (bytes: Uint8Array, conn: MemoryConn) => void;

  constructor(onSend: (bytes: Uint8Array, conn: MemoryConn) => void) {
    this.#onSend = onSend;
  }

  send(bytes: Uint8Array): boolean {
    if (!this.closed) this.#onSend(bytes.slice(), this);
    return true;
  }
  /** Delivers data from the peer. */
  receive(bytes: Uint8Array): void {
    queueMicrotask(() => {
      if (!this.closed) this.handler.onData(bytes);
    });
  }
  pause(): void {}
  resume(): void {}
  end(): void {
    this.closed = true;
  }
  destroy(): void {
    this.closed = true;
  }
  startServerTls(): Promise<void> {
    return Promise.reject(new Error("no TLS here"));
  }
  startClientTls(): Promise<void> {
    return Promise.resolve();
  }
}

export const loginResponse = Buffer.concat([
  authenticationOk(),
  backendKeyData(1, new Uint8Array(4)),
  readyForQuery("I"),
]);
const sslRequest = encodeFrontend({ kind: "SSLRequest" });
export const startup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map([["user", "alice"]]),
});

/** A peer of pgpool, with the messages that it has received. */
export class EngineClient {
  readonly #conn: MemoryConn;
  readonly #decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
  readonly #frames: Frame[] = [];

  constructor(engine: Engine) {
    this.#conn = new MemoryConn((bytes) => this.#frames.push(...this.#decoder.push(bytes)));
    engine.accept(this.#conn);
    this.#conn.receive(startup);
  }

  get closed(): boolean {
    return this.#conn.closed;
  }

  send(message: Uint8Array): void {
    this.#conn.receive(message);
  }

  /** Resolves to all messages up to ReadyForQuery or the end of the connection. */
  async response(): Promise<readonly Frame[]> {
    const isOver = () => this.closed || this.#frames.some(({ type }) => type === 0x5a);
    for (let turn = 0; !isOver(); turn++) {
      if (turn > 1000) throw new Error("no answer");
      await new Promise((resolve) => setImmediate(resolve));
    }
    return this.#frames.splice(0);
  }

  /** Resolves to all messages up to the end of the connection. */
  async end(): Promise<readonly Frame[]> {
    const deadline = Date.now() + 20_000;
    while (!this.closed) {
      if (Date.now() > deadline) throw new Error("the connection is still there");
      await new Promise((resolve) => setTimeout(resolve, 5));
    }
    return this.#frames.splice(0);
  }

  query(sql: string): Promise<readonly Frame[]> {
    this.send(encodeFrontend({ kind: "Query", sql }));
    return this.response();
  }
}

export type EngineFixture = {
  readonly engine: Engine;
  /** The log messages. */
  readonly logged: string[];
  /** The nodes whose failures were reported to the control plane. */
  readonly accused: number[];
  /** Logs in. */
  connect(): Promise<EngineClient>;
};

/** One server behind a pgpool with these settings. `tls` encrypts the server connection. */
export function engineFixture(
  settings: Settings = {},
  tls = false,
  among?: EngineOptions["among"],
): EngineFixture {
  const { config } = configOf(settings, 1);
  const logged: string[] = [];
  const accused: number[] = [];
  const store = new ModelStore();
  const serve = () => {
    let server: SharedServer | undefined;
    return new MemoryConn((bytes, conn) => {
      if (bytes.length === sslRequest.length) {
        conn.receive(Buffer.from("S"));
        return;
      }
      if (server === undefined) {
        server = new SharedServer(false);
        conn.receive(loginResponse);
        return;
      }
      // A real server reads nothing after Terminate.
      if (bytes[0] === FRONTEND.Terminate) {
        queueMicrotask(() => conn.closed || conn.handler.onClose(undefined));
        return;
      }
      server.feed(bytes, store);
      const output: Uint8Array[] = [];
      while (server.hasWork) output.push(...server.work());
      if (output.length > 0) conn.receive(Buffer.concat(output));
    });
  };
  const log = createLog(
    { settings: () => config, write: (lines) => logged.push(lines), clock: () => 0 },
    { processName: "MAIN", applicationName: "main", pid: 1 },
  );
  const engine = memoryEngine({
    config,
    parser,
    log,
    clock: () => 0,
    steadyClock: () => 0,
    connect: serve,
    tls,
    ...(among && { among }),
    onFailure: (node) => accused.push(node),
  });
  return {
    engine,
    logged,
    accused,
    async connect() {
      const client = new EngineClient(engine);
      await client.response();
      return client;
    },
  };
}
