/** In transaction pooling, reads return to a standby after it recovers. */
import { afterEach, expect, test } from "bun:test";
import pg from "pg";
import { eventually, type Postgres, type RawClient, scaledTimeout } from "../harness/harness.ts";
import { maintenanceFixture } from "../harness/maintenance_fixture.ts";

const withFixture = maintenanceFixture();
const onStandby = { backend_weight0: 0, backend_flag1: "ALLOW_TO_FAILOVER" };
const read = "SELECT current_setting('port')::int AS port, current_setting('work_mem') AS memory";
/** `eventually` would hide the error of a read. */
const errors: unknown[] = [];
afterEach(() => expect(errors.splice(0)).toEqual([]));

const portOf = (client: RawClient) =>
  client.rows(read).then(
    ([{ port } = {}]) => Number(port),
    (error) => errors.push(error),
  );
const untilOn = (client: RawClient, { port }: Postgres) =>
  eventually(async () => (await portOf(client)) === port);

test(
  "each client returns to its node, with the settings that it has made meanwhile",
  withFixture(
    { ...onStandby, backend_weight0: 1 },
    async ({ primary, standby, pgpool, connect }) => {
      const clients = await Promise.all(Array.from({ length: 24 }, () => connect()));
      const ports = () => Promise.all(clients.map(portOf));
      const before = await ports();
      expect(new Set(before)).toEqual(new Set([primary.port, standby.port]));
      await pgpool.pcp(["detach_node", "-n", "1"]);
      for (const client of clients) await client.rows("SET work_mem = '5MB'");
      expect(new Set(await ports())).toEqual(new Set([primary.port]));
      await pgpool.pcp(["attach_node", "-n", "1"]);
      await eventually(ports, (now) => now.join() === before.join());
      for (const client of clients)
        expect(await client.rows(read)).toMatchObject([{ memory: "5MB" }]);
    },
  ),
);

test(
  "a client that is never idle takes its prepared statement to a node that was down at its login",
  withFixture(onStandby, async ({ primary, standby, pgpool, user }) => {
    await pgpool.pcp(["detach_node", "-n", "1"]);
    const client = new pg.Client({ ...pgpool.tcp, user, password: "old", database: "test" });
    await client.connect();
    try {
      const text = `${read}, count(*) FROM generate_series(1, 100000)`;
      const port = async () => (await client.query({ name: "read", text })).rows[0].port;
      expect(await port()).toBe(primary.port);
      await pgpool.pcp(["attach_node", "-n", "1"]);
      const deadline = performance.now() + scaledTimeout(15_000);
      while ((await port()) !== standby.port) expect(performance.now()).toBeLessThan(deadline);
    } finally {
      await client.end();
    }
  }),
);

test(
  "clients follow a change of weights, each behind its transaction",
  withFixture(onStandby, async ({ primary, standby, pgpool, connect }) => {
    const [idle, working] = [await connect(), await connect()];
    await working.rows("BEGIN READ ONLY");
    expect([await portOf(idle), await portOf(working)]).toEqual([standby.port, standby.port]);
    pgpool.reload({ backend_weight0: 1, backend_weight1: 0 });
    await untilOn(idle, primary);
    expect(await portOf(working)).toBe(standby.port);
    await working.rows("COMMIT");
    expect(await portOf(working)).toBe(primary.port);
  }),
);

test(
  "a client reads on the primary as long as the standby lacks its role",
  withFixture(onStandby, async ({ primary, standby, pgpool, user, connect }) => {
    const client = await connect();
    await standby.sql("SELECT pg_wal_replay_pause()");
    try {
      await primary.sql(`CREATE ROLE newer ROLE ${user}`);
      await client.rows("SET ROLE newer");
      await eventually(
        async () => expect(await portOf(client)).toBe(primary.port),
        () => pgpool.log().includes('role "newer" does not exist'),
      );
    } finally {
      await standby.sql("SELECT pg_wal_replay_resume()");
    }
    await untilOn(client, standby);
    expect(await client.rows("SELECT current_user")).toEqual([{ current_user: "newer" }]);
  }),
);

test(
  "a client that has left a lagging standby returns when that has caught up",
  withFixture(
    { ...onStandby, sr_check_period: 1, delay_threshold: 10_000, prefer_lower_delay_standby: true },
    async ({ primary, standby, user, connect }) => {
      const client = await connect();
      await standby.sql("SELECT pg_wal_replay_pause()");
      try {
        await primary.sql(`INSERT INTO ${user} SELECT generate_series(1, 1000)`);
        await untilOn(client, primary);
      } finally {
        await standby.sql("SELECT pg_wal_replay_resume()");
      }
      await untilOn(client, standby);
    },
  ),
);

test(
  "EXECUTE reads on the standby, unless the statement or its arguments need the primary",
  withFixture(onStandby, async ({ primary, standby, user, connect }) => {
    const client = await connect();
    const at = ({ port }: Postgres) => [{ port: String(port) }];
    await client.rows(`PREPARE q (bigint) AS ${read}, count(*) FROM ${user}`);
    await client.rows(`PREPARE w AS ${read}, txid_current()`);
    for (const _ of [1, 2]) {
      expect(await client.rows("EXECUTE q (1)")).toMatchObject(at(standby));
      expect(await client.rows("EXECUTE w")).toMatchObject(at(primary));
      expect(await client.rows("EXECUTE q (txid_current())")).toMatchObject(at(primary));
    }
    await client.rows(`CREATE TEMP TABLE ${user} AS SELECT 1 AS n; CREATE TEMP TABLE z ()`);
    expect(await client.rows("EXECUTE q (1)")).toMatchObject([{ count: "1" }]);
    await client.rows("PREPARE v (text) AS SELECT $1 AS name");
    for (const table of ["to_regclass('z')", "'z'::regclass"])
      expect(await client.rows(`EXECUTE v (${table})`)).toEqual([{ name: "z" }]);
  }),
);

for (const pool_mode of ["session", "transaction"])
  test(
    `raw, ${pool_mode}: no client stays on the second node when the first is attached again`,
    withFixture(
      {
        ...onStandby,
        pool_mode,
        backend_clustering_mode: "raw",
        backend_flag0: "ALLOW_TO_FAILOVER",
      },
      async ({ primary, standby, pgpool, connect }) => {
        await pgpool.pcp(["detach_node", "-n", "0"]);
        const [idle, working, setting] = [await connect(), await connect(), await connect()];
        await working.rows("BEGIN");
        await setting.rows("SET work_mem = '5MB'");
        for (const _ of [1, 2, 3, 4]) expect(await portOf(idle)).toBe(standby.port);
        expect(await portOf(working)).toBe(standby.port);
        await pgpool.pcp(["attach_node", "-n", "0"]);
        expect([await portOf(idle), await portOf(working)]).toEqual([primary.port, standby.port]);
        await working.rows("COMMIT");
        expect(await portOf(working)).toBe(primary.port);
        expect(await setting.query(read)).toMatchObject({ rows: [[String(primary.port), "5MB"]] });
      },
    ),
  );

test(
  "slony: a client does not move to the attached node without the lock that its transaction has taken",
  withFixture(
    {
      backend_weight0: 1,
      backend_weight1: 0,
      backend_clustering_mode: "slony",
      backend_flag0: "ALLOW_TO_FAILOVER",
      query_wait_timeout: 3,
      default_pool_size: 1,
    },
    async ({ pgpool, connect }) => {
      await pgpool.pcp(["detach_node", "-n", "0"]);
      const [client, holder, waiter] = [await connect(), await connect(), await connect()];
      await client.rows("BEGIN; SELECT pg_advisory_lock(1)");
      await pgpool.pcp(["attach_node", "-n", "0"]);
      await holder.rows("BEGIN; SELECT 1");
      await expect(waiter.rows(read)).rejects.toThrow("53300"); // so there has been a tick
      await holder.rows("COMMIT");
      await client.rows("COMMIT");
      expect((await client.query(read)).errors).toMatchObject([{ S: "FATAL", C: "57P01" }]);
    },
  ),
);
