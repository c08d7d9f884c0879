/** A setting from a trigger that another client has just created must not leak. */
import { beforeAll, expect, test } from "bun:test";
import { bind, eventually, execute, parse, RawClient, sync } from "../harness/harness.ts";
import { login, oneConnection } from "../harness/one_connection.ts";

const servers = oneConnection({ default_pool_size: 2, user_pool_mode_list: "migrator:session" });
let tables = 0;

beforeAll(async () => {
  await servers.primary.sql(`CREATE ROLE migrator LOGIN SUPERUSER;
    CREATE FUNCTION switch_role() RETURNS trigger LANGUAGE plpgsql AS
      $$BEGIN SET ROLE postgres; RETURN NEW; END$$;
    CREATE FUNCTION enter() RETURNS trigger LANGUAGE plpgsql AS
      $$BEGIN PERFORM set_config('app.tenant', '7', false); RETURN NEW; END$$;
    CREATE FUNCTION install(name) RETURNS void LANGUAGE plpgsql AS
      $$BEGIN EXECUTE format('CREATE TRIGGER t BEFORE INSERT ON %I FOR EACH ROW EXECUTE FUNCTION enter()', $1); END$$`);
});

const session = <T>(body: (client: RawClient) => Promise<T>) =>
  RawClient.session(servers.pgpool.tcp, login, body);

async function untilUninspected(client: RawClient): Promise<void> {
  const totals = async () => JSON.stringify(await client.rows("SHOW pool_isolation"));
  await eventually(async () => {
    const before = await totals();
    for (const sql of ["SELECT FROM pg_am", "SELECT 1"]) await client.rows(sql);
    return (await totals()) === before;
  });
}

const createTrigger = "CREATE TRIGGER t BEFORE INSERT ON ? FOR EACH ROW EXECUTE FUNCTION enter()";
const tenant = "SELECT coalesce(current_setting('app.tenant', true), '') AS tenant";

type Fixture = {
  migration: RawClient;
  writer: RawClient;
  table: string;
  write(): Promise<unknown>;
};

const withTable = (body: (fixture: Fixture) => Promise<void>) =>
  session((migration) =>
    session(async (writer) => {
      const table = `t${++tables}`;
      await migration.rows(`CREATE TABLE ${table} (n int)`);
      await untilUninspected(writer);
      const write = () => writer.rows(`INSERT INTO ${table} VALUES (1)`);
      await body({ migration, writer, table, write });
    }),
  );

const untilLockWait = () =>
  eventually(
    async () => (await servers.primary.sql("SELECT FROM pg_locks WHERE NOT granted")).length > 0,
  );

/** Uses the writer's last connection, if the migration holds the other one. */
const tenantOfOtherClient = () => session((other) => other.rows(tenant));

test.each([
  ["DO $$BEGIN PERFORM install('?'); END$$", false],
  ["SELECT install('?')", false],
  [createTrigger, true],
])("after %s (the write waits for the lock: %p)", (ddl, waits) =>
  withTable(async ({ migration, writer, table, write }) => {
    await migration.rows("BEGIN");
    await migration.rows(ddl.replace("?", table));
    await untilUninspected(writer);
    const blocked = waits ? write() : undefined;
    if (waits) await untilLockWait();
    await migration.rows("COMMIT");
    await (blocked ?? write());
    expect(await migration.rows(`BEGIN; ${tenant}`)).toEqual([{ tenant: "" }]);
    expect(await tenantOfOtherClient()).toEqual([{ tenant: "" }]);
    await migration.rows("COMMIT");
    expect(await writer.rows(tenant)).toEqual([{ tenant: "7" }]);
  }),
);

test.each([
  ["transaction", "postgres"],
  ["session", "migrator"],
])("a blocked write completes before the response to a COMMIT in %s mode", (_, user) =>
  withTable(({ writer, table, write }) =>
    RawClient.session(servers.pgpool.tcp, { ...login, user }, async (migration) => {
      await migration.rows("BEGIN");
      await migration.rows(createTrigger.replace("?", table));
      await untilUninspected(writer);
      const blocked = write();
      await untilLockWait();
      // The server commits at Execute, but buffers its response until Sync.
      migration.send(parse("", "COMMIT"), bind("", []), execute());
      await blocked;
      expect(await tenantOfOtherClient()).toEqual([{ tenant: "" }]);
      migration.send(sync);
      await migration.until("Z");
      expect(await writer.rows(tenant)).toEqual([{ tenant: "7" }]);
    }),
  ),
);

test.each([
  ["enter", tenant, { tenant: "" }],
  ["switch_role", "SELECT current_setting('role') AS role", { role: "none" }],
])("a migration script commits a trigger that calls %s(), and keeps running", (name, sql, row) =>
  withTable(({ migration, table, write }) =>
    RawClient.session(servers.primary, login, async (direct) => {
      await direct.rows("SELECT pg_advisory_lock(1)");
      const ddl = createTrigger.replace("?", table).replace("enter", name);
      const script = migration.rows(`BEGIN; ${ddl}; COMMIT; SELECT pg_advisory_xact_lock(1)`);
      await untilLockWait();
      await write();
      expect(await session((other) => other.rows(sql))).toEqual([row]);
      await direct.rows("SELECT pg_advisory_unlock(1)");
      await script;
    }),
  ),
);

test("the setting of a trigger created directly on the server is reset after the next DDL", () =>
  withTable(async ({ migration, table, write }) => {
    await migration.rows("BEGIN");
    await servers.primary.sql(createTrigger.replace("?", table));
    await write();
    await migration.rows(`CREATE TABLE after_${table} (n int)`);
    await migration.rows("COMMIT");
    expect(await migration.rows(`BEGIN; ${tenant}`)).toEqual([{ tenant: "" }]);
    expect(await tenantOfOtherClient()).toEqual([{ tenant: "" }]);
    await migration.rows("COMMIT");
  }));

test("a migration that loses its connection causes no further work", () =>
  withTable(({ writer, table }) =>
    RawClient.session(servers.primary, login, async (direct) => {
      await direct.rows(`BEGIN; LOCK ${table}`);
      const lost = await RawClient.login(servers.pgpool.tcp, login);
      try {
        lost.send(parse("", createTrigger.replace("?", table)), bind("", []), execute(), sync);
        await untilLockWait();
        await direct.rows("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted");
        await untilUninspected(writer);
      } finally {
        lost.destroy();
      }
      expect(
        await direct.rows(`SELECT FROM pg_trigger WHERE tgrelid = '${table}'::regclass`),
      ).toEqual([]);
    }),
  ));

test("a running CREATE TABLE AS causes no work for other clients", () =>
  withTable(({ migration, writer, table }) =>
    RawClient.session(servers.primary, login, async (direct) => {
      await direct.rows(`BEGIN; LOCK ${table}`);
      const copy = migration.query(`CREATE TABLE copy_${table} AS TABLE ${table}`);
      await untilLockWait();
      await untilUninspected(writer);
      await direct.rows("COMMIT");
      expect((await copy).errors).toEqual([]);
    }),
  ));
