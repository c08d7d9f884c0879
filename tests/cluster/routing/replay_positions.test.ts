/** A replay position counts only for the server and timeline that reported it. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { connect, createServer } from "node:net";
import { pipeline } from "node:stream";
import {
  eventually,
  freePort,
  Pgpool,
  Postgres,
  type RawClient,
  Scope,
  scaledTimeout,
} from "../harness/harness.ts";

const scope = new Scope();
const app = { user: "app", database: "test" };
let primary: Postgres;
let follower: Postgres;
/** Stays on the first timeline, at a higher LSN than the primary. */
let diverged: Postgres;

beforeAll(async () => {
  const former = await Postgres.create(scope);
  await former.sql("CREATE ROLE app LOGIN; CREATE TABLE t AS SELECT 0 AS v; GRANT ALL ON t TO app");
  primary = await former.createStandby();
  follower = await former.createStandby({
    primary_conninfo: `host=${primary.socketDir} port=${primary.port} user=postgres application_name=follower`,
    wal_retrieve_retry_interval: 100,
  });
  diverged = await former.createStandby();
  await primary.catchUpWith(former);
  await primary.promote();
  await former.sql("CREATE TABLE filler AS SELECT generate_series(1, 50000)");
  await diverged.catchUpWith(former);
  await former.stop();
}, 300_000);
afterAll(() => scope.close());

/** Writes, checks that every client sees the write, and returns the ports of the servers that they read from. */
async function writeAndRead(clients: readonly RawClient[]): Promise<number[]> {
  const written = await clients[0]?.query("UPDATE t SET v = v + 1 RETURNING v");
  await follower.catchUpWith(primary);
  const results = await Promise.all(
    clients.map((client) => client.query("SELECT v, inet_server_port() FROM t")),
  );
  for (const { rows } of results) expect(rows[0]?.[0]).toBe(written?.rows[0]?.[0] ?? "");
  return results.map(({ rows }) => Number(rows[0]?.[1]));
}

test.each([
  ["session", "strict"],
  ["transaction", "global"],
])(
  "%s, %s: of two standbys behind one address, only the follower gets reads",
  async (pool_mode, read_consistency) => {
    let connections = 0;
    const port = await freePort();
    await using _balancer = createServer((socket) => {
      // Not periodic, or the pool could always get the same standby, in turn with another connection.
      const ones = (connections++).toString(2).replaceAll("0", "").length;
      const target = ones % 2 === 0 ? follower : diverged;
      pipeline(socket, connect(target.port, "127.0.0.1"), socket, () => {});
    }).listen(port, "127.0.0.1");
    await using own = new Scope();
    const pgpool = await Pgpool.create(own, {
      backends: [primary, { host: "127.0.0.1", port }],
      config: {
        pool_mode,
        read_consistency,
        backend_weight0: 0,
        num_init_children: 10,
        // Routing checks only the pool's next connection, which may lead to the diverged standby.
        server_lifetime: 1,
        // A check that reaches the diverged standby would end all reads from this address.
        sr_check_period: 3600,
      },
    });
    await pgpool.untilServing();
    const clients = await Promise.all([1, 2, 3, 4].map(() => pgpool.loginAllNodes(app)));
    const deadline = performance.now() + scaledTimeout(30_000);
    for (let balanced = 0; balanced < 5;) {
      if ((await writeAndRead(clients)).includes(follower.port)) balanced++;
      expect(performance.now()).toBeLessThan(deadline);
    }
    for (const client of clients) client.destroy();
  },
);

test("pool_nodes shows no delay for a diverged standby, and no state for a stopped one", async () => {
  await using own = new Scope();
  const pgpool = await Pgpool.create(own, {
    backends: [primary, follower, diverged],
    config: {
      sr_check_period: 1,
      backend_flag1: "DISALLOW_TO_FAILOVER",
      backend_application_name1: "follower",
    },
  });
  await pgpool.untilServing();
  const shows = (expected: RegExp) =>
    eventually(async () => {
      const [, ...standbys] = await pgpool.show("pool_nodes");
      const states = standbys.map(
        ({ replication_delay, replication_state }) =>
          `${replication_delay ?? ""}/${replication_state}`,
      );
      expect(states.join(" ")).toMatch(expected);
      return true;
    });
  await shows(/^0\/streaming \/foreign$/);
  await follower.stop();
  await shows(/^\d+\/ /);
});
