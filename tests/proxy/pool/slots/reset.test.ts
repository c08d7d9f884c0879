/** Resetting a server connection between clients. */
import { describe, expect, test } from "bun:test";
import {
  commandComplete,
  encodeBackend,
  errorResponse,
  readyForQuery,
} from "../../../../core/wire/backend.ts";
import { Reset } from "../../../../proxy/pool/slots/reset.ts";
import type { Backend } from "../../../../proxy/server/backend.ts";
import { ResetQueries } from "../../../../proxy/server/reset_queries.ts";
import { acceptLogin, open, receive, receiveAndClose, ServerConn } from "../../server_conn.ts";

const reset = (backend: Backend, queries: readonly string[]) =>
  new Promise<boolean>((resolve) => new Reset(backend, new ResetQueries(queries), resolve).begin());

const done = Buffer.concat([commandComplete("DISCARD ALL"), readyForQuery("I")]);
const changed = encodeBackend({ kind: "ParameterStatus", name: "TimeZone", value: "Etc/UTC" });
const refusal = errorResponse({ severity: "ERROR", code: "42501", message: "no" });

describe("a connection is reusable", () => {
  const responses: readonly [string, readonly string[], readonly Uint8Array[], boolean][] = [
    ["after its reset", ["DISCARD ALL"], [done], true],
    ["after two queries", ["RESET ALL", "SELECT 1"], [Buffer.concat([done, done])], true],
    ["after an answer in pieces", ["DISCARD ALL"], [done.subarray(0, 3), done.subarray(3)], true],
    ["after a change of a parameter", ["DISCARD ALL"], [Buffer.concat([changed, done])], true],
    ["not in a transaction", ["SELECT 1"], [readyForQuery("T")], false],
    ["not after an error", ["SELECT 1"], [Buffer.concat([refusal, readyForQuery("I")])], false],
    ["not after other bytes", ["SELECT 1"], [new Uint8Array(12)], false],
  ];
  test.each(responses)("%s", async (_, queries, chunks, expected) => {
    const conn = new ServerConn([
      receive(acceptLogin),
      ({ handler }) => {
        for (const chunk of chunks) handler.onData(chunk);
      },
    ]);
    const backend = await open(conn);
    expect(await reset(backend, queries)).toBe(expected);
    expect(conn.handler).toBe(backend);
  });

  test("not after a timeout", async () => {
    const backend = await open(new ServerConn([receive(acceptLogin)]));
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const late = new Reset(backend, new ResetQueries(["DISCARD ALL"]), resolve);
    late.begin();
    late.abort();
    expect(await promise).toBe(false);
  });

  test("not when the server has disconnected before", async () => {
    const backend = await open(new ServerConn([receiveAndClose(acceptLogin)]));
    expect(await reset(backend, ["DISCARD ALL"])).toBe(false);
  });

  test("not when the server disconnects without a response", async () => {
    const backend = await open(
      new ServerConn([receive(acceptLogin), receiveAndClose(new Uint8Array(0))]),
    );
    expect(await reset(backend, ["DISCARD ALL"])).toBe(false);
    expect(backend.closed).toBe(true);
  });
});

test("a parameter that the reset has changed is reported to the next client", async () => {
  const backend = await open(
    new ServerConn([receive(acceptLogin), receive(Buffer.concat([changed, done]))]),
  );
  await reset(backend, ["DISCARD ALL"]);
  expect(backend.parameters.get("TimeZone")).toEqual(new Uint8Array(changed));
});

test("a server that disconnects while other nodes are still resetting is marked closed", async () => {
  const conn = new ServerConn([receive(acceptLogin), receive(done)]);
  const backend = await open(conn);
  expect(await reset(backend, ["DISCARD ALL"])).toBe(true);
  expect(backend.closed).toBe(false);
  conn.handler.onClose();
  expect(backend.closed).toBe(true);
});
