/** A second command, a shutdown or a timeout occurs while a drain or recovery waits for clients. */

import { describe, expect, test } from "bun:test";
import { pcp, statuses, untilStatuses } from "../harness/failover_fixture.ts";
import { eventually, type Pgpool, RawClient, superuser } from "../harness/harness.ts";
import { maintenanceFixture } from "../harness/maintenance_fixture.ts";
import { startupPacket } from "../harness/raw_peer.ts";

const withFixture = maintenanceFixture();
const two = {
  backend_weight0: 0,
  backend_flag0: "ALLOW_TO_FAILOVER",
  backend_flag1: "ALLOW_TO_FAILOVER",
};
const LATE = "timed out waiting for clients to disconnect";

async function reload(pgpool: Pgpool, recovery_timeout: number): Promise<void> {
  pgpool.reload({ recovery_timeout });
  await eventually(
    () => pgpool.sql("PGPOOL SHOW recovery_timeout"),
    ([row = {}]) => Object.values(row)[0] === String(recovery_timeout),
  );
}

test(
  "a drain goes on when another one of the same node is refused",
  withFixture({ ...two, workers: 2 }, async ({ pgpool }) => {
    const reader = await pgpool.loginAllNodes({ user: superuser, database: "test" });
    await reader.rows("BEGIN");
    await reader.rows("SELECT 1");
    const patient = pcp(pgpool, "detach_node", "1", "-g");
    await untilStatuses(pgpool, "up down");
    await reload(pgpool, 0);
    expect((await pcp(pgpool, "detach_node", "1", "-g")).stderr).toContain(LATE);
    expect(await statuses(pgpool)).toBe("up down");
    await reader.terminate();
    expect(await patient).toMatchObject({ stderr: "" });
  }),
);

describe.each(["streaming_replication", "raw"])("a drain of the primary in %s", (mode) => {
  const config = { ...two, backend_clustering_mode: mode };
  test(
    "does not count for authentication_timeout",
    withFixture({ ...config, authentication_timeout: 3, recovery_timeout: 5 }, async (fixture) => {
      const writer = await fixture.connect();
      await writer.rows(`BEGIN; INSERT INTO ${fixture.user} VALUES (1)`);
      let isOver = false;
      const order = pcp(fixture.pgpool, "detach_node", "0", "-g").finally(() => {
        isOver = true;
      });
      // One of these clients is the first that has to wait.
      while (!isOver) await (await fixture.connect()).terminate();
      expect((await order).stderr).toContain(LATE);
    }),
  );
});

test(
  "in raw mode a drain waits for a client that is logging in",
  withFixture({ ...two, backend_clustering_mode: "raw", recovery_timeout: 0 }, async (fixture) => {
    const client = await RawClient.connect(fixture.pgpool.tcp);
    client.send(startupPacket({ user: fixture.user, database: "test" }));
    await client.until("R");
    expect((await pcp(fixture.pgpool, "detach_node", "0", "-g")).stderr).toContain(LATE);
    client.destroy();
  }),
);

test(
  "SHOW CLIENTS has the whole time for which a drain in raw mode holds a login",
  withFixture({ ...two, backend_clustering_mode: "raw" }, async ({ pgpool, connect, operator }) => {
    const first = await connect();
    const order = pcp(pgpool, "detach_node", "0", "-g");
    let isSeen = false;
    // One of these clients is the first that has to wait.
    const comers = (async () => {
      while (!isSeen) await (await connect()).terminate();
    })();
    // A login looks every 250 ms whether it may go on.
    isSeen = await eventually(async () =>
      (await operator.rows("SHOW CLIENTS")).some(
        ({ state, wait_us }) => state === "waiting" && Number(wait_us) > 400_000,
      ),
    );
    await first.terminate();
    await Promise.all([order, comers]);
  }),
);

describe("a recovery that waits for clients", () => {
  const config = {
    ...two,
    backend_clustering_mode: "native_replication",
    pool_mode: "session",
    recovery_user: superuser,
    recovery_database: "template1",
  };
  /** Resolves when the recovery waits for `client`. It has no scripts. */
  async function begin(pgpool: Pgpool) {
    await pcp(pgpool, "detach_node", "1");
    const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
    const order = pcp(pgpool, "recovery_node", "1");
    await pgpool.logged(/waiting for clients to leave/);
    return { client, order };
  }

  test(
    "holds none after a smart stop",
    withFixture(config, async ({ pgpool, connect, operator }) => {
      const { client, order } = await begin(pgpool);
      const held = connect();
      await eventually(
        () => operator.rows("SHOW CLIENTS"),
        (rows) => rows.some(({ state }) => state === "waiting"),
      );
      pgpool.signal("SIGTERM");
      expect((await order).stderr).toContain("pgpool is stopping");
      await (await held).terminate();
      await client.terminate();
      await eventually(() => pgpool.end, Boolean);
    }),
  );

  test(
    "outlasts idle_session_timeout",
    withFixture(config, async ({ pgpool, primary }) => {
      const role = `ALTER ROLE ${superuser} IN DATABASE template1`;
      await primary.sql(`${role} SET idle_session_timeout = 500`);
      const { client, order } = await begin(pgpool);
      await primary.sql(`${role} RESET ALL`);
      await client.rows("SELECT pg_sleep(0.6)");
      await client.terminate();
      expect((await order).stderr).toContain("executing remote start failed");
    }),
  );

  test(
    "tells that it has lost its source",
    withFixture(config, async ({ pgpool, primary }) => {
      const { client, order } = await begin(pgpool);
      await primary.sql(`SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE application_name = 'pgpool_recovery'`);
      await client.terminate();
      expect((await order).stderr).toContain("ERROR:  process recovery request failed\nDETAIL:");
    }),
  );
});
