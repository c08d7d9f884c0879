/** The end of a quarantine when health checks are off. */
import { expect } from "bun:test";
import { statuses, untilStatuses } from "../harness/failover_fixture.ts";
import { eventually, MockPostgres, Postgres, Scope, testNeeding } from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");

pgTest(
  "without health_check_user a server stays in quarantine until it has started",
  async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    const standby = await MockPostgres.create(scope, {});
    const cluster = await WatchdogCluster.create(scope, {
      backends: [primary, standby],
      config: {
        health_check_period: 0,
        health_check_user: "",
        sr_check_period: 0,
        failover_on_backend_error: true,
        connection_cache: false,
      },
    });
    await cluster.start([0]); // one of three has no quorum
    const pgpool = cluster.pgpool(0);
    await pgpool.untilServing();
    standby.script = { onConnect: async (session) => session.destroy() };
    await untilStatuses(pgpool, "up quarantine");

    let checks = 0;
    standby.script = {
      // PostgreSQL looks for the name of a user before it tells that it is starting.
      async onLogin(session) {
        if (session.parameters.get("application_name") === "health_check1") checks++;
        if (session.parameters.get("user")) session.error("FATAL", "57P03", "starting up");
        else session.error("FATAL", "28000", "no PostgreSQL user name specified in startup packet");
        session.end();
      },
    };
    const hasEnded = () => pgpool.log().includes("Starting fail back");
    await eventually(() => checks >= 2 || hasEnded(), Boolean);
    expect(hasEnded()).toBe(false);
    expect(await statuses(pgpool)).toBe("up quarantine");

    standby.script = {};
    await untilStatuses(pgpool, "up up");
  },
  120_000,
);
