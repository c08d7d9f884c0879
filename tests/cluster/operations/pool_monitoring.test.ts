/** Waits, pins, route reasons and event causes in the metrics, the API and `pcp status`. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { overviewSchema, sessionsSchema } from "../../../pcp/http/schema.ts";
import {
  type Cluster,
  eventually,
  freePort,
  Pgpool,
  pcpAdmin,
  RawClient,
  Scope,
  serverPid,
  startCluster,
  superuser,
} from "../harness/harness.ts";

const POOLS = `[databases]
test = pool_mode=transaction
transaction = dbname=test pool_mode=transaction pool_size=1 target=primary
statement = dbname=test pool_mode=statement pool_size=1 target=primary
session = dbname=test pool_mode=session pool_size=1 target=primary
reports = dbname=test pool_mode=transaction target=standby
`;

let scope: Scope;
let cluster: Cluster;
let port: number;

beforeAll(async () => {
  scope = new Scope();
  port = await freePort();
  cluster = await startCluster(scope, {
    standbys: 1,
    pgpool: {
      pcpUsers: [pcpAdmin],
      files: { "pools.ini": POOLS },
      config: {
        pools_file: "pools.ini",
        http_port: port,
        health_check_period: 1,
        health_check_user: superuser,
        failover_on_backend_error: false,
        failover_on_backend_shutdown: false,
        backend_weight0: 0,
        backend_flag1: "ALLOW_TO_FAILOVER",
      },
    },
  });
}, 300_000);
afterAll(() => scope.close());

const headers = { authorization: `Basic ${btoa("admin:secret")}` };
const get = (path: string, at = port) => fetch(`http://localhost:${at}${path}`, { headers });
const overview = async (at = port) =>
  overviewSchema.parse(await (await get("/api/overview", at)).json());
const status = async () => (await cluster.pgpool.pcp(["status"])).stdout;
const connect = (database: string, pgpool = cluster.pgpool) =>
  RawClient.login(pgpool.tcp, { user: superuser, database }, 60_000);
const routeIn = async (database: string) =>
  (await cluster.pgpool.sql("PGPOOL EXPLAIN ROUTE SELECT 1", database))[0];

async function metric(series: string, at = port): Promise<number> {
  const lines = (await (await get("/metrics", at)).text()).split("\n");
  return Number(lines.find((line) => line.startsWith(`${series} `))?.slice(series.length) ?? 0);
}

const untilWaiting = (at = port) =>
  eventually(
    async () => (await overview(at)).pools[0],
    (pool) => pool?.waiting === 1 && pool.longest_wait_seconds > 0.01,
    { what: "a waiting client" },
  );

const untilStandby = (isDown: boolean) =>
  eventually(
    () => overview(),
    ({ nodes, ongoing }) => (nodes[1]?.status === "down") === isDown && ongoing === null,
    { what: "the standby's status" },
  );

test.each(["transaction", "statement", "session"])("reports a wait in %s mode", async (mode) => {
  const [holder, waiter] = [await connect(mode), await connect(mode)];
  await holder.query("CREATE TEMPORARY TABLE mine (a int)");
  const before = await metric("pgpool_client_wait_seconds_sum");
  const response = waiter.query("SELECT 1");
  expect(await untilWaiting()).toMatchObject({ database: mode, size: 1, in_use: 1, idle: 0 });
  await holder.terminate();
  await response;
  await waiter.terminate();
  const labels = `{database="${mode}",user="${superuser}",node="0"}`;
  expect(await metric(`pgpool_pool_wait_seconds_total${labels}`)).toBeGreaterThan(0.01);
  expect(await metric("pgpool_client_wait_seconds_sum")).toBeGreaterThan(before + 0.01);
});

test("reports who uses the shared LISTEN connection", async () => {
  const listener = await connect("test");
  await listener.query("LISTEN jobs");
  await eventually(
    async () => sessionsSchema.parse(await (await get("/api/sessions")).json()).sessions,
    (sessions) => sessions.some((each) => each.share_reason === "LISTEN" && !each.pin_reason),
    { what: "the shared connection" },
  );
  expect(await cluster.pgpool.show("pool_clients")).toContainEqual(
    expect.objectContaining({ keeps_connection_for: "", shares_connection_for: "LISTEN" }),
  );
  await listener.terminate();
  await eventually(
    () => overview(),
    ({ pools }) => pools.every(({ in_use }) => in_use === 0),
  );
});

test("reports a wait for a client slot, across workers", async () => {
  const at = await freePort();
  const pgpool = await Pgpool.create(scope, {
    backends: [cluster.primary],
    pcpUsers: [pcpAdmin],
    config: { http_port: at, workers: 2, num_init_children: 2 },
  });
  await pgpool.untilServing();
  const holders = [await connect("test", pgpool), await connect("test", pgpool)];
  const waiter = connect("test", pgpool);
  expect(await untilWaiting(at)).toMatchObject({ node_id: null, size: 2, in_use: 2 });
  for (const holder of holders) await holder.terminate();
  await (await waiter).terminate();
  await eventually(
    () => metric(`pgpool_pool_waits_total{database="test",user="${superuser}",node="all"}`, at),
    (waits) => waits > 0,
    { what: "the counted wait" },
  );
});

test("reports a pinned client with its reason and connection", async () => {
  const client = await connect("transaction");
  await client.query("SELECT pg_advisory_lock(1)");
  const [row] = await client.rows(`SELECT ${serverPid} AS pid`);
  await eventually(
    () => metric('pgpool_clients_pinned{reason="advisory lock"}'),
    (count) => count === 1,
    { what: "the pin" },
  );
  const found = await (await get("/api/sessions?search=advisory+lock")).json();
  const [session] = sessionsSchema.parse(found).sessions;
  expect(session).toMatchObject({
    pin_reason: "advisory lock",
    connections: [{ node_id: 0, pid: Number(row?.["pid"]) }],
  });
  expect(session?.held_since).toBeGreaterThanOrEqual(session?.since ?? Number.NaN);
  const text = await status();
  expect(text).toMatch(/transaction +\| \w+ +\| 0 +\| 1 of 1 +\| 1 /);
  expect(text).toContain("1 by advisory lock");
  await client.terminate();
});

test("a pool's target is the route reason", async () => {
  expect(await routeIn("transaction")).toMatchObject({ node_id: "0", reason: "target_primary" });
  expect(await routeIn("reports")).toMatchObject({ node_id: "1", reason: "target_standby" });
});

test("reports a detached standby and the cause", async () => {
  await cluster.pgpool.pcp(["detach_node", "1"]);
  await untilStandby(true);
  expect(await routeIn("test")).toMatchObject({ reason: "no_standby", rule: "node 1 is down" });
  const series = 'pgpool_routed_statements_total{node="0",reason="no_standby"}';
  const before = await metric(series);
  const client = await connect("test");
  for (let count = 0; count < 20; count++) await client.query("SELECT 1");
  await client.terminate();
  expect(await metric(series)).toBe(before + 20);
  expect(await status()).toMatch(/% no_standby: .*is down, was \w+ \(operator command\)/s);

  await cluster.pgpool.pcp(["attach_node", "1"]);
  await untilStandby(false);
  await cluster.standbys[0]?.stop();
  const { events } = await untilStandby(true);
  expect(events.at(-1)?.cause).toMatch(/^health check failed: ./);
});
