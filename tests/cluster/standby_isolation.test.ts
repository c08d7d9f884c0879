/** A READ COMMITTED transaction sees each commit, also when the standby's default is another level. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { Pgpool, Postgres, RawClient, Scope } from "./harness.ts";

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
      await RawClient.session(pgpool.tcp, login, async (client) => {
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
