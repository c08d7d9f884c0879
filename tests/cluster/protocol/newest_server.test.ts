/** Timeouts and pipelines behave as on the newest PostgreSQL, where that differs from earlier versions. */
import { afterAll, beforeAll, expect } from "bun:test";
import {
  bind,
  errorFields,
  execute,
  findPostgres,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  RawClient,
  Scope,
  superuser,
  sync,
  testNeeding,
} from "../harness/harness.ts";
import { codesOf, run, valuesOn } from "../harness/replicated_fixture.ts";
import { query } from "./pipelines_generator.ts";

const newestTest = await testNeeding("dist/pgpool", "postgres (conda-forge)");

const login = { user: superuser, database: "test" };
const scope = new Scope();
let primary: Postgres;
let standby: Postgres;
let replica: Postgres;

beforeAll(async () => {
  const install = await findPostgres("conda-forge");
  if (install === undefined) return;
  const create = () => Postgres.create(scope, { install });
  [primary, replica] = await Promise.all([create(), create()]);
  for (const server of [primary, replica]) await server.sql("CREATE TABLE t (n int)");
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

async function start(own: Scope, second: Postgres, config: Record<string, string>) {
  const reads = { backend_weight0: 0, read_only_function_list: "pg_sleep" };
  const backends = [primary, second];
  const pgpool = await Pgpool.create(own, { backends, config: { ...reads, ...config } });
  await pgpool.untilServing();
  return pgpool;
}

/** The codes of the errors before the end of the connection. */
const lastCodes = async (client: RawClient) =>
  (await client.closed()).filter(({ type }) => type === "E").map(({ body }) => errorFields(body).C);

for (const pool_mode of ["session", "transaction"]) {
  newestTest(`in ${pool_mode} mode transaction_timeout on a standby ends the session`, async () => {
    await using own = new Scope();
    const pgpool = await start(own, standby, { pool_mode });
    const runScenario = async (before: readonly string[], last: string) => {
      const client = await pgpool.loginAllNodes(login);
      await run(client, "SET transaction_timeout = '2s'", ...before);
      client.send(query(last));
      expect(await lastCodes(client)).toEqual(["25P04"]);
    };
    await Promise.all([runScenario([], "SELECT pg_sleep(60)"), runScenario(["BEGIN"], "TABLE t")]);
  });
}

newestTest("in native replication a pipeline is a block after its first statement", async () => {
  await using own = new Scope();
  const pgpool = await start(own, replica, { backend_clustering_mode: "native_replication" });
  await RawClient.session(pgpool.tcp, login, async (client) => {
    const codes = async (...statements: string[]) => {
      client.send(...statements.flatMap((sql) => [parse("", sql), bind(""), execute()]), sync);
      return codesOf(gatherResult(await client.until("Z")));
    };
    const cursor = ["DECLARE c CURSOR FOR TABLE t", "FETCH c"];
    expect(await codes("INSERT INTO t VALUES (1)", "LOCK t", ...cursor)).toEqual([]);
    expect(await codes("SELECT 1", "LOCK t", "INSERT INTO t VALUES (2)")).toEqual([]);
    expect(await codes("INSERT INTO t VALUES (4)", "LOCK t", "SELECT 1 / 0")).toEqual(["22012"]);
    expect(await codes("LOCK t", "INSERT INTO t VALUES (8)")).toEqual(["25P01"]);
  });
  expect(await valuesOn([primary, replica], "SELECT sum(n) FROM t")).toEqual(["3", "3"]);
});
