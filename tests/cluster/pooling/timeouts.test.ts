/** Query, transaction and idle timeouts. tests/proxy/client/tracking/activity_timer.test.ts covers timing. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverPid,
} from "../harness/harness.ts";

/** Each timeout is set for the user of the same name. */
const timeouts = [
  "query_timeout",
  "idle_transaction_timeout",
  "transaction_timeout",
  "client_idle_timeout",
];
const pools = ["[databases]", "* =", "[users]", ...timeouts.map((name) => `${name} = ${name}=0.9`)];
const scope = new Scope();
const nodes: Postgres[] = [];

beforeAll(async () => {
  nodes.push(await Postgres.create(scope), await Postgres.create(scope));
  const users = timeouts.map((name) => `CREATE USER ${name} SUPERUSER;`).join("");
  for (const node of nodes) await node.sql(`${users} CREATE TABLE t (id int)`);
}, 300_000);
afterAll(() => scope.close());

const login = ({ tcp }: Pgpool, user: string) =>
  RawClient.login(tcp, { user, database: "test" }, 30_000);

async function expectTermination(client: RawClient, sql: string | undefined, sqlstate: string) {
  if (sql !== undefined) client.send(frame("Q", cString(sql)));
  expect(gatherResult(await client.closed()).errors).toMatchObject([{ S: "FATAL", C: sqlstate }]);
}

async function expectRolledBack(): Promise<void> {
  const open = `SELECT query FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND state <> 'idle' AND pid <> pg_backend_pid()`;
  for (const node of nodes) {
    await eventually(
      () => node.sql(open),
      (rows) => rows.length === 0,
    );
    expect(await node.sql("SELECT id FROM t")).toEqual([]);
  }
}

test.each([
  ["session pooling", 1, { pool_mode: "session" }],
  ["transaction pooling with workers", 1, { pool_mode: "transaction", workers: 2 }],
  ["native replication", 2, { backend_clustering_mode: "native_replication" }],
])("per-user timeouts in %s", async (_, nodeCount, config) => {
  await using own = new Scope();
  const pgpool = await Pgpool.create(own, {
    backends: nodes.slice(0, nodeCount),
    config: { ...config, pools_file: "pools.ini" },
    files: { "pools.ini": pools.join("\n") },
  });
  await pgpool.untilServing();
  const unlimited = await login(pgpool, "postgres");
  await unlimited.rows("BEGIN");
  const run = async (user: string, sql: string | undefined, sqlstate: string) =>
    expectTermination(await login(pgpool, user), sql, sqlstate);
  await Promise.all([
    run("query_timeout", "INSERT INTO t SELECT 1 FROM pg_sleep(600)", "57014"),
    run("idle_transaction_timeout", "BEGIN; INSERT INTO t VALUES (2)", "25P03"),
    run("transaction_timeout", "BEGIN; INSERT INTO t VALUES (3); SELECT pg_sleep(600)", "25P04"),
    run("client_idle_timeout", undefined, "57P05"),
  ]);
  expect((await unlimited.query("COMMIT")).tags).toEqual(["COMMIT"]);
  await unlimited.terminate();
  await expectRolledBack();
});

test.each(["session", "statement"])(
  "a reload applies to a running fast-path statement in %s pooling",
  async (pool_mode) => {
    await using own = new Scope();
    const server = nodes[0] as Postgres;
    const pgpool = await Pgpool.create(own, {
      backends: [server],
      config: { pool_mode, default_pool_size: 1 },
    });
    await pgpool.untilServing();
    const client = await login(pgpool, "postgres");
    for (let run = 0; run < 5; run++) await client.rows("SELECT id FROM t");
    const blocked = () => server.sql("SELECT pid FROM pg_locks WHERE NOT granted");
    await RawClient.session(server, { user: "postgres", database: "test" }, async (blocker) => {
      await blocker.rows("BEGIN; LOCK t");
      client.send(frame("Q", cString("SELECT id FROM t")));
      const before = await eventually(blocked, (rows) => rows.length === 1);
      pgpool.reload({ query_timeout: "500ms" });
      await expectTermination(client, undefined, "57014");
      await eventually(blocked, (rows) => rows.length === 0);
      // The connection is replaced, so the cancel request cannot hit the next client.
      const after = await eventually(() => pgpool.sql(`SELECT ${serverPid} AS pid`));
      expect(after).not.toEqual(before);
    });
  },
);
