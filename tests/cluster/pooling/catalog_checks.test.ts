/** Checks of the catalogs follow use, and do not pin clients on a server whose catalogs differ. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { connect, createServer } from "node:net";
import { pipeline } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import { untilUninspected } from "../harness/code_scan.ts";
import { eventually, freePort, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { StatementLog, statementLogSettings } from "../harness/statement_log.ts";

/** By database, the names that the server appears to lack. */
const missing: Record<string, RegExp> = {
  no_xmin: /\b[xc]min\b/g,
  no_txid: /\btxid_current_snapshot(?=\(\)::text)/g,
  no_column: /\bpolqual\b/g,
  no_column_session: /\bpolqual\b/g,
};

/** Misspells those names in a client's messages, so that the server rejects them. */
async function* withoutNames(chunks: AsyncIterable<Buffer>) {
  let pending = Buffer.alloc(0);
  let names: RegExp | undefined;
  let typeSize = 0;
  for await (const chunk of chunks) {
    pending = Buffer.concat([pending, chunk]);
    while (pending.length >= typeSize + 4) {
      const size = typeSize + pending.readInt32BE(typeSize);
      if (pending.length < size) break;
      const text = pending.toString("latin1", 0, size);
      pending = pending.subarray(size);
      if (typeSize === 0) names = missing[/\0database\0(\w+)/.exec(text)?.[1] ?? ""];
      if (text.includes("user\0")) typeSize = 1;
      yield Buffer.from(
        names ? text.replace(names, (name) => `_${name.slice(1)}`) : text,
        "latin1",
      );
    }
  }
}

const relay = createServer((socket) =>
  pipeline(socket, withoutNames, connect(server.port, "127.0.0.1"), socket, () => {}),
);
const scope = new Scope();
let server: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  server = await Postgres.create(scope, { settings: statementLogSettings });
  await server.sql("CREATE USER app SUPERUSER");
  const port = await freePort();
  relay.listen(port, "127.0.0.1");
  pgpool = await Pgpool.create(scope, {
    backends: [{ host: "127.0.0.1", port }],
    config: {
      pool_mode: "transaction",
      database_pool_mode_list: "no_column_session:session",
      default_pool_size: 1,
      query_wait_timeout: 10,
    },
  });
  await pgpool.untilServing();
}, 300_000);
afterAll(async () => {
  await scope.close();
  relay.close();
});

const enter = (body: string) =>
  `CREATE OR REPLACE FUNCTION enter() RETURNS void LANGUAGE plpgsql AS $$BEGIN ${body} END$$`;

async function createDatabase(database: string) {
  await server.sql(`CREATE DATABASE ${database}`);
  await server.sql(
    `CREATE TABLE t AS SELECT 1 AS v; CREATE TYPE mood AS ENUM ('ok'); ${enter("")};
     CREATE FUNCTION copy() RETURNS text LANGUAGE plpgsql AS
       $$DECLARE x t.v%TYPE := 1.5; BEGIN RETURN x; END$$`,
    database,
  );
  return <Result>(body: (client: RawClient) => Promise<Result>) =>
    RawClient.session(pgpool.tcp, { user: "app", database }, body);
}

const firstValue = async (client: RawClient, sql: string) =>
  Object.values((await client.rows(sql))[0] ?? {})[0];
const tenantOf = async (client: RawClient) =>
  (await firstValue(client, "SELECT current_setting('app.tenant', true)")) || "";

/** An inspection is logged only after the client has its response. */
const untilScanned = (client: RawClient) =>
  untilUninspected(server, () => client.rows("TABLE t").then(() => client.rows("SELECT 1")));

test("a quiet database gets one cheap check before a statement, which notices DDL", async () => {
  const session = await createDatabase("quiet");
  const log = new StatementLog(server);
  const take = () => log.take().flatMap(({ database, sql }) => (database === "quiet" ? sql : []));
  // Two ticks pass without a query.
  const untilQuiet = () =>
    eventually(
      () => sleep(2500).then(take),
      (queries) => queries.length === 0,
      { deadlineMs: 9000, what: "the end of polls" },
    );
  await session(async (client) => {
    await untilScanned(client);
    await untilQuiet();
    await client.rows("TABLE t");
    await client.rows("SELECT 1");
    const [check, ...rest] = take();
    expect(check).toEndWith("; SELECT txid_current_snapshot()::text");
    expect(rest.filter((sql) => /pg_listening_channels/.test(sql))).toEqual([]);

    await untilQuiet();
    await server.sql(enter("SET app.tenant = 'a';"), "quiet");
    log.skip();
    await client.rows("SELECT enter()");
    const queries = take();
    const before = queries.slice(0, queries.indexOf("SELECT enter()"));
    expect(before).toContainEqual(expect.stringContaining("DISCARD PLANS"));
    expect([await session(tenantOf), await tenantOf(client)]).toEqual(["", "a"]);
  });
});

test.each(["no_xmin", "no_txid"])(
  "%s: clients share a connection, and DDL is noticed",
  async (database) => {
    const session = await createDatabase(database);
    await session(async (client) => {
      await untilScanned(client);
      const copy = () => session((other) => firstValue(other, "SELECT copy()"));
      expect(await copy()).toBe("2");
      await server.sql(
        `ALTER TABLE t ALTER v TYPE numeric; ${enter("SET app.tenant = 'a';")}`,
        database,
      );
      await eventually(copy, (value) => value === "1.5", { what: "the new type" });
      const tenants = async () => {
        await client.rows("SELECT enter()");
        return [await session(tenantOf), await tenantOf(client)];
      };
      await eventually(tenants, (found) => found.join() === ",a", { what: "the new setting" });
      await untilScanned(client);
    });
    expect(pgpool.log()).toContain(`catalogs of database "${database}" without transaction IDs`);
    expect(pgpool.log()).not.toContain(`functions and views of database "${database}"`);
  },
);

test("without a column, transaction pooling refuses statements with the cause", async () => {
  const session = await createDatabase("no_column");
  await session((client) => client.rows("TABLE t").then(() => client.rows("SELECT 1")));
  const { errors, status } = await session((client) => client.query("TABLE t"));
  expect([errors.length, status]).toEqual([1, "I"]);
  expect(errors[0]).toMatchObject({
    C: "0A000",
    D: expect.stringContaining('"_olqual" does not exist'),
    H: expect.stringContaining("pool_mode = session"),
  });
});

test("without a column, session pooling works", async () => {
  const session = await createDatabase("no_column_session");
  for (let count = 0; count < 3; count++)
    expect(await session((client) => firstValue(client, "TABLE t"))).toBe("1");
});
