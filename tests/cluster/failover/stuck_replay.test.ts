/** A failover passes over a standby whose startup process hangs, and `doctor` reports it. */
import { expect } from "bun:test";
import { type Config, primaryOf, withTestCluster } from "../harness/failover_fixture.ts";
import {
  eventually,
  type Postgres,
  runCommand,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");

const builtin = { failover_method: "promote", recovery_user: superuser };
const promote = (server: Postgres) =>
  `[ %d != %P ] || ${server.program("psql")} -h %H -p %r -U ${superuser} -c "SELECT pg_promote()" test`;

const variants: readonly [string, (server: Postgres) => Config, boolean][] = [
  ["built-in promotion, with a backlog", () => builtin, true],
  [
    "failover_command, without a backlog",
    (server) => ({ failover_command: promote(server) }),
    false,
  ],
];

for (const [name, configOf, hasBacklog] of variants)
  test(
    name,
    () =>
      withTestCluster(2, {}, async ({ nodes, pgpool }) => {
        const [first, second, third] = nodes as [Postgres, Postgres, Postgres];
        pgpool.reload(configOf(first));
        await pgpool.logged(/reload config files/);
        await first.sql("CREATE TABLE acked AS SELECT 1 AS id");
        await second.catchUpWith(first);
        const sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'";
        const startup = Number(await second.value(sql));
        process.kill(startup, "SIGSTOP");
        try {
          if (hasBacklog) {
            await first.sql("INSERT INTO acked VALUES (2)");
            const doctor = await runCommand([
              pgpool.program.path,
              "doctor",
              "-f",
              pgpool.configPath,
            ]);
            expect(doctor.stdout).toMatch(/WAL replay is stuck on node 1, with \d+/);
            expect(doctor.stdout).not.toContain("stuck on node 2");
          }
          // A clean shutdown gives both standbys the same WAL, but also a backlog.
          if (hasBacklog) await first.stop();
          else {
            await third.catchUpWith(first);
            await first.kill();
          }
          await eventually(
            () => primaryOf(pgpool),
            (primary) => primary === 2,
            { deadlineMs: 40_000 },
          );
          expect(await third.value("SELECT count(*) FROM acked")).toBe(hasBacklog ? "2" : "1");
        } finally {
          process.kill(startup, "SIGCONT");
        }
      }),
    120_000,
  );
