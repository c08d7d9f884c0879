/** Internal queries work on the oldest supported PostgreSQL. */
import { afterAll, beforeAll, expect } from "bun:test";
import { USAGE_SQL } from "../../../proxy/pool/shared/connections/server_headroom.ts";
import {
  cString,
  eventually,
  findCondaPostgres,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  testNeeding,
} from "../harness/harness.ts";
import { run, valuesOn } from "../harness/replicated_fixture.ts";

const oldestTest = await testNeeding("dist/pgpool", "postgres (conda-forge)");

const OLDEST = 10;
const login = { user: "app", database: "test" };
const scope = new Scope();
let primary: Postgres;
let standby: Postgres;
let replica: Postgres;

const objects = `CREATE ROLE app LOGIN; CREATE TABLE t (n serial, at timestamptz DEFAULT now());
  CREATE VIEW v AS TABLE t; GRANT ALL ON t, v, t_n_seq TO app;
  CREATE FUNCTION enter(text) RETURNS text LANGUAGE sql AS $$SELECT set_config('app.tenant', $1, false)$$`;

beforeAll(async () => {
  const install = await findCondaPostgres(OLDEST);
  if (install === undefined) return;
  const create = () => Postgres.create(scope, { install });
  [primary, replica] = await Promise.all([create(), create()]);
  for (const server of [primary, replica]) await server.sql(objects);
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

async function start(
  own: Scope,
  second: Postgres,
  config: Record<string, string | number | boolean>,
) {
  const backends = [primary, second];
  const pgpool = await Pgpool.create(own, { backends, config: { backend_weight0: 0, ...config } });
  await pgpool.untilServing();
  return pgpool;
}

for (const config of [
  { memory_cache_enabled: true, read_consistency: "global" },
  { pool_mode: "transaction" },
  { backend_clustering_mode: "native_replication" },
  { backend_clustering_mode: "snapshot_isolation" },
]) {
  oldestTest(`no server refuses an internal query with ${JSON.stringify(config)}`, async () => {
    await using own = new Scope();
    const second = "backend_clustering_mode" in config ? replica : standby;
    const pgpool = await start(own, second, config);
    const seen = [primary, second].map((server) => server.log().length);
    for (const tenant of ["a", "b"]) {
      await pgpool.sessionAllNodes(login, async (client) => {
        await run(client, "TABLE v", "BEGIN", "SELECT abs(n) FROM t", "COMMIT");
        await run(client, "INSERT INTO t DEFAULT VALUES", "TABLE t", "CREATE TEMP TABLE own ()");
        await run(client, "TABLE own", "DROP TABLE own", `SELECT enter('${tenant}')`);
        const sql = "SELECT current_setting('app.tenant') AS tenant";
        expect(await client.rows(sql)).toEqual([{ tenant }]);
        await run(client, "DELETE FROM t");
      });
    }
    for (const [index, server] of [primary, second].entries())
      expect(server.log().slice(seen[index])).not.toContain("ERROR:");
    expect(await valuesOn([primary, replica], "SELECT count(*) FROM t")).toEqual(["0", "0"]);
  });
}

oldestTest("the periodic check of connection limits runs", async () => {
  await primary.sql("CREATE DATABASE limited CONNECTION LIMIT 1");
  const [row = {}] = await primary.sql(USAGE_SQL, "limited");
  expect(Object.values(row)).toEqual([expect.stringMatching(/^database \d+ 1 1$/)]);
});

oldestTest("a pooled connection rejects a user who may no longer log in", async () => {
  await using own = new Scope();
  await primary.sql("CREATE ROLE ann LOGIN");
  await standby.catchUpWith(primary);
  const pgpool = await start(own, standby, { pool_mode: "transaction" });
  const ann = { ...login, user: "ann" };
  await pgpool.sessionAllNodes(ann, (client) => client.rows("SELECT 1"));
  await primary.sql("ALTER ROLE ann NOLOGIN");
  await expect(RawClient.login(pgpool.tcp, ann)).rejects.toThrow("28000");
});

oldestTest("an internal query does not restore a role reset by DISCARD ALL", async () => {
  await using own = new Scope();
  const pgpool = await start(own, standby, { pool_mode: "transaction", load_balance_mode: false });
  await RawClient.session(pgpool.tcp, { ...login, user: "postgres" }, async (client) => {
    await run(client, "SET ROLE app", "DISCARD ALL", "DO 'BEGIN END'");
    expect(await client.rows("SELECT current_user")).toEqual([{ current_user: "postgres" }]);
  });
});

oldestTest("a disconnect during COPY releases the shared connection", async () => {
  await using own = new Scope();
  const pgpool = await start(own, standby, { pool_mode: "transaction" });
  const client = await pgpool.loginAllNodes(login);
  client.send(frame("Q", cString("COPY t FROM STDIN")));
  await client.until("G");
  client.destroy();
  await eventually(
    async () =>
      (await pgpool.show("pool_server_pools")).filter(({ username }) => username === "app"),
    (pools) => pools.length > 0 && pools.every(({ in_use }) => in_use === "0"),
  );
});
