/** `cluster_source = patroni` with a mock REST API, for rare cases. */
import { expect } from "bun:test";
import { existsSync } from "node:fs";
import { join } from "node:path";
import { primaryOf, statuses } from "../harness/failover_fixture.ts";
import {
  eventually,
  freePort,
  Pgpool,
  Postgres,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const ownTest = await testNeeding("dist/pgpool");
const pgTest = await testNeeding("postgres", "dist/pgpool");

/** One endpoint, which says at `/cluster` that these servers are there, and who leads. */
function mockPatroni(
  scope: Scope,
  ports: readonly number[],
): { readonly endpoint: string; leader: number; noloadbalance: boolean } {
  const state = { endpoint: "", leader: 0, noloadbalance: false };
  const server = Bun.serve({
    port: 0,
    hostname: "127.0.0.1",
    fetch: () => {
      const members = ports.map((port, id) => ({
        ...{ name: `s${id}`, host: "127.0.0.1", port },
        role: id === state.leader ? "leader" : "replica",
        tags: { noloadbalance: state.noloadbalance },
      }));
      return Response.json({ members });
    },
  });
  scope.defer(() => void server.stop(true));
  state.endpoint = `http://127.0.0.1:${server.port}`;
  return state;
}

/** Its Patroni does not answer. */
async function waiting(scope: Scope): Promise<Pgpool> {
  const pgpool = await Pgpool.create(scope, {
    backends: [],
    config: {
      cluster_source: "patroni",
      patroni_endpoints: `http://127.0.0.1:${await freePort()}`,
    },
  });
  await pgpool.logged(/could not query cluster_source: clients wait until it responds/);
  return pgpool;
}

ownTest(
  "a pgpool that knows no server yet can be stopped",
  async () => {
    await using scope = new Scope();
    const pgpool = await waiting(scope);
    expect(await pgpool.stop("smart")).toBe("exit 0");
    expect(existsSync(join(pgpool.dir, "pgpool.pid"))).toBe(false);
  },
  30_000,
);

ownTest(
  "a reload changes the endpoints",
  async () => {
    await using scope = new Scope();
    const port = await freePort();
    const { endpoint } = mockPatroni(scope, [port]);
    const pgpool = await waiting(scope);
    pgpool.reload({ patroni_endpoints: endpoint });
    await pgpool.logged(new RegExp(`node 0 is server "s0" at 127.0.0.1:${port}`));
  },
  30_000,
);

pgTest(
  "the primary is detected from the servers, even with sr_check_period = 0",
  async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    const standby = await primary.createStandby();
    const patroni = mockPatroni(scope, [primary.port, standby.port]);
    const pgpool = await Pgpool.create(scope, {
      backends: [],
      config: {
        cluster_source: "patroni",
        patroni_endpoints: patroni.endpoint,
        sr_check_period: 0,
      },
    });
    await pgpool.untilServing();
    patroni.leader = 1;
    await pgpool.sql("CREATE TABLE written (a int)"); // the server that is said to lead is a standby
    expect(await primaryOf(pgpool)).toBe(0);
    await standby.promote();
    await eventually(
      () => primaryOf(pgpool),
      (node) => node === 1,
      { what: "the promoted server to be the primary" },
    );
    expect(await statuses(pgpool)).toBe("down up");
    await pgpool.sql("INSERT INTO written VALUES (1)");
    expect(await standby.value("SELECT count(*) FROM written")).toBe("1");
  },
  60_000,
);

pgTest("noloadbalance applies from startup, and to open sessions", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope);
  const standby = await primary.createStandby();
  const patroni = mockPatroni(scope, [primary.port, standby.port]);
  patroni.noloadbalance = true;
  const pgpool = await Pgpool.create(scope, {
    backends: [],
    config: { cluster_source: "patroni", patroni_endpoints: patroni.endpoint, backend_weight0: 0 },
  });
  await pgpool.untilServing();
  const read = "SELECT current_setting('port') AS port";
  expect(await pgpool.sql(read)).toEqual([{ port: `${primary.port}` }]);
  patroni.noloadbalance = false;
  await pgpool.logged(/node 1 is included in load balancing/);
  const client = await pgpool.loginAllNodes({ user: superuser, database: "test" });
  scope.defer(() => client.destroy());
  expect(await client.rows(read)).toEqual([{ port: `${standby.port}` }]);
  patroni.noloadbalance = true;
  await eventually(
    () => client.rows(read),
    ([{ port } = {}]) => Number(port) === primary.port,
  );
});
