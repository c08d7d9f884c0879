/**
 * Repeated transactions and calls use the fast path with a primary and a standby, and keep their
 * routes.
 */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { bind, execute, parse, sync } from "../../golden/model/model_scripts.ts";
import { rotatedRows } from "../../runs.ts";
import { eventually, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { gatherResult } from "../harness/raw_client.ts";

const login = { user: "postgres", database: "test" };
let scope: Scope;
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  standby = await primary.createSynchronousStandby();
}, 300_000);
afterAll(() => scope.close());

const texts = {
  begin: "BEGIN",
  read: "SELECT inet_server_port(), count(*) FROM notes WHERE note = $1",
  insert: "INSERT INTO notes VALUES ($1)",
  call: "SELECT enter($1)",
  set: "SELECT set_config('app.tenant', $1, true)",
  tenant: "SELECT inet_server_port(), NULLIF(current_setting('app.tenant', true), '')",
  commit: "COMMIT",
};
type Name = keyof typeof texts;

const enterAs = (body: string) =>
  `CREATE OR REPLACE FUNCTION enter(name text) RETURNS text VOLATILE LANGUAGE sql AS $$${body}$$`;

/** Sends these statements as pgjdbc does, with one Sync. */
async function run(client: RawClient, names: readonly Name[], value = "") {
  const valuesOf = (name: Name) => (texts[name].includes("$1") ? [value] : []);
  const messages = names.flatMap((name) => [bind("", name, valuesOf(name)), execute("", 1)]);
  client.send(Buffer.concat([...messages, sync]));
  const result = gatherResult(await client.until("Z"));
  expect(result.errors).toEqual([]);
  return result.rows[0];
}

describe.each(rotatedRows(["session", "transaction"]))("pool_mode = %s", (pool_mode) => {
  async function start(
    own: Scope,
    default_pool_size: number,
    disable_load_balance_on_write = "transaction",
  ) {
    await primary.sql("DROP TABLE IF EXISTS notes; CREATE TABLE notes (note text)", "test");
    await primary.sql(enterAs("SELECT name"), "test");
    const backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
    const pgpool = await Pgpool.create(own, {
      backends,
      config: { pool_mode, default_pool_size, disable_load_balance_on_write },
    });
    await pgpool.untilServing();
    const connect = async () => {
      const client = await RawClient.login(pgpool.tcp, login);
      for (const [name, sql] of Object.entries(texts)) {
        client.send(Buffer.concat([parse(name, sql), sync]));
        await client.until("Z");
      }
      return client;
    };
    return { pgpool, connect };
  }

  test("a transaction reads on the standby until it writes, and all is counted", async () => {
    await using own = new Scope();
    const { pgpool, connect } = await start(own, 2);
    const work = async (name: string) => {
      const client = await connect();
      for (let at = 0; at < 30; at++) {
        const note = `${name} ${at}`;
        if (at % 2 === 0) await run(client, ["begin"]);
        const first = await run(client, at % 2 === 0 ? ["read"] : ["begin", "read"], note);
        expect(first).toEqual([String(standby.port), "0"]);
        await run(client, ["insert"], note);
        expect(await run(client, ["read"], note)).toEqual([String(primary.port), "1"]);
        await run(client, ["commit"]);
      }
      return client;
    };
    const clients = await Promise.all([..."abcde"].map(work));
    expect(await primary.value("SELECT count(*) FROM notes", "test")).toBe("150");
    const stats = await pgpool.show("pool_backend_stats");
    expect(stats).toMatchObject([
      { select_cnt: "150", insert_cnt: "150" },
      { select_cnt: "151", insert_cnt: "0", other_cnt: "150" }, // with the read of `untilServing`
    ]);
    // A BEGIN that was sent alone also reaches the primary if its client then pauses for 10 ms.
    expect(Number(stats[0]?.["other_cnt"])).toBeWithin(300, 300 + 75 + 1);
    await Promise.all(clients.map((client) => client.terminate()));
  });

  test("a read on the standby finds a local setting, and the next transaction has none", async () => {
    await using own = new Scope();
    const { connect } = await start(own, 1, "off");
    const work = async (name: string) => {
      const client = await connect();
      for (let at = 0; at < 12; at++) {
        const tenant = `${name} ${at}`;
        expect(await run(client, ["begin", "tenant"])).toEqual([String(standby.port), null]);
        await run(client, ["set"], tenant);
        expect(await run(client, ["tenant"])).toEqual([String(standby.port), tenant]);
        await run(client, ["commit"]);
      }
      await client.terminate();
    };
    await Promise.all([..."ab"].map(work));
  });

  test("a transaction without a statement begins on the primary anyway", async () => {
    await using own = new Scope();
    const client = await (await start(own, 1)).connect();
    for (let at = 0; at < 8; at++)
      for (const name of ["begin", "insert", "commit"] as const) await run(client, [name], "a");
    await run(client, ["begin"]);
    const open = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'";
    await eventually(
      () => primary.value(open),
      (count) => count === "1",
    );
    await client.terminate();
  });

  test("the setting of a function that was harmless before does not leak to other clients", async () => {
    await using own = new Scope();
    const { connect } = await start(own, 1);
    const [client, other] = [await connect(), await connect()];
    const setting = "SELECT NULLIF(current_setting('app.tenant', true), '') AS tenant";
    const onPrimary = `/*NO LOAD BALANCE*/ ${setting}`;
    for (let at = 0; at < 8; at++) {
      await run(client, ["call"], "first");
      expect((await run(client, ["read"]))?.[0]).toBe(String(standby.port));
    }
    await other.rows(enterAs("SELECT set_config('app.tenant', name, false)"));
    for (let at = 0; at < 8; at++) {
      await run(client, ["call"], `tenant ${at}`);
      expect(await other.rows(onPrimary)).toEqual([{ tenant: null }]);
      expect(await client.rows(setting)).toEqual([{ tenant: `tenant ${at}` }]);
    }
    await Promise.all([client.terminate(), other.terminate()]);
  });
});
