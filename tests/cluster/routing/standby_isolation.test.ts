/** Reads have the isolation level that the client has asked for, whatever the standby's default is. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { Pgpool, Postgres, Scope } from "../harness/harness.ts";

const login = { user: "postgres", database: "test" };
let scope: Scope;
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  standby = await primary.createSynchronousStandby();
  await primary.sql(
    "CREATE TABLE t (n int); ALTER DATABASE test SET default_transaction_isolation = 'repeatable read'",
  );
}, 300_000);
afterAll(() => scope.close());

const modes = "ISOLATION LEVEL READ COMMITTED READ WRITE";

describe.each([
  ["session", "transaction"],
  ["session", "off"],
  ["transaction", "transaction"],
  ["transaction", "off"],
])("pool_mode = %s, disable_load_balance_on_write = %s", (pool_mode, onWrite) => {
  let pgpool: Pgpool;
  beforeAll(async () => {
    const backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
    const config = { pool_mode, disable_load_balance_on_write: onWrite };
    pgpool = await Pgpool.create(scope, { backends, config });
    await pgpool.untilServing();
  }, 300_000);

  test.each([
    [[`BEGIN ${modes}`]],
    [[`START TRANSACTION ${modes}`]],
    [["BEGIN", `SET TRANSACTION ${modes}`]],
    [["BEGIN ISOLATION LEVEL SERIALIZABLE", "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"]],
    [[`SET SESSION CHARACTERISTICS AS TRANSACTION ${modes}`, "BEGIN"]],
  ])("%j", async (texts) => {
    for (const protocol of ["query", "extended"] as const) {
      await pgpool.sessionAllNodes(login, async (client) => {
        const count = async () =>
          Number((await client[protocol]("SELECT count(*) FROM t")).rows[0]?.[0]);
        // Later transactions are relayed.
        for (let round = 0; round < 4; round++) {
          for (const text of texts) expect((await client[protocol](text)).errors).toEqual([]);
          const before = await count();
          await primary.sql("INSERT INTO t VALUES (1)");
          expect(await count()).toBe(before + 1);
          await client[protocol]("COMMIT");
        }
      });
    }
  });
});

describe.each(["session", "transaction"])("pool_mode = %s", (pool_mode) => {
  test.each(["test", "postgres"])(
    "a session in %s that starts as serializable",
    async (database) => {
      await using own = new Scope();
      const backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
      const pgpool = await Pgpool.create(own, { backends, config: { pool_mode } });
      await pgpool.untilServing();
      const port = "SELECT inet_server_port() AS port";
      const readsOnStandby = () =>
        pgpool.sessionAllNodes({ ...login, database }, async (client) => {
          expect(await client.rows(port)).toEqual([{ port: String(standby.port) }]);
        });
      // New sessions of a database share their routes.
      await readsOnStandby();
      const parameters = { default_transaction_isolation: "serializable" };
      await pgpool.sessionAllNodes({ ...login, database, parameters }, async (client) => {
        for (const text of [port, port, port, "DISCARD ALL", port, "BEGIN", port, "COMMIT"]) {
          expect([text, (await client.query(text)).errors]).toEqual([text, []]);
          if (text === port) expect((await client.extended(text)).errors).toEqual([]);
        }
        expect(await client.rows("SHOW default_transaction_isolation")).toEqual([parameters]);
      });
      await readsOnStandby();
    },
  );

  test("a serializable database reads on the primary, unless a role has another default", async () => {
    await using own = new Scope();
    const database = `strict_${pool_mode}`;
    for (const sql of [
      `CREATE DATABASE ${database}`,
      `ALTER DATABASE ${database} SET default_transaction_isolation = serializable`,
      `CREATE USER ${database}`,
      `ALTER ROLE ${database} SET default_transaction_isolation = 'repeatable read'`,
    ])
      await primary.sql(sql);
    const backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
    const pgpool = await Pgpool.create(own, { backends, config: { pool_mode } });
    await pgpool.untilServing();
    const portFor = (user: string) =>
      pgpool.sessionAllNodes({ user, database }, async (client) =>
        Number((await client.rows("SELECT inet_server_port() AS port"))[0]?.["port"]),
      );
    for (let round = 0; round < 2; round++)
      expect([await portFor("postgres"), await portFor(database)]).toEqual([
        primary.port,
        standby.port,
      ]);
  });
});
