/** Server connections with a list in place of a socket. */
import { ScramKeyCache } from "../../core/auth/key_cache.ts";
import { nodeId } from "../../core/base/state.ts";
import { authenticationOk, readyForQuery } from "../../core/wire/backend.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import type { Backend, BackendDeps } from "../../proxy/server/backend.ts";
import { openBackend } from "../../proxy/server/backend_login.ts";
import type { Conn, ConnHandler, Transport } from "../../proxy/transport/conn.ts";

/** Answers each `send` with the next one of `responses`. */
export class ServerConn implements Conn {
  readonly peer = { kind: "unix" } as const;
  readonly tls = undefined;
  readonly buffered = 0;
  handler: ConnHandler = { onData() {}, onDrain() {}, onClose() {} };
  destroyed = false;
  readonly #answers: (() => void)[];

  constructor(responses: readonly ((conn: ServerConn) => void)[]) {
    this.#answers = responses.map((response) => () => response(this));
  }

  send(_bytes?: Uint8Array): boolean {
    this.#answers.shift()?.();
    return true;
  }
  pause(): void {}
  resume(): void {}
  end(): void {}
  destroy(): void {
    this.destroyed = true;
    this.handler.onClose();
  }
  startServerTls(): Promise<void> {
    return Promise.resolve();
  }
  startClientTls(): Promise<void> {
    return Promise.resolve();
  }
}

export const acceptLogin = Buffer.concat([authenticationOk(), readyForQuery("I")]);
export const receive = (bytes: Uint8Array) => (conn: ServerConn) => conn.handler.onData(bytes);
export const receiveAndClose = (bytes: Uint8Array) => (conn: ServerConn) => {
  conn.handler.onData(bytes);
  conn.handler.onClose();
};

/** The messages on this connection only. */
export function depsOf(conn: ServerConn): BackendDeps {
  const transport: Transport = {
    name: "node",
    listen: () => Promise.reject(new Error("nobody listens")),
    connect: () => Promise.resolve(conn),
  };
  const scramKeys = new ScramKeyCache({ blindingKey: new Uint8Array(32) });
  return { transport, tls: undefined, scramKeys, defaultSocketDir: "/tmp" };
}

export function open(conn: ServerConn, signal?: AbortSignal): Promise<Backend> {
  const startup = encodeFrontend({
    kind: "StartupMessage",
    major: 3,
    minor: 0,
    parameters: new Map([["user", "alice"]]),
  });
  return openBackend(
    depsOf(conn),
    { id: nodeId(0), hostname: "", port: 5432, tlsProfile: "default", connectTimeoutMs: 0 },
    { startup, user: "alice", secretFor: () => Promise.reject(new Error("nobody asks")) },
    signal,
  );
}
