/** An event trigger on `login` (PostgreSQL 17) runs once for each client, despite pooling. */
import { afterAll, beforeAll, expect } from "bun:test";
import {
  findPostgres,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  startupPacket,
  testNeeding,
} from "../harness/harness.ts";

const triggerTest = await testNeeding("dist/pgpool", "postgres (conda-forge)");

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  const install = await findPostgres("conda-forge");
  if (install === undefined) return;
  primary = await Postgres.create(scope, { install });
  await primary.sql("CREATE ROLE reader; CREATE ROLE app LOGIN IN ROLE reader");
  standby = await primary.createSynchronousStandby();
}, 300_000);
afterAll(() => scope.close());

/** Counts the logins of `app`, and gives each a tenant of its own. */
const trigger = `
  CREATE FUNCTION welcome() RETURNS event_trigger LANGUAGE plpgsql AS $$BEGIN
    IF session_user <> 'app' THEN RETURN; END IF;
    IF EXISTS (TABLE closed) THEN RAISE 'the shop is closed'; END IF;
    IF NOT pg_is_in_recovery() THEN PERFORM nextval('logins'); END IF;
    PERFORM set_config('app.tenant', (SELECT name FROM tenant), false);
    SET work_mem = '11MB';
    SET ROLE reader;
  END$$;
  CREATE EVENT TRIGGER welcome ON login EXECUTE FUNCTION welcome()`;

const tables = `CREATE TABLE closed (); CREATE TABLE tenant AS SELECT 'a' AS name; CREATE SEQUENCE logins;
  GRANT ALL ON closed, tenant, logins TO PUBLIC`;

const state = `SELECT current_user AS role, current_setting('app.tenant', true) AS tenant,
  current_setting('work_mem') AS memory, inet_server_port() AS port`;

async function prepare(own: Scope, pool_mode: string, database: string) {
  await primary.sql(`CREATE DATABASE ${database}`);
  await primary.sql(tables, database);
  const config = { pool_mode, backend_weight0: 0, default_pool_size: 1 };
  const pgpool = await Pgpool.create(own, {
    backends: [primary, standby],
    config,
    passwd: ["ann:TEXTsecret"],
  });
  await pgpool.untilServing();
  const login = { user: "app", database };
  // This client leaves connections behind that are older than the trigger.
  await pgpool.sessionAllNodes(login, (client) => client.rows(state));
  await primary.sql(trigger, database);
  return { pgpool, login };
}

for (const mode of ["session", "transaction"]) {
  triggerTest(`in ${mode} mode each client has the settings that the trigger gave it`, async () => {
    await using own = new Scope();
    const { pgpool, login } = await prepare(own, mode, `settings_${mode}`);
    const tenants = ["a", "b", "c"];
    const clients: RawClient[] = [];
    for (const tenant of tenants) {
      await primary.sql(`UPDATE tenant SET name = '${tenant}'`, login.database);
      clients.push(await pgpool.loginAllNodes({ ...login, parameters: { work_mem: "5MB" } }));
    }
    for (const [index, client] of clients.entries()) {
      const expected = { role: "reader", tenant: tenants[index] ?? "", memory: "11MB" };
      for (const [hint, { port }] of [
        ["", standby],
        ["/*NO LOAD BALANCE*/", primary],
      ] as const)
        expect(await client.rows(hint + state)).toEqual([{ ...expected, port: String(port) }]);
      await client.terminate();
    }
  });

  triggerTest(`in ${mode} mode the trigger sees each login, and may refuse it`, async () => {
    await using own = new Scope();
    const { pgpool, login } = await prepare(own, mode, `refusals_${mode}`);
    const { database } = login;
    const visit = () => RawClient.session(pgpool.tcp, login, (client) => client.rows(state));
    const count = async () =>
      Number(await primary.value("SELECT last_value FROM logins", database));
    await visit();
    const before = await count();
    for (let i = 0; i < 3; i++) await visit();
    expect(await count()).toBe(before + 3);
    await primary.sql("INSERT INTO closed DEFAULT VALUES", database);
    await expect(visit()).rejects.toThrow("the shop is closed");
    await primary.sql("DROP EVENT TRIGGER welcome", database);
    for (let i = 0; i < 2; i++) expect(await visit()).toMatchObject([{ role: "app" }]);
  });
}

triggerTest(
  "the trigger runs once for a login while all shared connections are in use",
  async () => {
    await using own = new Scope();
    const { pgpool, login } = await prepare(own, "transaction", "busy");
    const count = async () => Number(await primary.value("SELECT last_value FROM logins", "busy"));
    const holder = await pgpool.loginAllNodes(login);
    await holder.rows("BEGIN; LOCK tenant IN ACCESS SHARE MODE");
    const before = await count();
    await (await RawClient.login(pgpool.tcp, login)).terminate();
    expect(await count()).toBe(before + 1);
    await holder.terminate();
  },
);

triggerTest("in transaction pooling a superuser can bypass a broken trigger", async () => {
  await using own = new Scope();
  const { pgpool, login } = await prepare(own, "transaction", "broken");
  await primary.sql(
    "CREATE OR REPLACE FUNCTION welcome() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM 1 / 0; END'",
    login.database,
  );
  const admin = { ...login, user: "postgres" };
  await expect(RawClient.login(pgpool.tcp, admin)).rejects.toThrow("division by zero");
  const parameters = { options: "-c event_triggers=off" };
  await RawClient.session(pgpool.tcp, { ...admin, parameters }, (client) =>
    client.rows("DROP EVENT TRIGGER welcome"),
  );
  await RawClient.session(pgpool.tcp, admin, (client) => client.rows("SELECT 1"));
});

triggerTest("neither idle connections nor unauthenticated clients block a login", async () => {
  await using own = new Scope();
  const { pgpool } = await prepare(own, "transaction", "crowded");
  await primary.createRole("ann", "secret");
  await primary.sql("ALTER ROLE ann CONNECTION LIMIT 1");
  await primary.setHba(["host all ann all scram-sha-256", "host all all all trust"]);
  const login = { user: "ann", database: "crowded", password: "secret" };
  const visit = () => RawClient.session(pgpool.tcp, login, (client) => client.rows("SELECT 1"));
  await visit();
  const silent = await RawClient.connect(pgpool.tcp);
  silent.send(startupPacket({ user: login.user, database: login.database }));
  await silent.until("R");
  await visit();
  silent.destroy();
});

triggerTest("logins alternate with transactions at the role's connection limit", async () => {
  await using own = new Scope();
  const { pgpool } = await prepare(own, "transaction", "tight");
  await primary.sql("CREATE ROLE bob LOGIN CONNECTION LIMIT 1");
  const visit = () =>
    RawClient.session(pgpool.tcp, { user: "bob", database: "tight" }, (client) =>
      client.rows("DO 'BEGIN PERFORM pg_sleep(0.05); END'"),
    );
  await Promise.all(Array.from({ length: 6 }, visit));
  await primary.sql("ALTER ROLE bob CONNECTION LIMIT 0");
  await expect(visit()).rejects.toThrow("53300");
});
