/** Logins between the crash of the primary and its detection. */
import { expect } from "bun:test";
import { withTestCluster } from "../harness/failover_fixture.ts";
import {
  type Pgpool,
  type Postgres,
  RawClient,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");
const deadlineMs = 40_000;
const config = {
  failover_method: "promote",
  recovery_user: superuser,
  failover_on_backend_error: false,
  failover_on_backend_shutdown: false,
  health_check_max_retries: 3,
  health_check_retry_delay: 1,
  user_pool_mode_list: "pooled:transaction,warm:transaction",
};

async function write(pgpool: Pgpool, user: string): Promise<string> {
  const client = await RawClient.login(pgpool.tcp, { user, database: "test" }, deadlineMs);
  await client.during(() => client.rows("INSERT INTO t VALUES (1)"));
  return "written";
}

test(
  "with built-in promotion, logins wait for the new primary",
  () =>
    withTestCluster(1, config, async ({ nodes, pgpool }) => {
      const [primary, standby] = nodes as [Postgres, Postgres];
      await primary.sql("CREATE USER pooled; CREATE USER warm; CREATE USER direct");
      await primary.sql("CREATE TABLE t (a int); GRANT ALL ON t TO PUBLIC");
      for (const user of ["warm", superuser]) await write(pgpool, user);
      await primary.stop();
      const users = ["pooled", "warm", "direct", superuser];
      const outcomes = await Promise.all(users.map((user) => write(pgpool, user).catch(String)));
      expect(outcomes).toEqual(users.map(() => "written"));
      expect(await standby.value("SELECT count(*) FROM t")).toBe("6");
    }),
  120_000,
);

test(
  "without automatic failover, logins fail at once",
  () =>
    withTestCluster(1, { ...config, health_check_max_retries: 100 }, async ({ nodes, pgpool }) => {
      pgpool.reload({ auto_promote: false });
      await pgpool.logged(/automatic failover is suspended/, deadlineMs);
      await nodes[0]?.kill();
      const login = RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
      expect(await login.catch(String)).toContain("failed to create a backend 0 connection");
    }),
  120_000,
);
