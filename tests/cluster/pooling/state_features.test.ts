/** Each feature in the table of docs/pooling.md behaves the same, whichever code uses it. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, runCommand, Scope } from "../harness/harness.ts";

type Feature = {
  /** A statement, or a call that can also be part of an expression. */
  readonly sql: string;
  /** An expression that is true in a session with the state. */
  readonly has: string;
  /** The pin reason. Stored code is named in it if the state is `untracked`. */
  readonly pin?: string;
  readonly untracked?: true;
  /** Removes the pin. */
  readonly release?: string;
  /** The state ends with its transaction. */
  readonly isLocal?: true;
};

const setting = (name: string, value: string) => `current_setting('${name}', true) = '${value}'`;
const holdsLock = "EXISTS (SELECT FROM pg_locks WHERE objid = 7 AND pid = pg_backend_pid())";
const hasCursor = "EXISTS (SELECT FROM pg_cursors WHERE name = 'c')";
const hasSlot = "EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pg_backend_pid())";
const remote =
  "format('host=%s port=%s user=postgres', host(inet_server_addr()), inet_server_port())";
const computed = { pin: "set_config() of a computed name", untracked: true } as const;

const features: Record<string, Feature> = {
  set: { sql: "SET work_mem = '7MB'", has: setting("work_mem", "7MB") },
  set_role: { sql: "SET ROLE ann", has: "current_user = 'ann'" },
  builtin_setting: { sql: "set_config('TimeZone', 'CET', false)", has: setting("timezone", "CET") },
  custom_setting: { sql: "set_config('app.tenant', '7', false)", has: setting("app.tenant", "7") },
  empty_setting: { sql: "set_config('app.mode', '', false)", has: setting("app.mode", "") },
  listed_setting: {
    sql: "set_config('listed.' || lower('A'), '7', false)",
    has: setting("listed.a", "7"),
  },
  set_local: { sql: "SET LOCAL work_mem = '7MB'", has: setting("work_mem", "7MB"), isLocal: true },
  local_computed_name: {
    sql: "set_config('app.' || lower('L'), '7', true)",
    has: setting("app.l", "7"),
    isLocal: true,
  },
  transaction_lock: { sql: "pg_advisory_xact_lock(7)", has: holdsLock, isLocal: true },
  plain_cursor: { sql: "DECLARE c CURSOR FOR SELECT 1", has: hasCursor, isLocal: true },
  temporary_table: {
    sql: "CREATE TEMP TABLE scratch ()",
    has: "to_regclass('pg_temp.scratch') IS NOT NULL",
    ...{ pin: "temporary table", release: "DROP TABLE scratch" },
  },
  session_lock: {
    sql: "pg_advisory_lock(7)",
    has: holdsLock,
    ...{ pin: "advisory lock", release: "SELECT pg_advisory_unlock_all()" },
  },
  holdable_cursor: {
    sql: "DECLARE c CURSOR WITH HOLD FOR SELECT 1",
    has: hasCursor,
    ...{ pin: "cursor WITH HOLD", release: "CLOSE c" },
  },
  computed_name: {
    sql: "set_config('app.' || lower('C'), '7', false)",
    has: setting("app.c", "7"),
    ...computed,
  },
  non_ascii_name: {
    sql: "set_config('app.größe', '7', false)",
    has: setting("app.größe", "7"),
    ...{ pin: "name of a setting beyond ASCII", untracked: true },
  },
  library: {
    sql: "LOAD 'auto_explain'",
    has: setting("auto_explain.log_format", "text"),
    ...{ pin: "loaded library", untracked: true },
  },
  seed: { sql: "setseed(0.5)", has: "is_seeded()", pin: "setseed()", untracked: true },
  dblink: {
    sql: `dblink_connect('c', ${remote})`,
    has: "dblink_get_connections() IS NOT NULL",
    ...{ pin: "dblink_connect()", untracked: true, release: "SELECT dblink_disconnect('c')" },
  },
  backup: {
    sql: "pg_backup_start('b', true)",
    has: "stops_backup()",
    ...{ pin: "pg_backup_start()", untracked: true },
  },
  origin: {
    sql: "pg_replication_origin_session_setup('o')",
    has: "pg_replication_origin_session_is_setup()",
    ...{ pin: "pg_replication_origin_session_setup()", untracked: true },
    release: "SELECT pg_replication_origin_session_reset()",
  },
  temporary_slot: {
    sql: "pg_create_physical_replication_slot('s', false, true)",
    has: hasSlot,
    ...{ pin: "pg_create_physical_replication_slot()", untracked: true },
    release: "SELECT pg_drop_replication_slot('s')",
  },
};

const isCall = (sql: string) => /^\w+\(/.test(sql);
const inPlpgsql = (sql: string) => (isCall(sql) ? `PERFORM ${sql}` : `EXECUTE $q$${sql}$q$`);
const plpgsql = (name: string, returns: string, body: string) =>
  `CREATE FUNCTION ${name} RETURNS ${returns} LANGUAGE plpgsql AS $f$BEGIN ${body}; END$f$`;

/** Calls are part of the stored expressions themselves. Statements need a function. */
function schemaOf(name: string, { sql }: Feature): string {
  const expression = `(${isCall(sql) ? sql : `${name}()`})::text IS NOT NULL`;
  return `${plpgsql(`${name}()`, "int", `${inPlpgsql(sql)}; RETURN 1`)};
    ${plpgsql(`${name}_fire()`, "trigger", `PERFORM ${name}(); RETURN NULL`)};
    CREATE TABLE ${name}_trigger (n int);
    CREATE TRIGGER t AFTER INSERT ON ${name}_trigger EXECUTE FUNCTION ${name}_fire();
    CREATE TABLE ${name}_default (b bool DEFAULT (${expression}));
    CREATE VIEW ${name}_view AS SELECT ${expression} AS b;
    CREATE TABLE ${name}_policy AS SELECT 1 AS n;
    CREATE POLICY p ON ${name}_policy USING (${expression});
    ALTER TABLE ${name}_policy ENABLE ROW LEVEL SECURITY;
    CREATE VIEW ${name}_rows AS TABLE ${name}_policy;
    GRANT SELECT ON ${name}_policy TO ann; ALTER VIEW ${name}_rows OWNER TO ann`;
}

/** The statement that uses the feature, and how a pin reason names the code if it has the call. */
const ways: Record<string, (name: string, sql: string) => readonly [string, code?: string]> = {
  "client SQL": (_, sql) => [isCall(sql) ? `SELECT ${sql}` : sql],
  "a DO block": (_, sql) => [`DO $$BEGIN ${inPlpgsql(sql)}; END$$`],
  "a function": (name) => [`SELECT ${name}()`, `function public.${name}`],
  "a trigger": (name) => [`INSERT INTO ${name}_trigger VALUES (1)`, `function public.${name}`],
  "a default": (name) => [
    `INSERT INTO ${name}_default DEFAULT VALUES`,
    `a column default of public.${name}_default`,
  ],
  "a view": (name) => [`TABLE ${name}_view`, `view public.${name}_view`],
  // A superuser is subject to the policy only through another user's view.
  "a policy": (name) => [`TABLE ${name}_rows`, `policy p on public.${name}_policy`],
};

const listen: Feature = { sql: "LISTEN news", has: "" };
const prepare: Feature = { sql: "PREPARE p AS SELECT 7 AS n", has: "" };
const privileged = "SET session_replication_role = replica";

const login = { user: "postgres", database: "test" };
const config = { pool_mode: "transaction", default_pool_size: 2, custom_setting_list: "Listed.a" };
let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope);
  const seeded = await server.value("SELECT random() FROM setseed(0.5)");
  await server.sql(`CREATE ROLE ann LOGIN; CREATE EXTENSION dblink; CREATE TABLE plain (n int);
    SELECT pg_replication_origin_create('o'); ALTER DATABASE test SET app.mode = 'demo';
    ${plpgsql("is_seeded()", "bool", `RETURN random() = ${seeded}::float8`)};
    ${plpgsql("stops_backup()", "bool", "PERFORM pg_backup_stop(false); RETURN true; EXCEPTION WHEN OTHERS THEN RETURN false")};
    ${plpgsql("run(query text)", "void", "EXECUTE query")};
    ${plpgsql("replicate()", "void", privileged)} SECURITY DEFINER`);
  for (const [name, feature] of Object.entries({ ...features, listens: listen, prepares: prepare }))
    await server.sql(schemaOf(name, feature));
  pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

const isTrue = async (client: RawClient, condition: string) =>
  (await client.rows(`SELECT ${condition} AS b`))[0]?.["b"] === "t";

const pinsOf = async (client: RawClient) =>
  (await client.rows("SHOW pool_clients")).flatMap((row) => row["keeps_connection_for"] || []);

const untilPins = (client: RawClient, expected: readonly string[]) =>
  eventually(
    () => pinsOf(client),
    (pins) => pins.join() === expected.join(),
    { what: `the pins [${expected}]`, deadlineMs: 3000 },
  );

/** Runs `body` with a client and another one, and waits until the first one's state is gone. */
const withClients = (body: (client: RawClient, other: RawClient) => Promise<void>, to = pgpool) =>
  RawClient.session(to.tcp, login, async (other) => {
    await RawClient.session(to.tcp, login, (client) => body(client, other));
    await untilPins(other, []);
  });

const expectOnNoConnection = (condition: string) =>
  withClients(async (...clients) => {
    for (const client of clients) await client.rows("BEGIN; SELECT 1");
    for (const client of clients) expect(await isTrue(client, condition)).toBe(false);
    for (const client of clients) await client.rows("COMMIT");
  });

describe.each(Object.entries(ways))("in %s", (_, way) => {
  test.each(Object.entries(features))("%s", async (name, feature) => {
    const { sql, has, pin, untracked, release, isLocal } = feature;
    const [statement, via] = way(name, sql);
    const code = via && (isCall(sql) ? via : `function public.${name}`);
    await withClients(async (client, other) => {
      await client.rows(isLocal ? `BEGIN; ${statement}` : statement);
      if (isLocal) {
        expect(await isTrue(client, has)).toBe(true);
        await client.rows("COMMIT");
      }
      // Waits for the inspection.
      await client.rows("SELECT 1");
      await untilPins(other, pin ? [untracked && code ? `${pin} in ${code}` : pin] : []);
      // Takes the connection that was released last.
      await other.rows("BEGIN");
      expect(await isTrue(other, has)).toBe(false);
      expect(await isTrue(client, has)).toBe(!isLocal);
      await other.rows("COMMIT");
      if (release === undefined) return;
      await client.rows(release);
      await untilPins(other, []);
    });
    await expectOnNoConnection(has);
  });

  test("LISTEN", () =>
    withClients(async (client, other) => {
      await client.rows(way("listens", listen.sql)[0]);
      const listens = "EXISTS (SELECT pg_listening_channels())";
      expect([await isTrue(other, listens), await isTrue(client, listens)]).toEqual([false, true]);
      await client.rows("UNLISTEN *");
    }));

  test("PREPARE", () =>
    withClients(async (client, other) => {
      await client.rows(way("prepares", prepare.sql)[0]);
      await other.rows("BEGIN");
      expect((await other.query("EXECUTE p")).errors).toHaveLength(1);
      expect(await client.rows("EXECUTE p")).toEqual([{ n: "7" }]);
      await other.rows("ROLLBACK");
      await client.rows("DEALLOCATE p");
      await untilPins(other, []);
    }));
});

test("a privileged setting pins until it is reset", () =>
  RawClient.session(pgpool.tcp, { ...login, user: "ann" }, async (client) => {
    await client.rows("SELECT replicate()");
    expect(await isTrue(client, setting("session_replication_role", "replica"))).toBe(true);
    await untilPins(client, ["privileged setting"]);
    await client.rows("RESET ALL");
    await untilPins(client, []);
  }));

test("a SET that a function receives as a string follows the client", () =>
  withClients(async (client, other) => {
    await client.rows("SELECT run('SET passed.tenant = 7')");
    await other.rows("BEGIN");
    expect(await isTrue(other, setting("passed.tenant", "7"))).toBe(false);
    expect(await isTrue(client, setting("passed.tenant", "7"))).toBe(true);
    await other.rows("COMMIT");
  }));

const byFunction = `${computed.pin} in function public.computed_name`;

test.each([
  [["SELECT 1; INSERT INTO computed_name_trigger VALUES (1)"]],
  [["DO $$BEGIN INSERT INTO computed_name_trigger VALUES (1); END$$"]],
  [["EXPLAIN ANALYZE INSERT INTO computed_name_trigger VALUES (1)"]],
  [["PREPARE p AS INSERT INTO computed_name_trigger VALUES (1)", "EXECUTE p"]],
  [["COPY (SELECT computed_name()) TO STDOUT"]],
])("%j reaches the code", (statements) =>
  withClients(async (client, other) => {
    for (const sql of statements) await client.rows(sql);
    await untilPins(other, [byFunction]);
  }),
);

test("a client that reaches no such code is not pinned", async () => {
  await server.sql(`CREATE TABLE audited (n int); CREATE TABLE audited_log (n int);
    ${plpgsql(
      "audit()",
      "trigger",
      `INSERT INTO audited_log SELECT new.*;
      PERFORM dblink_connect('log', ${remote}), dblink_disconnect('log'); RETURN NULL`,
    )};
    CREATE TRIGGER t AFTER INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit();
    ${plpgsql("set_claim(k text, v text)", "void", "PERFORM set_config('request.' || k, v, true)")};
    ${plpgsql("clear()", "void", "RESET ALL; UPDATE pg_settings SET setting = 'on' WHERE name = 'jit'")}`);
  await withClients(async (client, other) => {
    for (const sql of [
      ...["SELECT set_claim('sub', '7')", "INSERT INTO audited VALUES (1)", "SELECT clear()"],
      ...["BEGIN; TABLE plain; DELETE FROM plain; COMMIT", "EXPLAIN TABLE plain"],
      ...["COPY plain TO STDOUT", "TRUNCATE plain CASCADE", "SELECT run('TABLE plain')"],
      ...["PREPARE p AS TABLE plain", "EXECUTE p", "DO $$BEGIN PERFORM FROM plain; END$$"],
      "SELECT pg_create_physical_replication_slot('permanent')",
      "GRANT EXECUTE ON FUNCTION computed_name() TO ann",
      "ALTER TABLE computed_name_policy ADD m int",
      "DROP TABLE computed_name_default",
    ]) {
      await client.rows(sql);
      await client.rows("SELECT 1");
      expect([sql, await pinsOf(other)]).toEqual([sql, []]);
    }
  });
});

test("code that has not been scanned yet pins at its first call", async () => {
  await using own = new Scope();
  const started = await Pgpool.create(own, { backends: [server], config });
  await withClients(async (client, other) => {
    await client.rows("SELECT computed_name()");
    await untilPins(other, [byFunction]);
  }, started);
  await withClients(async (client, other) => {
    const create = plpgsql("put(k text)", "void", "EXECUTE format('SET new.%I = 7', k)");
    for (const sql of ["BEGIN", create, "SELECT put('a')", "COMMIT"]) await client.rows(sql);
    expect(await isTrue(client, setting("new.a", "7"))).toBe(true);
    await untilPins(other, [`${computed.pin} in function public.put`]);
  }, started);
});

test("doctor names the function that pins a client", () =>
  withClients(async (client, other) => {
    await client.rows("SELECT computed_name()");
    await untilPins(other, [byFunction]);
    const { stdout } = await runCommand([pgpool.program.path, "doctor", "-f", pgpool.configPath]);
    expect(stdout).toContain('function public.computed_name pins clients of user "postgres"');
    expect(stdout).toContain("custom_setting_list");
  }));

test("a client with an untracked setting does not read from a standby", async () => {
  await using own = new Scope();
  const standby = await server.createStandby();
  const backends = [{ host: server.host, port: server.port, weight: 0 }, standby];
  const balancing = await Pgpool.create(own, { backends, config });
  await balancing.sessionAllNodes(login, async (client) => {
    const read =
      "SELECT current_setting('app.c', true) AS c, inet_server_port() AS port FROM plain";
    await server.sql("INSERT INTO plain VALUES (1)");
    await eventually(
      () => client.rows(read),
      ([row]) => row?.["port"] === String(standby.port),
    );
    await client.rows("INSERT INTO computed_name_trigger VALUES (1)");
    for (let i = 0; i < 3; i++) expect(await client.rows(read)).toMatchObject([{ c: "7" }]);
  });
}, 60_000);

test("session mode does not reuse a connection on which a function has loaded a library", async () => {
  await using own = new Scope();
  const sessions = await Pgpool.create(own, {
    backends: [server],
    config: { ...config, pool_mode: "session", default_pool_size: 1, max_server_connections: 9 },
  });
  await RawClient.session(sessions.tcp, login, (client) => client.rows("SELECT library()"));
  await RawClient.session(sessions.tcp, login, async (client) => {
    expect(await isTrue(client, features["library"]?.has ?? "")).toBe(false);
  });
});

test("settings beyond the number that pgpool tracks pin the client", async () => {
  const sets = Array.from({ length: 201 }, (_, i) => `SET many.s${i} = 7`);
  await withClients(async (client, other) => {
    await client.rows(plpgsql("set_many()", "void", sets.join("; ")));
    await client.rows("SELECT set_many()");
    await untilPins(other, ["too many custom settings in function public.set_many"]);
    await client.rows("DROP FUNCTION set_many");
  });
});
