/** A setting from a trigger that another client has just created must not leak. */
import { beforeAll, expect, test } from "bun:test";
import { eventually, RawClient } from "../harness/harness.ts";
import { login, oneConnection } from "../harness/one_connection.ts";

const servers = oneConnection({ default_pool_size: 2 });
let tables = 0;

beforeAll(async () => {
  await servers.primary.sql(`CREATE FUNCTION enter() RETURNS trigger LANGUAGE plpgsql AS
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

test.each([
  ["DO $$BEGIN PERFORM install('?'); END$$", false],
  ["SELECT install('?')", false],
  ["CREATE TRIGGER t BEFORE INSERT ON ? FOR EACH ROW EXECUTE FUNCTION enter()", true],
])("after %s (the write waits for the lock: %p)", (ddl, waits) =>
  session((migration) =>
    session(async (writer) => {
      const table = `t${++tables}`;
      await migration.rows(`CREATE TABLE ${table} (n int)`);
      await untilUninspected(writer);
      await migration.rows("BEGIN");
      await migration.rows(ddl.replace("?", table));
      await untilUninspected(writer);
      const write = () => writer.rows(`INSERT INTO ${table} VALUES (1)`);
      const blocked = waits ? write() : undefined;
      if (waits)
        await eventually(
          async () => (await migration.rows("SELECT FROM pg_locks WHERE NOT granted")).length > 0,
        );
      await migration.rows("COMMIT");
      await (blocked ?? write());
      const tenant = "SELECT coalesce(current_setting('app.tenant', true), '') AS tenant";
      await session(async (other) => {
        // Both connections are checked, since each client holds one.
        for (const client of [migration, other])
          expect(await client.rows(`BEGIN; ${tenant}`)).toEqual([{ tenant: "" }]);
        for (const client of [migration, other]) await client.rows("COMMIT");
      });
      expect(await writer.rows(tenant)).toEqual([{ tenant: "7" }]);
    }),
  ),
);
