/** Transaction pooling when login privileges change or a server rejects a login. */
import { expect, test } from "bun:test";
import { eventually, Pgpool, RawClient, Scope, superuser } from "../harness/harness.ts";
import { maintenanceFixture } from "../harness/maintenance_fixture.ts";

const withFixture = maintenanceFixture();
const port = "SELECT current_setting('port') AS port";

for (const [source, config] of Object.entries({
  pool_passwd: {},
  auth_user: { auth_user: superuser },
})) {
  const setEntry = async (dir: string, user: string) =>
    source === "pool_passwd" && (await Bun.write(`${dir}/pool_passwd`, `${user}:TEXTnewer\n`));

  test(
    `${source}: a new password counts when the pool has clients but no connections`,
    withFixture(config, async ({ primary, pgpool, user, connect, operator }) => {
      const early = await connect();
      await primary.sql(`ALTER ROLE ${user} PASSWORD 'newer'`);
      await setEntry(pgpool.dir, user);
      await operator.rows("RECONNECT");
      const late = await connect({ password: "newer" });
      expect(await early.rows(port)).toEqual(await late.rows(port));
      await expect(connect()).rejects.toThrow();
    }),
  );

  test(
    `${source}: a client outlasts a change of its password as long as pgpool can`,
    withFixture(config, async ({ pgpool, user, connect, operator }) => {
      const client = await connect();
      await client.rows(`ALTER ROLE ${user} PASSWORD 'newer'`);
      await expect(connect()).rejects.toThrow();
      await client.rows(port);
      await setEntry(pgpool.dir, user);
      await operator.rows("RECONNECT");
      const { errors } = await client.query(port);
      expect(errors).toMatchObject(source === "auth_user" ? [{ S: "FATAL", C: "28P01" }] : []);
    }),
  );
}

test(
  "a login tells a setting that was changed while the pool had no connections",
  withFixture({}, async ({ primary, pgpool, user, connect, operator }) => {
    await connect();
    await primary.sql(`ALTER ROLE ${user} SET TimeZone = 'Asia/Tokyo'`);
    await operator.rows("RECONNECT");
    const client = await RawClient.connect(pgpool.tcp);
    const { parameters } = await client.during(() =>
      client.login({ user, database: "test", password: "old" }),
    );
    expect(parameters.get("TimeZone")).toBe("Asia/Tokyo");
  }),
);

for (const pool_mode of ["session", "transaction"])
  test(
    `${pool_mode}: nobody gets a pooled connection to a database that allows none`,
    withFixture({ pool_mode }, async ({ primary, user, connect, untilPool }) => {
      await primary.sql(`CREATE DATABASE ${user}`);
      await primary.sql("REVOKE ALL ON FUNCTION pg_postmaster_start_time FROM PUBLIC", user);
      await (await connect({ database: user })).terminate();
      await untilPool("sv_idle", 1);
      await primary.sql(`ALTER DATABASE ${user} ALLOW_CONNECTIONS false`);
      await expect(connect({ database: user })).rejects.toThrow("55000");
    }),
  );

test(
  "a login waits for a shared connection when the role may have no more",
  withFixture({ default_pool_size: 1 }, async ({ primary, user, connect }) => {
    await primary.sql(`ALTER ROLE ${user} CONNECTION LIMIT 1`);
    const first = await connect();
    await first.rows("BEGIN; SELECT 1");
    const second = connect();
    await eventually(
      () => primary.log(),
      (log) => log.includes(`too many connections for role "${user}"`),
    );
    await first.rows("COMMIT");
    expect(await (await second).rows(port)).toHaveLength(1);
  }),
);

test(
  "so does one of the first logins, when later ones have filled the pool",
  withFixture({}, async ({ primary, user }) => {
    await using own = new Scope();
    // Without pool_hba.conf the client is asked for its password when the server asks.
    const { tcp } = await Pgpool.create(own, {
      backends: [primary],
      config: { pool_mode: "transaction", default_pool_size: 2 },
      passwd: [`${user}:TEXTold`],
    });
    await primary.sql(`ALTER ROLE ${user} CONNECTION LIMIT 2`);
    const login = { user, database: "test", password: "old" };
    const slow = await RawClient.connect(tcp);
    const [isAsked, mayAnswer] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
    const next = slow.next.bind(slow);
    slow.next = async () => {
      const message = await next();
      isAsked.resolve();
      await mayAnswer.promise;
      return message;
    };
    const served = slow.during(() => slow.login(login).then(() => slow.rows(port)));
    await isAsked.promise;
    const others = [await RawClient.login(tcp, login), await RawClient.login(tcp, login)];
    for (const other of others) await other.rows("BEGIN; SELECT 1");
    mayAnswer.resolve();
    await eventually(
      () => primary.log(),
      (log) => log.includes(`too many connections for role "${user}"`),
    );
    for (const other of others) await other.during(() => other.rows("COMMIT"));
    expect(await served).toHaveLength(1);
  }),
);

for (const [title, statements] of Object.entries({
  "a read": [],
  "a transaction": ["BEGIN READ ONLY"],
}))
  for (const [before, after] of [
    ["NOLOGIN", "LOGIN"],
    ["CONNECTION LIMIT 0", "CONNECTION LIMIT -1"],
  ])
    test(
      `${title} goes to the primary when the standby still has ${before}`,
      withFixture({ backend_weight0: 0 }, async ({ primary, standby, user, connect }) => {
        await primary.sql(`ALTER ROLE ${user} ${before}`);
        await standby.catchUpWith(primary);
        await standby.sql("SELECT pg_wal_replay_pause()");
        try {
          await primary.sql(`ALTER ROLE ${user} ${after}`);
          const client = await connect();
          for (const sql of statements) await client.rows(sql);
          expect(await client.rows(port)).toEqual([{ port: String(primary.port) }]);
          expect(standby.log()).toMatch(new RegExp(`FATAL.*"${user}"`));
        } finally {
          await standby.sql("SELECT pg_wal_replay_resume()");
        }
      }),
    );

test(
  "a new client reads on a standby in the database that has the name now",
  withFixture({ backend_weight0: 0 }, async ({ primary, standby, user, connect }) => {
    const read = async () => {
      await primary.sql(`CREATE DATABASE ${user}`);
      await standby.catchUpWith(primary);
      return await (await connect({ database: user })).rows(`${port}, current_database()`);
    };
    const before = await read();
    await primary.sql(
      `SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE datname = '${user}'`,
    );
    await primary.sql(`ALTER DATABASE ${user} RENAME TO former`);
    expect(before).toEqual([{ port: String(standby.port), current_database: user }]);
    expect(await read()).toEqual(before);
  }),
);

for (const opener of ["a new client", "its own statement"])
  test(
    `a client gets no connection that ${opener} has opened as another role of its name`,
    withFixture({}, async ({ primary, user, connect, operator }) => {
      const early = await connect();
      await primary.sql(`ALTER ROLE ${user} RENAME TO former_${user}`);
      await primary.createRole(user, "old");
      if (opener === "a new client") await connect();
      else await operator.rows("RECONNECT");
      expect((await early.query(port)).errors).toMatchObject([{ S: "FATAL", C: "28000" }]);
      expect(await (await connect()).rows("SELECT user")).toEqual([{ user }]);
    }),
  );
