/** max_waiting_clients, and statements whose client has disconnected. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverCertificate,
} from "../harness/harness.ts";

const scope = new Scope();
const user = { user: "postgres", database: "test" };
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  const { cert, key } = await serverCertificate(scope);
  const settings = { ssl: "on", ssl_cert_file: cert, ssl_key_file: key };
  primary = await Postgres.create(scope, { settings });
  await primary.sql("CREATE TABLE t (id int)");
  standby = await primary.createSynchronousStandby();
}, 300_000);
afterAll(() => scope.close());

const login = ({ tcp }: Pgpool, application_name = "") =>
  RawClient.login(tcp, { ...user, parameters: { application_name } }, 30_000);
const query = (sql: string) => frame("Q", cString(sql));
const execute = (sql: string) => [
  frame("P", cString(""), cString(sql), Buffer.alloc(2)),
  frame("B", Buffer.alloc(8)),
  frame("E", Buffer.alloc(5)),
];
const sync = frame("S");
const nextErrors = async (client: RawClient) =>
  gatherResult(await client.until("Z")).errors.map(({ C }) => C);

test.each([1, 2])(
  "a full queue fails statements but not sessions, with %d servers",
  async (count) => {
    await using own = new Scope();
    const pgpool = await Pgpool.create(own, {
      backends: [primary, standby].slice(0, count),
      config: {
        pool_mode: "transaction",
        default_pool_size: 1,
        max_waiting_clients: 1,
        ...(count > 1 && { backend_weight0: 0 }),
      },
    });
    await pgpool.untilServing();
    const [holder, waiter, client] = [
      await login(pgpool),
      await login(pgpool),
      await login(pgpool),
    ];
    const pool = async () => (await client.rows("SHOW pool_server_pools"))[0];
    const insert = "INSERT INTO t VALUES (1)";
    for (let run = 0; run < 5; run++) await client.rows(insert); // enables the fast path
    await holder.rows("BEGIN; DELETE FROM t");
    waiter.send(query("INSERT INTO t VALUES (2)"));
    // The pool's count of waiters may include a background scan.
    await eventually(async () =>
      (await client.rows("SHOW pool_clients")).some(
        ({ status }) => status === "Wait for server connection",
      ),
    );

    client.send(query(insert));
    expect(await nextErrors(client)).toEqual(["53300"]);
    client.send(
      ...execute(insert),
      ...execute(insert),
      sync,
      ...execute(insert),
      sync,
      query(insert),
    );
    for (let request = 0; request < 3; request++)
      expect(await nextErrors(client)).toEqual(["53300"]);
    expect(await pool()).toMatchObject({ queue_rejections: "4" });

    for (const request of [
      (sql: string) => [query(sql)],
      (sql: string) => [...execute(sql), sync],
    ]) {
      client.send(...["BEGIN", insert, "ROLLBACK"].flatMap(request));
      const errors = [await nextErrors(client), await nextErrors(client), await nextErrors(client)];
      expect(errors).toEqual([[], ["53300"], []]);
    }
    client.send(...["BEGIN", insert, "COMMIT"].flatMap(execute), sync, query("ROLLBACK"));
    expect(await nextErrors(client)).toEqual(["53300"]);

    await holder.rows("COMMIT");
    await nextErrors(client);
    expect(await nextErrors(waiter)).toEqual([]);
    expect(await client.rows("DELETE FROM t RETURNING id")).toEqual([{ id: "2" }]);
    for (const each of [holder, waiter, client]) await each.terminate();
  },
);

describe.each([
  ["transaction pooling", { pool_mode: "transaction", default_pool_size: 1 }],
  [
    "session pooling with pool limits and TLS",
    { pool_mode: "session", max_server_connections: 1, backend_sslmode: "require" },
  ],
  ["client slots", { pool_mode: "session", num_init_children: 1 }],
])("an abandoned statement in %s", (_, config) => {
  const own = new Scope();
  let pgpool: Pgpool;
  beforeAll(async () => {
    pgpool = await Pgpool.create(own, { backends: [primary], config });
    await pgpool.untilServing();
  }, 300_000);
  afterAll(() => own.close());

  async function abandon(sql: string, setup?: string): Promise<void> {
    const client = await login(pgpool);
    if (setup !== undefined) await client.rows(setup);
    client.send(query(`DO $$BEGIN RAISE NOTICE 'started'; END$$; ${sql}`));
    await client.until("N");
    client.send(frame("X"));
    client.destroy();
  }

  test("counts until it completes", async () => {
    await abandon("INSERT INTO t SELECT 3 FROM pg_sleep(0.5)");
    expect(await pgpool.sql("DELETE FROM t RETURNING id::text")).toEqual([{ id: "3" }]);
  });

  test("of a killed client does not keep the next one waiting", async () => {
    const client = await login(pgpool);
    client.send(query("DO $$BEGIN RAISE NOTICE 'started'; END$$; SELECT pg_sleep(600)"));
    await client.until("N");
    client.destroy();
    expect(await pgpool.sql("TABLE t")).toEqual([]);
    const sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    await eventually(async () => (await primary.sql(sleeping)).length === 0);
  });

  test("is not read to the end of a large result", async () => {
    await abandon("SELECT pg_sleep(0.1); SELECT repeat('x', 9000), generate_series(1, 1e12)");
    expect(await pgpool.sql("TABLE t")).toEqual([]);
  });

  test("is noticed by client_connection_check_interval", async () => {
    await abandon("SELECT pg_sleep(600)", "SET client_connection_check_interval = 50");
    expect(await pgpool.sql("TABLE t")).toEqual([]);
  });

  test("ends if it is only a Parse", async () => {
    const client = await login(pgpool, "unsynced");
    client.send(...execute("SELECT 1").slice(0, 1), frame("X"));
    client.end();
    expect(await pgpool.sql("TABLE t")).toEqual([]);
  });

  test("is canceled by query_timeout", async () => {
    pgpool.reload({ query_timeout: 1 });
    await eventually(
      async () => (await pgpool.sql("PGPOOL SHOW query_timeout"))[0]?.["query_timeout"] !== "0",
    );
    const sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    const isSleeping = async () => (await primary.sql(sleeping)).length > 0;
    const client = await login(pgpool, "new name");
    client.send(query("SELECT pg_sleep(600)"));
    // On a slow machine, the timeout may precede the disconnect.
    await eventually(async () => client.ended || (await isSleeping()));
    if (!client.ended) client.send(frame("X"));
    client.destroy();
    await eventually(async () => !(await isSleeping()));
  });
});

test("with reserved_connections, a killed client's statement does not keep logins out", async () => {
  await using own = new Scope();
  const config = { pool_mode: "session", num_init_children: 2, reserved_connections: 1 };
  const pgpool = await Pgpool.create(own, { backends: [primary], config });
  await pgpool.untilServing();
  const tryLogin = () => login(pgpool).catch(() => undefined);
  const killed = await eventually(tryLogin);
  killed?.send(query("DO $$BEGIN RAISE NOTICE 'started'; END$$; SELECT pg_sleep(600)"));
  await killed?.until("N");
  killed?.destroy();
  const next = await eventually(tryLogin);
  expect(await next?.rows("SELECT 1 AS n")).toEqual([{ n: "1" }]);
  await next?.terminate();
});
