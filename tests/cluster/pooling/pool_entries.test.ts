/** The options of a pools_file entry that decide where and as whom a client's statements run. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  eventually,
  type Login,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  pcpAdmin,
  RawClient,
  Scope,
  serverPid,
} from "../harness/harness.ts";

const pools = `[databases]
test = dbname=test
front = dbname=test
scratch_alias = dbname=scratch
forced = dbname=test user=owner password=ownerpw pool_size=1
forced_bob = dbname=test user=bob
forced_trusted = dbname=test user=postgres
no_password = dbname=test user=owner
looked_up = dbname=test user=owner password=ownerpw auth_user=postgres auth_dbname=front
strict = dbname=test pool_mode=statement
tokyo = dbname=test timezone=Asia/Tokyo datestyle=German
one = dbname=test connect_query='SET search_path = one; SET app.tenant = 1; SET ROLE owner'
two = dbname=test connect_query='SELECT public.enter_two()'
broken = dbname=test connect_query='BEGIN; SELECT 1/0'
rw = dbname=test target=primary
ro = dbname=test target=standby
[users]
owner = pool_mode=transaction`;
const hba = ["host all postgres all trust", "host all all all scram-sha-256"];

let scope: Scope;
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const user of ["owner", "bob", "carol"]) await primary.createRole(user, `${user}pw`);
  await primary.sql(
    `CREATE TABLE opened (pid int); CREATE TABLE w (n int);
    CREATE SCHEMA one AUTHORIZATION owner CREATE TABLE t (n int); INSERT INTO one.t VALUES (1);
    CREATE SCHEMA two CREATE TABLE t (n int); INSERT INTO two.t VALUES (2);
    CREATE FUNCTION enter_two() RETURNS void LANGUAGE plpgsql AS $$BEGIN
      INSERT INTO opened VALUES (pg_backend_pid()); SET search_path = two; SET app.tenant = 2; END$$`,
  );
  standby = await primary.createSynchronousStandby();
  for (const server of [primary, standby]) await server.setHba(hba);
}, 300_000);
afterAll(() => scope.close());

async function start(own: Scope, options: Partial<PgpoolOptions>): Promise<Pgpool> {
  const pgpool = await Pgpool.create(own, {
    backends: [primary, standby].map(({ host, port }, weight) => ({ host, port, weight })),
    passwd: ["alice:TEXTalicepw", "bob:TEXTbobpw"],
    pcpUsers: [pcpAdmin],
    files: { "pools.ini": pools },
    ...options,
    config: { pools_file: "pools.ini", login_delay_max: 0, ...options.config },
  });
  await pgpool.untilServing();
  return pgpool;
}

const to = (database: string, user = "postgres", password = `${user}pw`): Login => ({
  database,
  user,
  password,
});

/** The first row, or the SQLSTATE of the error. */
async function rowOf(client: RawClient, sql: string): Promise<string | undefined> {
  const { rows, errors } = await client.query(sql);
  return errors[0]?.C ?? rows[0]?.join(" ");
}

/** Like `rowOf` in a new session, or the error of its login. */
const run = (pgpool: Pgpool, login: Login, sql = "SELECT session_user") =>
  RawClient.session(pgpool.tcp, login, (client) => rowOf(client, sql)).catch(
    (error: Error) => error.message,
  );

const PORT = "SELECT inet_server_port()";

describe.each(["session", "transaction"])("pool_mode = %s", (pool_mode) => {
  let own: Scope;
  let pgpool: Pgpool;
  beforeAll(async () => {
    own = new Scope();
    const config = { pool_mode, memory_cache_enabled: true, admin_users: "postgres" };
    pgpool = await start(own, { hba: ["host tokyo bob all reject", ...hba], config });
  }, 120_000);
  afterAll(() => own.close());

  test("pool_hba.conf and console commands use the alias", async () => {
    expect(await run(pgpool, to("front", "bob"), "SELECT current_database()")).toBe("test");
    expect(await run(pgpool, to("tokyo", "bob"))).toContain("28000");
    await pgpool.sql("DISABLE front", "pgbouncer");
    expect(await run(pgpool, to("front"))).toContain("does not allow connections");
    expect(await run(pgpool, to("test"))).toBe("postgres");
    await pgpool.sql("ENABLE front", "pgbouncer");
  });

  test("a write through one alias invalidates the cached results of another", async () => {
    const count = async () => Number(await run(pgpool, to("rw"), "SELECT count(*) FROM w"));
    const before = await count();
    await pgpool.sql("INSERT INTO w VALUES (1)", "front");
    expect(await count()).toBe(before + 1);
  });

  test("DROP DATABASE closes the idle connections of an alias", async () => {
    await primary.sql("CREATE DATABASE scratch");
    await pgpool.sql("CREATE TABLE t ()", "scratch_alias");
    expect(await run(pgpool, to("test"), "DROP DATABASE scratch")).toBeUndefined();
  });

  test("an unlisted database is refused after authentication", async () => {
    expect(await run(pgpool, to("postgres", "bob"))).toContain("3D000: no such database: postgres");
    expect(await run(pgpool, to("postgres", "bob", "wrong"))).toContain("28P01");
  });

  test("clients of a forced user authenticate as themselves and share a pool", async () => {
    const sql = `/*NO LOAD BALANCE*/ SELECT session_user, ${serverPid}`;
    await RawClient.session(pgpool.tcp, to("forced", "alice"), async (alice) => {
      const row = await rowOf(alice, sql);
      expect(row).toStartWith("owner ");
      expect(await run(pgpool, to("forced", "bob"), sql)).toBe(row);
      const rows = await pgpool.sql("SHOW POOLS", "pgbouncer");
      expect(rows.filter(({ database }) => database === "forced")).toMatchObject([
        { user: "owner", pool_mode: "transaction" },
      ]);
    });
    for (const user of ["alice", "owner"])
      expect(await run(pgpool, to("forced", user, "ownerpw"))).toContain("28P01");
  });

  test("a forced user's password defaults to pool_passwd", async () => {
    expect(await run(pgpool, to("forced_bob", "alice"))).toBe("bob");
    expect(await run(pgpool, to("no_password", "alice"))).toContain("no server password");
  });

  test("auth_user and pool_mode apply to their entry only", async () => {
    expect(await run(pgpool, to("looked_up", "carol"))).toBe("owner");
    expect(await run(pgpool, to("forced", "carol"))).toContain("28P01");
    expect(await run(pgpool, to("strict"), "BEGIN")).toBe("0A000");
  });

  test.each([
    [{}, "Asia/Tokyo"],
    [{ TimeZone: "UTC" }, "UTC"],
    [{ options: "-c timezone=UTC" }, "UTC"],
  ])("startup settings are defaults: %j", async (parameters, zone) => {
    const sql = "SELECT current_setting('timezone'), current_setting('datestyle')";
    expect(await run(pgpool, { ...to("tokyo"), parameters }, sql)).toBe(`${zone} German, DMY`);
  });

  test("the settings of connect_query survive resets and stay in their pool", async () => {
    const sql = "SELECT n, current_setting('app.tenant'), current_user FROM t";
    for (const reset of ["SELECT 1", "DO 'BEGIN END'", "RESET ALL", "DISCARD ALL"]) {
      for (const [database, n, user] of [
        ["one", "1", "owner"],
        ["two", "2", "postgres"],
      ] as const) {
        await RawClient.session(pgpool.tcp, to(database), async (client) => {
          await client.rows(reset);
          for (const hint of ["", "/*NO LOAD BALANCE*/"]) {
            expect(await rowOf(client, hint + sql)).toBe(`${n} ${n} ${user}`);
            expect(await rowOf(client, `${hint}SELECT n FROM t`)).toBe(n);
          }
          await client.rows("SET search_path = public");
        });
      }
    }
    const runs = "SELECT count(*) FROM public.opened WHERE pid = pg_backend_pid()";
    expect(await run(pgpool, to("two"), `/*NO LOAD BALANCE*/ ${runs}`)).toBe("1");
  });

  test("an error in connect_query is only logged", async () => {
    expect(await run(pgpool, to("broken"))).toBe("postgres");
    await pgpool.logged(/connect_query of database "broken" failed/);
  });

  test("target=primary reads from the primary", async () => {
    await eventually(async () => (await run(pgpool, to("front"), PORT)) === String(standby.port));
    await RawClient.session(pgpool.tcp, to("rw"), async (client) => {
      expect(await rowOf(client, PORT)).toBe(String(primary.port));
      await client.rows("PGPOOL SET log_statement TO on");
      expect(await rowOf(client, PORT)).toBe(String(primary.port));
    });
  });

  test("target=standby runs every statement on a standby", async () => {
    await RawClient.session(pgpool.tcp, to("ro"), async (client) => {
      await client.rows("SET default_transaction_read_only = off");
      expect(await rowOf(client, "INSERT INTO w VALUES (1)")).toBe("25006");
      await client.rows("BEGIN");
      expect(await rowOf(client, `/*NO LOAD BALANCE*/ ${PORT}; SELECT 1`)).toBe(
        String(standby.port),
      );
      expect((await client.extended("DELETE FROM w")).errors[0]?.C).toBe("25006");
    });
  });
});

test("without pool_hba.conf, a forced user does not admit an unverified client", async () => {
  await using own = new Scope();
  const config = { allow_clear_text_frontend_auth: true };
  const pgpool = await start(own, { backends: [primary], config });
  for (const database of ["forced", "forced_trusted"]) {
    expect(await run(pgpool, to(database, "carol"))).toContain("28P01");
    expect(await run(pgpool, to(database, "alice"), "SELECT 1")).toBe("1");
    // Each of these concurrent logins must be authenticated, although a connection is pooled.
    const attempts = Array.from({ length: 6 }, (_, i) => (i % 2 ? "wrong" : "alicepw"));
    const rows = attempts.map((each) => run(pgpool, to(database, "alice", each), "SELECT 1"));
    for (const [i, row] of (await Promise.all(rows)).entries())
      expect(row).toMatch(i % 2 ? /28P01/ : /^1$/);
  }
  expect(await run(pgpool, to("postgres"))).toContain("no such database");
});

test("auth_query finds console users although postgres is not listed", async () => {
  await using own = new Scope();
  const config = { auth_user: "postgres", stats_users: "carol" };
  const pgpool = await start(own, { hba, config });
  expect(await run(pgpool, to("pgbouncer", "carol"), "SHOW VERSION")).toContain("pgpool");
});

test("native replication runs connect_query for each session", async () => {
  await using own = new Scope();
  const config = { backend_clustering_mode: "native_replication" };
  const files = { "pools.ini": pools.replace(/pool_mode=\w+/g, "pool_mode=session") };
  const pgpool = await start(own, { backends: [primary], config, files });
  for (let i = 0; i < 2; i++) {
    expect(await run(pgpool, to("one"), "SELECT n FROM t")).toBe("1");
    expect(await run(pgpool, to("forced_bob", "alice"))).toBe("bob");
    expect(await run(pgpool, to("forced_bob", "alice", "bobpw"))).toContain("28P01");
  }
});

test("a reload replaces the connections of a changed entry and closes those of a removed one", async () => {
  await using own = new Scope();
  await primary.createRole("rotated", "first");
  const listed = "[databases]\ntest = dbname=test\n";
  const withEntry = (password: string, tenant: number) =>
    `${listed}app = dbname=test user=rotated password=${password} connect_query='SET app.tenant = ${tenant}'`;
  const files = { "pools.ini": withEntry("first", 1) };
  const pgpool = await start(own, { backends: [primary], hba, files });
  const reload = (text: string) => {
    files["pools.ini"] = text;
    pgpool.reload();
  };
  const untilTenant = (tenant: string) =>
    eventually(async () => (await run(pgpool, to("app"), "SHOW app.tenant")) === tenant);
  const connections = "FROM pg_stat_activity WHERE usename = 'rotated'";
  const untilClosed = (filter: string) =>
    eventually(
      async () => (await primary.sql(`SELECT pid ${connections} AND ${filter}`)).length === 0,
    );
  await untilTenant("1");

  await primary.sql(
    `ALTER ROLE rotated PASSWORD 'second'; SELECT pg_terminate_backend(pid) ${connections}`,
  );
  await untilClosed("true");
  reload(withEntry("second", 1));
  await untilTenant("1");

  const pid = await run(pgpool, to("app"), `SELECT ${serverPid}`);
  reload(withEntry("second", 2));
  await untilTenant("2");
  await untilClosed(`pid = ${pid}`);

  reload(listed);
  await untilClosed("true");
  expect(await run(pgpool, to("app"))).toContain("no such database");
});

test("a client does not take the settings of an old connect_query to another database", async () => {
  await using own = new Scope();
  const entry = (name: string) =>
    `[databases]\ntest = dbname=${name} connect_query='SET app.tenant = ${name}'`;
  const files = { "pools.ini": entry("test") };
  const config = { pool_mode: "transaction" };
  const pgpool = await start(own, { backends: [primary], config, files });
  await RawClient.session(pgpool.tcp, to("test"), async (client) => {
    files["pools.ini"] = entry("postgres");
    pgpool.reload();
    await eventually(async () => (await run(pgpool, to("test"), "SHOW app.tenant")) === "postgres");
    expect(await rowOf(client, "SHOW app.tenant")).toBe("57P01");
  });
});

// Promotes the standby, so it must come last.
test("target=standby never falls back to a primary", async () => {
  await using own = new Scope();
  const config = { pool_mode: "transaction", workers: 2, backend_flag1: "ALLOW_TO_FAILOVER" };
  const files = { "pools.ini": "[databases]\ntest = dbname=test\nro = dbname=test target=standby" };
  const pgpool = await start(own, { config, files });
  await RawClient.session(pgpool.tcp, to("ro"), async (client) => {
    await client.rows("BEGIN; SELECT 1");
    await standby.stop("immediate");
    await standby.start();
    await eventually(async () => (await client.query("ROLLBACK")).status === undefined);
  });
  await pgpool.pcp(["attach-node", "-n", "1"]);
  const detach = () => pgpool.pcp(["detach-node", "-n", "1"]);
  const promote = async (client: RawClient) => {
    await standby.promote();
    // The client's worker may learn of the promotion later than the one that refuses a login.
    await eventually(() => client.ended);
  };
  for (const lose of [detach, promote]) {
    const client = await eventually(() => RawClient.login(pgpool.tcp, to("ro")));
    expect(await rowOf(client, PORT)).toBe(String(standby.port));
    await lose(client);
    await eventually(async () => (await run(pgpool, to("ro")))?.includes("no standby") === true);
    await eventually(async () => {
      const { errors, status } = await client.query("INSERT INTO w VALUES (-1)");
      return status === undefined && errors.at(-1)?.C === "57P01";
    });
    client.destroy();
    await pgpool.pcp(["attach-node", "-n", "1"]);
  }
  for (const server of [primary, standby])
    expect(await server.value("SELECT count(*) FROM w WHERE n < 0")).toBe("0");
});
