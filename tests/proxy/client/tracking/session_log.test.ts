/** Session log messages sent to the client. */
import { expect, test } from "bun:test";
import { decodeBackend, errorField } from "../../../../core/wire/backend.ts";
import { type EngineClient, engineFixture } from "../../engine_fixture.ts";

const received = async (client: EngineClient, sql: string) =>
  (await client.query(sql)).map((frame) => {
    const message = decodeBackend(frame);
    if (message.kind !== "NoticeResponse") return message.kind;
    return `${errorField(message, "S")} ${errorField(message, "M")}`;
  });

test("client_min_messages = log: LOG lines come before the related response", async () => {
  const fixture = engineFixture({ client_min_messages: "log", log_per_node_statement: "on" });
  const client = await fixture.connect();
  expect(await received(client, "SELECT 1")).toEqual([
    "LOG DB node id: 0 backend pid: 1 statement: SELECT 1",
    "RowDescription",
    "DataRow",
    "CommandComplete",
    "ReadyForQuery",
  ]);
  expect(await received(client, "SELECT 1; SELECT 1/0")).toEqual([
    "LOG DB node id: 0 backend pid: 1 statement: SELECT 1; SELECT 1/0",
    "RowDescription",
    "DataRow",
    "CommandComplete",
    expect.stringContaining("LOG pool_send_and_wait: Error or notice message from backend: "),
    "ErrorResponse",
    "ReadyForQuery",
  ]);
  expect(await received(client, "PGPOOL SET client_min_messages = notice")).toEqual([
    "CommandComplete",
    "ReadyForQuery",
  ]);
  expect(await received(client, "SELECT 1")).toHaveLength(4);
  fixture.engine.terminateAll();
  await fixture.engine.untilEmpty();
});

test("debug1 reports a pg_terminate_backend that goes to the node of its process", async () => {
  const fixture = engineFixture({ client_min_messages: "debug1", log_min_messages: "debug1" });
  const client = await fixture.connect();
  const line = "found the pg_terminate_backend request for backend pid:1 on backend node:0";
  expect(await received(client, "SELECT pg_terminate_backend(1)")).toContain(`DEBUG ${line}`);
  expect(fixture.logged.filter((each) => each.includes(`DEBUG:  ${line}`))).toHaveLength(1);
  fixture.engine.terminateAll();
  await fixture.engine.untilEmpty();
});

test("debug1 reports the server's response to SSLRequest", async () => {
  const fixture = engineFixture({ log_min_messages: "debug1" }, true);
  await fixture.connect();
  expect(fixture.logged.join("")).toContain("DEBUG:  client->server SSL response: S\n");
  fixture.engine.terminateAll();
  await fixture.engine.untilEmpty();
});
