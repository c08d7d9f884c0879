/** A round of the streaming replication check that ends after the cluster has changed. */
import { expect } from "bun:test";
import { healthCheckConfig, pcp, withDiagnostics } from "../harness/failover_fixture.ts";
import {
  eventually,
  frame,
  int32s,
  MockPostgres,
  Pgpool,
  Postgres,
  pcpAdmin,
  Scope,
  testNeeding,
} from "../harness/harness.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");

pgTest(
  "stale results do not make a detached node the primary",
  async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    const slow = Promise.withResolvers<void>();
    let checks = 0;
    const standby = await MockPostgres.create(scope, {
      async onLogin(session) {
        if (session.parameters.get("application_name") !== "pgpool")
          return session.send(frame("R", int32s(0)));
        // The first check is the search at the start.
        if (++checks === 2) await slow.promise;
        session.error("FATAL", "28000", "no checks here");
        session.end();
      },
    });
    const pgpool = await Pgpool.create(scope, {
      backends: [primary, standby],
      config: { ...healthCheckConfig(2), search_primary_node_timeout: 1, connect_timeout: 60_000 },
      pcpUsers: [pcpAdmin],
    });
    await withDiagnostics([pgpool], async () => {
      await eventually(() => checks === 2);
      await pcp(pgpool, "detach_node", "0");
      await pgpool.logged(/=== Failover done/);
      const before = checks;
      slow.resolve();
      await eventually(() => checks > before);
      const nodes = await pgpool.show("pool_nodes");
      expect(nodes[0]).toMatchObject({ status: "down", role: "standby" });
    });
  },
  60_000,
);
