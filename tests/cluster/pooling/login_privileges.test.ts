/** A login has the current privileges, and a session keeps its role and database. */
import { describe, expect, test } from "bun:test";
import { eventually, type Postgres, serverPid } from "../harness/harness.ts";
import { maintenanceFixture } from "../harness/maintenance_fixture.ts";

const withFixture = maintenanceFixture();
const whoami = "SELECT current_user AS role";

async function whileLagging(standby: Postgres, body: () => Promise<void>): Promise<void> {
  await standby.sql("SELECT pg_wal_replay_pause()");
  await eventually(
    async () => (await standby.value("SELECT pg_get_wal_replay_pause_state()")) === "paused",
  );
  try {
    await body();
  } finally {
    await standby.sql("SELECT pg_wal_replay_resume()");
  }
}

describe.each(["session", "transaction"])("%s pooling", (pool_mode) => {
  test(
    "a login cannot use a revoked membership or parameter privilege",
    withFixture({ pool_mode }, async ({ primary, user, connect, untilPool }) => {
      const [team, payroll] = [`${user}_team`, `${user}_payroll`];
      const visit = async (parameters = {}) => {
        const [row] = await (await connect({ parameters })).during((client) => client.rows(whoami));
        await untilPool("sv_active", 0);
        return row?.["role"];
      };
      await primary.sql(`CREATE ROLE ${team} ROLE ${user}; CREATE ROLE ${payroll} ROLE ${team}`);
      expect(await visit({ role: payroll })).toBe(payroll);
      await primary.sql(`REVOKE ${payroll} FROM ${team}`);
      await expect(visit({ role: payroll })).rejects.toThrow("42501");

      await primary.sql(`GRANT ${payroll} TO ${user}; ALTER ROLE ${user} SET role = ${payroll}`);
      expect(await visit()).toBe(payroll);
      await primary.sql(`REVOKE ${payroll} FROM ${user}`);
      expect(await visit()).toBe(user);

      await primary.sql(`GRANT SET ON PARAMETER lo_compat_privileges TO ${team}`);
      expect(await visit({ lo_compat_privileges: "on" })).toBe(user);
      await primary.sql(`REVOKE SET ON PARAMETER lo_compat_privileges FROM ${team}`);
      await expect(visit({ lo_compat_privileges: "on" })).rejects.toThrow("42501");
    }),
  );

  test(
    "a login does not read on a standby that still has its revoked default role",
    withFixture({ pool_mode, backend_weight0: 0 }, async ({ primary, standby, user, connect }) => {
      await primary.sql(
        `CREATE ROLE ${user}_payroll ROLE ${user}; ALTER ROLE ${user} SET role = ${user}_payroll`,
      );
      await standby.catchUpWith(primary);
      await whileLagging(standby, async () => {
        await primary.sql(`REVOKE ${user}_payroll FROM ${user}`);
        expect(await (await connect()).rows("SELECT user")).toEqual([{ user }]);
      });
    }),
  );

  test(
    "a login does not read on a standby that still has the dropped database",
    withFixture({ pool_mode, backend_weight0: 0 }, async ({ primary, standby, user, connect }) => {
      await primary.sql(`CREATE DATABASE ${user}`);
      await standby.catchUpWith(primary);
      await whileLagging(standby, async () => {
        await primary.sql(`DROP DATABASE ${user}`);
        await primary.sql(`CREATE DATABASE ${user}`);
        const client = await connect({ database: user });
        expect(await client.rows("SELECT current_setting('port') AS port")).toEqual([
          { port: String(primary.port) },
        ]);
      });
    }),
  );
});

test(
  "refused logins leave connected clients their connection",
  withFixture({}, async ({ primary, user, connect }) => {
    const role = `${user}_payroll`;
    await primary.sql(`CREATE DATABASE ${user}`);
    await primary.sql(`CREATE ROLE ${role} ROLE ${user}`);
    const login = { database: user, parameters: { role } };
    const client = await connect(login);
    const [{ pid } = {}] = await client.rows(`SELECT ${serverPid} AS pid`);
    for (const [change, sqlstate] of [
      [`ALTER DATABASE ${user} CONNECTION LIMIT 0`, "53300"],
      [
        `ALTER DATABASE ${user} CONNECTION LIMIT -1; ALTER ROLE ${user} CONNECTION LIMIT 0`,
        "53300",
      ],
      [`ALTER ROLE ${user} CONNECTION LIMIT -1; REVOKE ${role} FROM ${user}`, "42501"],
    ] as const) {
      await primary.sql(change);
      await expect(connect(login)).rejects.toThrow(sqlstate);
      // A function call could be probed, after which the revoked role would be set again.
      expect(await client.rows("SELECT user")).toEqual([{ user: role }]);
      expect(await primary.value(`SELECT count(*) FROM pg_stat_activity WHERE pid = ${pid}`)).toBe(
        "1",
      );
    }
  }),
);

test(
  "a login replaces a pooled connection if that makes room",
  withFixture({}, async ({ primary, user, connect }) => {
    const early = await connect();
    await primary.sql(`ALTER ROLE ${user} CONNECTION LIMIT 1`);
    for (const client of [await connect(), early])
      expect(await client.rows("SELECT user")).toEqual([{ user }]);
  }),
);

for (const denied of ["neither", "the old", "the new"])
  test(
    `a client does not continue in a recreated database (${denied} one denies pg_control_system)`,
    withFixture({}, async ({ primary, user, connect, operator }) => {
      const create = async (which: string) => {
        await primary.sql(`CREATE DATABASE ${user}`);
        if (which === denied)
          await primary.sql("REVOKE ALL ON FUNCTION pg_control_system FROM PUBLIC", user);
      };
      await create("the old");
      const early = await connect({ database: user });
      await operator.rows("RECONNECT");
      await primary.sql(`DROP DATABASE ${user}`);
      await create("the new");
      const M = `terminating connection because database "${user}" was replaced`;
      expect((await early.query("SELECT 1")).errors).toMatchObject([{ S: "FATAL", C: "28000", M }]);
      expect(await (await connect({ database: user })).rows("SELECT user")).toEqual([{ user }]);
    }),
  );

for (const pool_mode of ["session", "transaction"])
  test(
    `${pool_mode} pooling: a client does not reconnect as a recreated role after a restart`,
    withFixture(
      { pool_mode, failover_on_backend_error: false, health_check_period: 0 },
      async ({ primary, user, connect }) => {
        const client = await connect();
        await primary.sql(`ALTER ROLE ${user} RENAME TO former_${user}`);
        await primary.createRole(user, "old");
        await primary.stop();
        await primary.start();
        expect((await client.query("SELECT 1")).errors).toMatchObject([{ S: "FATAL", C: "28000" }]);
      },
    ),
  );
