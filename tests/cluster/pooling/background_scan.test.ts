/** The scan of stored code: what it finds, and what clients see while it runs. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { isolationFactsOf } from "../../../proxy/catalog/isolation_facts.ts";
import { scanThrough, untilUninspected } from "../harness/code_scan.ts";
import { defaultChecks, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";

let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;
let a: RawClient;
let b: RawClient;
let direct: RawClient;

const plpgsql = (signature: string, type: string, body: string, options = "") =>
  `CREATE FUNCTION ${signature} RETURNS ${type} LANGUAGE plpgsql ${options} AS $$BEGIN ${body}; RETURN NULL; END$$`;
const read = (client: RawClient) => async () => {
  for (const sql of ["TABLE plain", "INSERT INTO plain VALUES (1)", "SELECT"])
    await client.rows(sql);
};

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope, { settings: { log_statement: "all" } });
  await server.sql("CREATE DATABASE scratch");
  await server.sql("CREATE TABLE plain (n int); CREATE MATERIALIZED VIEW total AS SELECT 1");
  const config = { ...defaultChecks, pool_mode: "transaction", default_pool_size: 1 };
  pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
  const login = { user: "postgres", database: "test" };
  [a, b] = [await RawClient.login(pgpool.tcp, login), await RawClient.login(pgpool.tcp, login)];
  direct = await RawClient.login(server, { ...login, database: "scratch" });
}, 300_000);
afterAll(async () => {
  await Promise.all([a, b, direct].map((client) => client.terminate()));
  await scope.close();
});

async function scanOf(...definitions: string[]) {
  await direct.rows(`DROP SCHEMA public CASCADE; CREATE SCHEMA public; ${definitions.join(";")}`);
  return isolationFactsOf(await scanThrough(direct));
}

test("the cost of dynamic SQL depends on which parts can vary", async () => {
  const { effects } = await scanOf(
    plpgsql("run()", "trigger", "EXECUTE TG_ARGV[0]"),
    "CREATE TABLE notes (); CREATE TRIGGER copy AFTER INSERT ON notes EXECUTE FUNCTION run()",
    plpgsql("peek(t text)", "int", "EXECUTE format('SELECT 1 FROM %I', t)"),
    plpgsql("put(t text)", "int", "EXECUTE format('INSERT INTO %I DEFAULT VALUES', t)"),
    plpgsql("search(c text)", "int", "EXECUTE 'SELECT 1 WHERE ' || c"),
    "CREATE FUNCTION add_note() RETURNS void BEGIN ATOMIC INSERT INTO notes DEFAULT VALUES; END",
    plpgsql("scratch()", "int", "CREATE TABLE u ()", "SET search_path = pg_temp"),
  );
  const cause = {
    reason: "dynamic_statement",
    function: "public.run",
    via: "trigger copy on public.notes",
  };
  expect(effects.writes.of("notes")).toEqual({ kind: "inspection", cause } as never);
  expect(effects.calls.of("add_note")).toEqual({ kind: "inspection", cause } as never);
  expect(effects.calls.of("put")).toEqual({ kind: "probe", cause } as never);
  expect(effects.calls.of("peek")).toBeUndefined();
  expect(effects.calls.of("scratch")?.cause.reason).toBe("session_object");
  expect(effects.calls.of("search")).toEqual({
    kind: "probe",
    cause: { reason: "dynamic_fragment", function: "public.search" },
  });
});

const tenant = "current_setting('app.tenant')";
const folded = (body: string) => plpgsql("folded()", "int", body, "IMMUTABLE");

test.each<[string, boolean, string[]]>([
  ["a view", true, [`CREATE VIEW v AS SELECT ${tenant}`, folded("PERFORM FROM v")]],
  ["a view of the role", true, ["CREATE VIEW v AS SELECT current_user", folded("PERFORM FROM v")]],
  [
    "an SQL-standard body",
    true,
    [`CREATE FUNCTION f() RETURNS text RETURN ${tenant}`, folded("PERFORM f()")],
  ],
  ["dynamic SQL", true, [folded(`EXECUTE $q$SELECT ${tenant}$q$`)]],
  [
    "an unrelated function",
    false,
    [plpgsql("f()", "int", `PERFORM ${tenant}`), folded("PERFORM 1")],
  ],
  ["the server version", false, [folded("PERFORM current_setting('server_version_num')")]],
  ["application_name", true, [folded("PERFORM current_setting('application_name')")]],
])(
  "an IMMUTABLE function and %s: plans are per client: %p",
  async (_, isPerClient, definitions) => {
    const { planRisk } = await scanOf(...definitions);
    expect(planRisk).toMatchObject({ isPerClient, cause: { function: "public.folded" } });
  },
);

test.each([
  [["CREATE TEMP TABLE w (n int)", "CREATE INDEX ON w (n)", "DROP TABLE w"]],
  [["CREATE TEMP TABLE w AS TABLE plain", "DROP TABLE w"]],
  [["BEGIN", "CREATE TEMP TABLE w () ON COMMIT DROP", "COMMIT"]],
  [["DO 'BEGIN DELETE FROM plain; END'", "REFRESH MATERIALIZED VIEW total"]],
])("%j is not a schema change", async (statements) => {
  await untilUninspected(server, read(a));
  const from = server.log().length;
  for (const sql of statements) await a.rows(sql);
  await read(b)();
  expect(server.log().slice(from)).not.toContain("changedOwners");
});

const setting = (name: string) => `SELECT NULLIF(current_setting('${name}', true), '') AS value`;

async function expectOnlyFor(client: RawClient, other: RawClient, name: string) {
  expect(await other.rows(setting(name))).toEqual([{ value: null }]);
  expect(await client.rows(setting(name))).toEqual([{ value: "1" }]);
}

test("a setting of a function that is created and called in one transaction follows its client", async () => {
  await a.rows("BEGIN");
  await a.rows(plpgsql("enter()", "int", "PERFORM set_config('new.own', '1', false)"));
  await a.rows("SELECT enter()");
  await a.rows("COMMIT");
  await expectOnlyFor(a, b, "new.own");
});

test("a setting of a function that was created directly on the server follows its client", async () => {
  await untilUninspected(server, read(a));
  await server.sql(plpgsql("outside()", "int", "SET new.outside = 1"));
  await a.rows("SELECT outside()");
  await expectOnlyFor(a, b, "new.outside");
});

test("while a scan cannot finish, only statements that reach changed code are probed", async () => {
  await a.rows("CREATE TABLE watched (n int); CREATE VIEW above AS TABLE watched");
  await untilUninspected(server, async () => {
    for (const sql of ["INSERT INTO above DEFAULT VALUES", "SELECT"]) await a.rows(sql);
  });
  // Only the scan needs this function.
  const blocker = "FUNCTION pg_catalog.pg_get_function_identity_arguments(oid)";
  await server.sql(`ALTER ${blocker} RENAME TO unavailable`);
  await b.rows(`ALTER TABLE watched RENAME TO renamed;
    ${plpgsql("late()", "trigger", "SET new.late = 1")};
    CREATE TRIGGER late BEFORE INSERT ON renamed FOR EACH ROW EXECUTE FUNCTION late()`);
  await pgpool.logged(/could not read the functions and views of database "test"/);
  await untilUninspected(server, read(a));
  await a.rows("INSERT INTO above DEFAULT VALUES");
  await expectOnlyFor(a, b, "new.late");
});
