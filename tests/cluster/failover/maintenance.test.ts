/** Hung servers, rejected drains, and monitoring of clients in transaction pooling. */
import { expect, test } from "bun:test";
import { bind, eventually, execute, gatherResult, parse, sync } from "../harness/harness.ts";
import { maintenanceFixture } from "../harness/maintenance_fixture.ts";

const withFixture = maintenanceFixture();
const port = "SELECT current_setting('port') AS port";

for (const pool_mode of ["session", "transaction"])
  test(
    `${pool_mode}: a login ends when its hanging primary is detached`,
    withFixture(
      {
        pool_mode,
        backend_flag0: "ALLOW_TO_FAILOVER",
        health_check_period: 1,
        health_check_timeout: 2,
        health_check_user: "postgres",
      },
      async ({ primary, connect }) => {
        primary.suspend();
        try {
          await expect(connect()).rejects.toThrow("57P03");
        } finally {
          primary.continue();
        }
      },
    ),
  );

test(
  "reads that need a shared connection pass over a standby while it hangs",
  withFixture(
    { backend_weight0: 0, connect_timeout: 1000 },
    async ({ primary, standby, pgpool, connect }) => {
      const read = async () => await (await connect()).rows(port);
      standby.suspend();
      try {
        for (const _ of [1, 2]) expect(await read()).toEqual([{ port: String(primary.port) }]);
      } finally {
        standby.continue();
      }
      await pgpool.logged(/is used for logins again/);
      expect(await read()).toEqual([{ port: String(standby.port) }]);
    },
  ),
);

test(
  "sessions keep their settings and statements when a drain of the primary is refused",
  withFixture(
    {
      pool_mode: "session",
      backend_weight0: 1,
      load_balance_mode: false,
      backend_flag0: "ALLOW_TO_FAILOVER",
      recovery_timeout: 1,
    },
    async ({ pgpool, user, connect }) => {
      const [busy, idle, waiting] = [await connect(), await connect(), await connect()];
      for (const client of [busy, idle, waiting]) {
        await client.rows("SET work_mem = '7MB'");
        client.send(
          parse("s", `INSERT INTO ${user} VALUES (1) RETURNING current_setting('work_mem')`),
          sync,
        );
        await client.until("Z");
      }
      await busy.rows("BEGIN");
      const refused = pgpool.pcp(["detach-node", "-g", "-n", "0"]);
      await pgpool.logged(/not used by this session any more/);
      waiting.send(bind("s"), execute(), sync);
      await refused;
      await busy.rows("COMMIT");
      for (const client of [busy, idle]) client.send(bind("s"), execute(), sync);
      for (const client of [busy, idle, waiting])
        expect(gatherResult(await client.until("Z"))).toMatchObject({
          errors: [],
          rows: [["7MB"]],
        });
    },
  ),
);

test(
  "pcp status and SHOW CLIENTS tell of a client that waits for a shared connection",
  withFixture({ default_pool_size: 1 }, async ({ pgpool, connect, operator }) => {
    const [holder, waiter] = [await connect(), await connect()];
    await holder.rows("BEGIN; SELECT 1");
    const response = waiter.rows(port);
    const shown = await eventually(
      async () => (await operator.rows("SHOW CLIENTS")).filter(({ wait_us }) => wait_us !== "0"),
      (rows) => rows.length > 0,
    );
    expect(shown).toMatchObject([{ state: "waiting", application_name: "" }]);
    expect((await pgpool.pcp(["status"])).stdout).toMatch(
      / 1 of \d in use.*transaction mode: .*; 2 clients, 1 waiting/s,
    );
    await holder.rows("COMMIT");
    await response;
  }),
);

test(
  "an old snapshot does not send other clients' calls of a replaced function to a standby",
  withFixture({ backend_weight0: 0 }, async ({ primary, standby, user, connect }) => {
    await primary.sql("CREATE FUNCTION f() RETURNS int STABLE RETURN 1");
    await standby.catchUpWith(primary);
    const [early, late] = [await connect(), await connect()];
    await early.rows("BEGIN ISOLATION LEVEL REPEATABLE READ");
    await early.rows(`TABLE ${user}`);
    const write = `INSERT INTO ${user} VALUES (2) RETURNING n`;
    await primary.sql(`CREATE OR REPLACE FUNCTION f() RETURNS int LANGUAGE sql AS '${write}'`);
    await standby.catchUpWith(primary);
    await early.rows("EXPLAIN ANALYZE SELECT f() WHERE false");
    expect(await late.rows("SELECT f()")).toEqual([{ f: "2" }]);
  }),
);

test(
  "a server that is lost while it prepares a statement again has not changed its columns",
  withFixture({}, async ({ primary, user, connect }) => {
    const [client, locker] = [await connect(), await connect()];
    await client.rows(`PREPARE w AS INSERT INTO ${user} VALUES (1) RETURNING n`);
    await client.rows("EXECUTE w");
    await locker.rows(`BEGIN; LOCK ${user}`);
    const executed = client.query("EXECUTE w");
    await eventually(() => primary.value("SELECT max(pid) FROM pg_locks WHERE NOT granted"));
    await primary.stop("immediate");
    await primary.start();
    expect((await executed).errors.filter(({ C }) => C !== "57P01")).toEqual([]);
    expect(await client.rows("EXECUTE w")).toEqual([{ n: "1" }]);
  }),
);

test(
  "a function in the arguments of EXECUTE writes on the primary, and removes cached results",
  withFixture(
    { backend_weight0: 0, pool_mode: "session", memory_cache_enabled: true },
    async ({ primary, standby, user, connect }) => {
      const write = `INSERT INTO ${user} VALUES (1) RETURNING n`;
      await primary.sql(`CREATE FUNCTION writes() RETURNS int LANGUAGE sql AS '${write}'`);
      await standby.catchUpWith(primary);
      const client = await connect();
      await client.rows("PREPARE q (int) AS SELECT $1");
      for (const _ of [1, 2]) await client.rows(`TABLE ${user}`);
      await client.rows("EXECUTE q (writes())");
      await standby.catchUpWith(primary);
      expect(await client.rows(`TABLE ${user}`)).toHaveLength(1);
    },
  ),
);

test(
  "a smart stop refuses a drain that waits, and clients go on",
  withFixture({ backend_flag0: "ALLOW_TO_FAILOVER" }, async ({ pgpool, connect }) => {
    const client = await connect();
    await client.rows("BEGIN; SELECT 1");
    const drain = () => pgpool.pcp(["detach_node", "-g", "-n", "0"]);
    const waiting = drain();
    await eventually(
      () => client.rows("SHOW pool_nodes"),
      ([{ status } = {}]) => status === "down",
    );
    pgpool.signal("SIGTERM");
    expect((await waiting).stderr).toContain("shutting down");
    expect((await drain()).stderr).toContain("shutting down");
    await client.rows("COMMIT");
    expect(await client.rows(port)).toHaveLength(1);
  }),
);

const asyncpgReset = "SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL;";
const npgsqlReset = `SET SESSION AUTHORIZATION DEFAULT; ${asyncpgReset} DISCARD SEQUENCES; DISCARD TEMP`;
const lock = "SELECT pg_advisory_lock_shared(1)";
const temporary = "CREATE TEMP TABLE own (n int)";
const setTenant = (isLocal: boolean) => `SELECT set_config('app.tenant', '1', ${isLocal})`;

test(
  "in session mode a restart of the primary ends only the clients that still hold something there",
  withFixture({ pool_mode: "session", backend_weight0: 1 }, async ({ primary, user, connect }) => {
    const holdNothing = [
      ["BEGIN", setTenant(true), "COMMIT"],
      ["BEGIN", `${temporary} ON COMMIT DROP`, "COMMIT"],
      ["CREATE TEMP TABLE own ON COMMIT DROP AS SELECT 1"],
      [asyncpgReset],
      ["SET work_mem = 100", setTenant(false), "RESET ALL"],
      [lock, "LISTEN a", "DECLARE c CURSOR WITH HOLD FOR SELECT 1", asyncpgReset],
      [`SET ROLE ${user}`, temporary, npgsqlReset],
      [lock, "SELECT pg_advisory_unlock_all()"],
      ["RESET ALL; SET work_mem = 100"],
      [`SET ROLE ${user}`, asyncpgReset],
    ];
    const holdSomething = [
      [setTenant(false), "BEGIN", "RESET ALL", "ROLLBACK"],
      ["LISTEN a", "BEGIN", asyncpgReset, "ROLLBACK"],
      ["LISTEN a", "UNLISTEN *; SET work_mem = wrong"],
      ["LISTEN a", "LISTEN b", "UNLISTEN b"],
      [`SELECT set_config('role', '${user}', false)`, asyncpgReset],
      [temporary, asyncpgReset],
      [`PREPARE p AS ${lock}`, asyncpgReset, "EXECUTE p"],
      [`${temporary} ON COMMIT DELETE ROWS`],
      [lock, "SELECT pg_advisory_unlock_all() WHERE false"],
      [`${setTenant(true)}, pg_advisory_lock_shared(1)`],
      [`${lock}, 1 / (0 * random())::int`],
      ["CREATE TABLE pg_temp.own (n int)"],
      ["CREATE VIEW pg_temp.own AS SELECT 1"],
      ["SELECT 1 AS n INTO pg_temp.own"],
      ["SET search_path = pg_temp, public", "CREATE TABLE own (n int)"],
    ];
    const clients = await Promise.all(
      [...holdNothing, ...holdSomething].map(async (texts) => {
        const client = await connect();
        for (const text of texts) await client.query(text);
        return { texts, client };
      }),
    );
    await primary.stop();
    await primary.start();
    const resume: string[][] = [];
    for (const { texts, client } of clients) {
      const rows = await client.rows(`INSERT INTO ${user} VALUES (1)`).catch(() => undefined);
      if (rows !== undefined) resume.push(texts);
    }
    expect(resume).toEqual(holdNothing);
  }),
);
