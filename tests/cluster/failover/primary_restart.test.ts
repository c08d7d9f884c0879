/** Requests that are sent while the primary is down continue when it is back. */

import { expect } from "bun:test";
import { rotatedRows } from "../../runs.ts";
import {
  eventually,
  ourBinary,
  Postgres,
  RawClient,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import { gatherResult, type QueryResult } from "../harness/raw_client.ts";
import { serveUrls } from "../harness/url_start.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");
const login = { user: superuser, database: "test" };
const deadlineMs = 40_000;
const read = "SELECT count(*) FROM orders";
const write = "INSERT INTO orders VALUES (1)";

type Step = (client: RawClient) => Promise<QueryResult>;
const simple =
  (sql: string): Step =>
  (client) =>
    client.query(sql);
const extended =
  (sql: string): Step =>
  (client) =>
    client.extended(sql);
const pipeline =
  (...messages: Buffer[]): Step =>
  async (client) => {
    client.send(...messages, sync);
    return gatherResult(await client.until("Z"));
  };
const unnamed = (sql: string) => [parse("", sql), bind(""), execute()];
const block = ["BEGIN", read, write, "COMMIT"];

/** `before` runs while the primary is up. */
const requests: Readonly<Record<string, { before?: Step[]; during: Step[]; writes: number }>> = {
  read: { before: [simple(read)], during: [simple(read)], writes: 0 },
  write: { during: [simple(write)], writes: 1 },
  "extended read": { during: [extended(read)], writes: 0 },
  "extended write": { during: [extended(write)], writes: 1 },
  "prepared read": {
    before: [pipeline(parse("s", read), bind("s"), execute())],
    during: [pipeline(bind("s"), execute())],
    writes: 0,
  },
  "Parse alone": {
    during: [pipeline(parse("s", write)), pipeline(bind("s"), execute())],
    writes: 1,
  },
  "with a setting": {
    before: [simple("SET work_mem = '5MB'")],
    during: [simple(write)],
    writes: 1,
  },
  block: { during: block.map(simple), writes: 1 },
  "extended block": { during: block.map(extended), writes: 1 },
  "pipelined block": { during: [pipeline(...block.flatMap(unnamed))], writes: 1 },
  "read-only block": { during: ["BEGIN READ ONLY", read, "COMMIT"].map(simple), writes: 0 },
  snapshot: {
    during: ["BEGIN ISOLATION LEVEL REPEATABLE READ", read, write, "COMMIT"].map(simple),
    writes: 1,
  },
};
const lazyBlock = {
  before: ["BEGIN", read].map(simple),
  during: [read, write, "COMMIT"].map(simple),
  writes: 1,
};

async function run(client: RawClient, steps: readonly Step[]): Promise<string> {
  for (const step of steps) {
    const [error] = (await step(client)).errors;
    if (error !== undefined) return JSON.stringify(error);
  }
  return "done";
}

for (const hasStandby of rotatedRows([false, true])) {
  test(`a URL start with ${hasStandby ? "a standby" : "one server"}`, async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    await primary.sql("CREATE TABLE orders (id int)");
    const servers = hasStandby ? [primary, await primary.createStandby()] : [primary];
    const urls = servers.map(({ port }) => `postgres://${superuser}@127.0.0.1:${port}/test`);
    const program = ourBinary()?.path ?? "";
    const waiting: { name: string; start(): Promise<string>; writes: number }[] = [];
    const noticed: (() => Promise<unknown>)[] = [];
    const message = hasStandby
      ? "Starting degeneration"
      : "failed to create a backend 0 connection";

    for (const setting of ["lazy_transactions=off", "lazy_transactions=on", "pool_mode=session"]) {
      const { port, server } = await serveUrls(scope, { program, urls, settings: [setting] });
      const connect = async () => {
        const client = await RawClient.login({ host: "127.0.0.1", port }, login, deadlineMs);
        scope.defer(() => client.terminate());
        return client;
      };
      const all = { ...requests, ...(setting === "lazy_transactions=on" && { lazyBlock }) };
      for (const [name, { before = [], during, writes }] of Object.entries(all)) {
        const client = await connect();
        expect(await run(client, before)).toBe("done");
        waiting.push({ name: `${setting}: ${name}`, start: () => run(client, during), writes });
      }
      const untilNoticed = () => eventually(async () => server.log().includes(message));
      noticed.push(untilNoticed);
      // A login waits only for a primary that has been detached.
      const logIn = async () => {
        await untilNoticed();
        return await run(await connect(), [simple(read), simple(write)]);
      };
      if (hasStandby) waiting.push({ name: `${setting}: login`, start: logIn, writes: 1 });
    }

    await primary.stop();
    const outcomes = waiting.map(
      async ({ name, start }) => `${name}: ${await start().catch(String)}`,
    );
    for (const untilNoticed of noticed) await untilNoticed();
    await primary.start();
    expect(await Promise.all(outcomes)).toEqual(waiting.map(({ name }) => `${name}: done`));
    const writes = waiting.reduce((sum, each) => sum + each.writes, 0);
    expect(await primary.value(read)).toBe(`${writes}`);
  }, 120_000);
}
