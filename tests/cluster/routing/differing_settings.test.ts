/** A standby's own configuration changes no result. The checks run as an unprivileged user. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, runCommand, Scope } from "../harness/harness.ts";
import type { ConfigValue } from "../harness/pgpool.ts";

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope, {
    settings: { timezone: "UTC", "app.region": "eu", "app.tenant": "1", "app.plan": "free" },
  });
  await primary.sql(`CREATE ROLE app LOGIN; CREATE EXTENSION pg_trgm;
    CREATE TABLE sales AS SELECT timestamptz '2027-01-01 20:00Z' AS at;
    CREATE TABLE notes AS SELECT generate_series(1, 2) AS tenant;
    ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON notes USING (tenant = current_setting('app.tenant')::int);
    CREATE VIEW plans AS SELECT current_setting('app.plan') AS plan;
    GRANT SELECT ON sales, notes, plans TO app`);
  standby = await primary.createStandby({
    timezone: "Etc/UTC",
    work_mem: "7MB",
    random_page_cost: 2,
    statement_timeout: "1h",
    "pg_trgm.similarity_threshold": "0.30",
    "provider.instance": "reader",
  });
}, 300_000);
afterAll(() => scope.close());

async function start(own: Scope, config: Record<string, ConfigValue>, pools?: string) {
  const pgpool = await Pgpool.create(own, {
    backends: [primary, standby],
    config: { backend_weight0: 0, sr_check_period: 1, sr_check_user: "app", ...config },
    ...(pools !== undefined && { files: { "pools.ini": pools } }),
  });
  await pgpool.untilServing();
  const client = await pgpool.loginAllNodes({ user: "app", database: "test" });
  own.defer(() => client.destroy());
  return { pgpool, client };
}

async function setOnStandby(own: Scope, name: string, value: string, original: string) {
  const set = async (text: string) => {
    standby.configure({ [name]: text });
    await standby.reload();
    await eventually(
      () => standby.value(`SELECT current_setting('${name}', true)`),
      (current) => current === text,
    );
  };
  await set(value);
  own.defer(() => set(original));
  return () => set(original);
}

async function read(client: RawClient, expression: string, table = "sales") {
  const [row] = await client.rows(
    `SELECT (${expression})::text AS value, current_setting('port') AS port FROM ${table}`,
  );
  return { value: row?.["value"], isOnStandby: row?.["port"] === String(standby.port) };
}

const untilReadsOn = (server: Postgres, client: RawClient, expression: string) =>
  eventually(
    () => read(client, expression),
    ({ isOnStandby }) => isOnStandby === (server === standby),
  );

async function doctor(pgpool: Pgpool): Promise<string> {
  const { stdout } = await runCommand([pgpool.argv[0], "doctor", "-f", pgpool.configPath]);
  return stdout;
}

test.each([
  { pool_mode: "session", read_consistency: "eventual" },
  { pool_mode: "transaction", read_consistency: "strict", load_balance_policy: "adaptive" },
])("a standby gets no reads while its TimeZone differs: %j", async (mode) => {
  await using own = new Scope();
  const { pgpool, client } = await start(own, mode);
  await untilReadsOn(standby, client, "at::date");
  expect(await doctor(pgpool)).not.toContain("Set the same value");

  const restore = await setOnStandby(own, "timezone", "Asia/Tokyo", "Etc/UTC");
  await untilReadsOn(primary, client, "at::date");
  for (let reads = 0; reads < 10; reads++)
    expect(await read(client, "at::date")).toEqual({ value: "2027-01-01", isOnStandby: false });
  await pgpool.logged(/TimeZone is "Asia\/Tokyo" on node 1, but "UTC" on the primary/);
  const explained = JSON.stringify(await client.rows("PGPOOL EXPLAIN ROUTE SELECT * FROM sales"));
  expect(explained).toContain("different_settings");
  expect(explained).toContain("node 1 differs from the primary in TimeZone");
  expect(await doctor(pgpool)).toContain(
    `TimeZone is "Asia/Tokyo" on backend 1 (127.0.0.1:${standby.port}), but "UTC" on the primary`,
  );

  await restore();
  await untilReadsOn(standby, client, "at::date");
});

test("an extension's setting is compared at startup, and target=standby keeps working", async () => {
  await using own = new Scope();
  const restore = await setOnStandby(own, "pg_trgm.similarity_threshold", "0.9", "0.30");
  const { pgpool, client } = await start(
    own,
    { pool_mode: "transaction", sr_check_period: 0, pools_file: "pools.ini" },
    "[databases]\ntest =\nreports = dbname=test target=standby\n",
  );
  const SIMILAR = "'word' % 'words'";
  expect(await read(client, SIMILAR)).toEqual({ value: "true", isOnStandby: false });
  const analyst = await RawClient.login(pgpool.tcp, { user: "app", database: "reports" });
  own.defer(() => analyst.destroy());
  expect(await read(analyst, "1")).toEqual({ value: "1", isOnStandby: true });
  await restore();
  await untilReadsOn(standby, client, SIMILAR);
});

test.each([
  { pool_mode: "session", read_consistency: "eventual" },
  { pool_mode: "transaction", read_consistency: "strict", workers: 2 },
])("a custom setting diverts only the statements that read it: %j", async (mode) => {
  await using own = new Scope();
  await setOnStandby(own, "app.region", "us", "eu");
  await setOnStandby(own, "app.tenant", "2", "1");
  const { pgpool, client } = await start(own, { ...mode, sr_check_period: 3600 });
  const expectPrimaryValues = async () => {
    const region = await read(client, "current_setting('app.region')");
    expect(region).toEqual({ value: "eu", isOnStandby: false });
    expect(await read(client, "tenant", "notes")).toEqual({ value: "1", isOnStandby: false });
  };
  await untilReadsOn(standby, client, "at");
  await expectPrimaryValues();
  await untilReadsOn(standby, client, "current_setting('app.plan')");
  await pgpool.logged(/app.tenant is "2" on node 1, but "1" on the primary/);
  await expectPrimaryValues();
  await untilReadsOn(standby, client, "(SELECT plan FROM plans)");
  expect(await client.rows("SHOW app.region")).toEqual([{ "app.region": "eu" }]);
  expect(await doctor(pgpool)).toContain('app.region is "us" on backend 1');
});
