/** A server connection while it changes owners. */
import { describe, expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import {
  authenticationOk,
  encodeBackend,
  errorResponse,
  noticeResponse,
} from "../../../core/wire/backend.ts";
import { acceptsConnections } from "../../../proxy/server/backend_login.ts";
import { queryRows } from "../../../proxy/server/backend_query.ts";
import { acceptLogin, depsOf, open, receive, receiveAndClose, ServerConn } from "../server_conn.ts";

describe("a backend", () => {
  test("that disconnects right after login is marked closed", async () => {
    expect((await open(new ServerConn([receiveAndClose(acceptLogin)]))).closed).toBe(true);
  });

  test("that disconnects before a session acquires it is marked closed", async () => {
    const conn = new ServerConn([receive(acceptLogin)]);
    const backend = await open(conn);
    expect(backend.closed).toBe(false);
    conn.handler.onClose();
    expect(backend.closed).toBe(true);
  });

  test("that has disconnected fails internal queries", async () => {
    const conn = new ServerConn([receive(acceptLogin)]);
    const backend = await open(conn);
    conn.handler.onClose();
    await expect(queryRows(backend, "SELECT 1")).rejects.toThrow("connection closed");
  }, 2000);

  test("that pgpool closes leaves no internal query pending", async () => {
    const backend = await open(new ServerConn([receive(acceptLogin)]));
    const response = queryRows(backend, "SELECT 1");
    backend.close();
    await expect(response).rejects.toThrow("connection closed");
  }, 2000);

  test("has a pending cancel until the server has processed it", async () => {
    const backend = await open(new ServerConn([receive(acceptLogin)]));
    const request = new ServerConn([]);
    const cancelled = backend.cancel(depsOf(request), 1000);
    expect(backend.mayBeCancelled).toBe(true);
    await Promise.resolve(); // connected: the request is sent
    expect(backend.mayBeCancelled).toBe(true);
    request.handler.onClose();
    await cancelled;
    expect(backend.mayBeCancelled).toBe(false);
  });

  test("has a pending cancel forever if its outcome is unknown", async () => {
    const backend = await open(new ServerConn([receive(acceptLogin)]));
    const cancelled = backend.cancel(depsOf(new ServerConn([])), 1);
    await expect(cancelled).rejects.toThrow("did not close the connection within 1 ms");
    expect(backend.mayBeCancelled).toBe(true);
  });

  test("is abandoned if the client disconnects during the connect", async () => {
    const conn = new ServerConn([]);
    const gone = new AbortController();
    gone.abort(new Error("the client is gone"));
    await expect(open(conn, gone.signal)).rejects.toThrow(
      "failed to create a backend 0 connection",
    );
  });
});

describe("takesConnections", () => {
  const refusal = (code: string) => errorResponse({ severity: "FATAL", code, message: "no" });
  const version = encodeBackend({
    kind: "NegotiateProtocolVersion",
    major: 3,
    minor: 0,
    unrecognizedOptions: [],
  });
  const notice = noticeResponse({ severity: "NOTICE", code: "00000", message: "be patient" });
  const rows: readonly [string, Uint8Array, boolean][] = [
    ["lets us in", authenticationOk(), true],
    ["refuses this user", refusal("28000"), true],
    ["is starting", refusal("57P03"), false],
    ["is starting, and speaks another protocol", Buffer.concat([version, refusal("57P03")]), false],
    ["is starting, and has more to say", Buffer.concat([version, notice, refusal("57P03")]), false],
    ["lets us in by another protocol", Buffer.concat([version, authenticationOk()]), true],
  ];
  test.each(rows)("a server that %s", async (_, bytes, expected) => {
    const address = {
      id: nodeId(0),
      hostname: "",
      port: 5432,
      tlsProfile: "default",
      connectTimeoutMs: 1000,
    };
    const deps = depsOf(new ServerConn([receive(bytes)]));
    expect(await acceptsConnections(deps, address, new Uint8Array(8), 1000)).toBe(expected);
  });
});
