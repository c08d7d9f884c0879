/** SHOW, metrics, the API and doctor report a trigger that requires inspection. */
import { expect, test } from "bun:test";
import { join } from "node:path";
import { overviewSchema } from "../../../pcp/http/schema.ts";
import {
  eventually,
  freePort,
  ourBinary,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  runCommand,
  Scope,
} from "../harness/harness.ts";

const SCHEMA = `
  CREATE TABLE notes (id int);
  CREATE FUNCTION run_argument() RETURNS trigger LANGUAGE plpgsql
    AS $$BEGIN EXECUTE TG_ARGV[0]; RETURN NEW; END$$;
  CREATE TRIGGER copy AFTER INSERT ON notes FOR EACH ROW EXECUTE FUNCTION run_argument('SELECT 1');
  GRANT ALL ON notes TO app`;
/** Enough for advice, even if `recent` decays meanwhile. */
const INSERTS_PER_CLIENT = 160;

test("isolation work is reported with its cause, over all workers", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope);
  for (const user of ["app", "bob"]) await primary.createRole(user, "secret");
  await primary.sql(SCHEMA);
  const port = await freePort();
  const pgpool = await Pgpool.create(scope, {
    program: ourBinary(),
    backends: [primary],
    pcpUsers: [pcpAdmin],
    hba: ["local all all trust", "host all all 127.0.0.1/32 trust"],
    config: { pool_mode: "transaction", workers: 2, http_port: port, stats_users: "app" },
  });
  await pgpool.untilServing();
  const login = async (user: string, database = "test") => {
    const client = await RawClient.login(pgpool.tcp, { user, database });
    scope.defer(() => client.terminate());
    return client;
  };
  const get = (path: string) =>
    fetch(`http://127.0.0.1:${port}${path}`, {
      headers: { authorization: `Basic ${btoa("admin:secret")}` },
    });

  const app = await login("app");
  const clients = [app, await login("app"), await login("app"), await login("app")];
  const insert = (count: number) =>
    Promise.all(
      clients.map(async (client) => {
        for (let n = 0; n < count; n++) await client.rows(`INSERT INTO notes VALUES (${n})`);
        await client.rows("SELECT 1"); // waits for the last inspection
      }),
    );
  const inspections = async () => {
    const rows = await app.rows("SHOW pool_isolation_causes");
    const row = rows.find(
      ({ work, reason }) => work === "inspection" && reason === "dynamic_statement",
    );
    return Number(row?.["count"] ?? 0);
  };

  // Until its scan ends, a worker reports `code_not_scanned` instead.
  await eventually(
    async () => {
      const before = await inspections();
      await insert(1);
      return (await inspections()) - before;
    },
    (added) => added === clients.length,
    { what: "the scans of all workers" },
  );
  const before = await inspections();
  await insert(INSERTS_PER_CLIENT);

  // A worker that responds late is missing from that report.
  const [cause] = await eventually(
    () => app.rows("SHOW pool_isolation_causes"),
    ([row]) => Number(row?.["count"]) >= before + clients.length * INSERTS_PER_CLIENT,
    { what: "the inspections of all workers" },
  );
  expect(cause).toMatchObject({
    ...{ database: "test", username: "app", work: "inspection", reason: "dynamic_statement" },
    function: "public.run_argument",
    via: expect.stringContaining("trigger copy"),
  });
  const [totals] = await (await login("app", "pgbouncer")).rows("SHOW pool_isolation");
  expect(Number(totals?.["inspections"])).toBeGreaterThan(0);

  const seenByOthers = await (await login("bob")).rows("SHOW pool_isolation_causes");
  expect(seenByOthers[0]).toMatchObject({ username: "app", reason: "dynamic_statement" });
  expect(JSON.stringify(seenByOthers)).not.toMatch(/run_argument|notes/);

  expect(await (await get("/metrics")).text()).toMatch(
    /^pgpool_isolation_work_total\{database="test",user="app",work="inspection",reason="dynamic_statement"\} [1-9]/m,
  );
  const { isolation } = overviewSchema.parse(await (await get("/api/overview")).json());
  expect(isolation.causes[0]).toMatchObject({ function: "public.run_argument", query: null });

  const file = join(pgpool.dir, "pgpool.conf");
  const doctor = [
    ourBinary()?.path ?? "",
    "doctor",
    "-f",
    file,
    "-U",
    "app",
    "-d",
    "test",
  ] as const;
  const { stdout } = await runCommand(doctor, { env: { PGPASSWORD: "secret" } });
  expect(stdout).toMatch(/needs \d+ inspections.* per 100 transactions \(dynamic_statement\)/);
  expect(stdout).toMatch(/Function public.run_argument, run by trigger copy.*\n.*%I/);
});
