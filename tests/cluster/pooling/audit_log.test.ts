/** With `auto_prepare`, an audit log keeps its values and shows no statement that never ran. */
import { afterAll, afterEach, expect } from "bun:test";
import {
  defaultChecks,
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  testNeeding,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

const test = await testNeeding("dist/pgpool", "postgresql-15-pgaudit");

const scope = new Scope();
let server: Postgres;
let pgpool: Pgpool;
let client: RawClient;
/** Each test has its own role, pool and table. */
let name = "";
let tests = 0;

async function setUp(settings = "") {
  server ??= await Postgres.create(scope, { settings: { shared_preload_libraries: "pgaudit" } });
  const config = {
    ...defaultChecks,
    pool_mode: "transaction",
    default_pool_size: 1,
    auto_prepare: "on",
    track_statements: "on",
  };
  pgpool ??= await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
  name = `audit${++tests}`;
  await server.sql(`CREATE ROLE ${name} LOGIN; CREATE ROLE ${name}_auditor;
    CREATE TABLE ${name} (id int PRIMARY KEY, amount int);
    INSERT INTO ${name} SELECT generate_series(1, 5000); ANALYZE ${name};
    GRANT ALL ON ${name} TO ${name}; GRANT UPDATE ON ${name} TO ${name}_auditor`);
  if (settings !== "") await server.sql(`ALTER ROLE ${name} SET ${settings.replace("%", name)}`);
  client = await RawClient.login(pgpool.tcp, { user: name, database: "test" });
}
afterEach(() => client?.destroy());
afterAll(() => scope.close());

let amount = 770_000;
const update = () =>
  client.rows(`UPDATE ${name} SET amount = ${++amount} WHERE id = ${amount % 100}`);
const select = () => client.rows(`SELECT amount FROM ${name} WHERE id = ${++amount % 100}`);
async function boundUpdate() {
  client.send(
    parse("", `UPDATE ${name} SET amount = $1 WHERE id = 1`),
    bind("", [++amount]),
    execute(),
    sync,
  );
  await client.until("Z");
}

const loggedUpdates = () => server.log().match(new RegExp(`LOG: .*UPDATE ${name} .*`, "g")) ?? [];

/** Repeats the statement until its statistics show this outcome. */
const until = (outcome: "prepared" | "audited", command: string, run: () => Promise<unknown>) =>
  eventually(
    async () => {
      for (let i = 0; i < 10; i++) await run();
      return await client.rows("SHOW pool_statements");
    },
    (rows) =>
      rows.some(
        (row) =>
          new RegExp(`^${command} .*\\b${name}\\b`).test(`${row["query"]}`) &&
          (outcome === "prepared"
            ? Number(row["prepared_calls"]) > 0
            : row["prepare_reason"] === outcome),
      ),
    { what: `${command} to be ${outcome}` },
  );

for (const [settings, reads] of [
  ["pgaudit.log = 'write'", "prepared"],
  ["pgaudit.log = 'ALL, -read, -function'", "prepared"],
  ["pgaudit.log = 'read, write'", "audited"],
  ["pgaudit.role = '%_auditor'", "audited"],
  ["log_statement = 'mod'", "prepared"],
  ["log_statement = 'all'", "audited"],
] as const)
  test(`with ${settings}, each write is logged once with its values, and reads are ${reads}`, async () => {
    await setUp(settings);
    const before = amount;
    await until("audited", "UPDATE", update);
    const values = loggedUpdates().map((line) => /amount = (\S+)/.exec(line)?.[1]);
    expect(values).toEqual(Array.from({ length: amount - before }, (_, i) => `${before + 1 + i}`));
    await until(reads, "SELECT", select);
  });

test("pgaudit logs no plan check of a write with parameters", async () => {
  await setUp("pgaudit.log = 'write'");
  const before = amount;
  await until("audited", "UPDATE", boundUpdate);
  expect(loggedUpdates()).toHaveLength(amount - before);
});

test("log_statement shows the values of parameters, so their statement is prepared", async () => {
  await setUp("log_statement = 'mod'");
  const before = amount;
  await until("prepared", "UPDATE", boundUpdate);
  expect(loggedUpdates()).toHaveLength(amount - before);
  expect(server.log()).toContain(`parameters: $1 = '${amount}'`);
});

test("a write that is already prepared keeps its values once a reload enables pgaudit", async () => {
  await setUp("pgaudit.log = 'ddl, role'");
  await until("prepared", "UPDATE", update);
  client.destroy();
  await setUp();
  await until("prepared", "UPDATE", update);
  await server.sql("ALTER SYSTEM SET pgaudit.log = 'write'");
  await server.reload();
  await until("audited", "UPDATE", update);
  await update();
  expect(loggedUpdates().at(-1)).toContain(`amount = ${amount}`);
});
