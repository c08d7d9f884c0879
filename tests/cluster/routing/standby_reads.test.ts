/** With replay paused, a write moves only the reads that it can affect to the primary. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, type RawClient, Scope } from "../harness/harness.ts";

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;
let pgpool: Pgpool;
let writer: RawClient;
let reader: RawClient;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  for (const name of [
    "citext",
    "hstore",
    "moddatetime",
    "pgcrypto",
    "unaccent",
    "uuid-ossp",
    "earthdistance",
  ])
    await primary.sql(`CREATE EXTENSION "${name}" CASCADE`);
  await primary.sql("CREATE ROLE app LOGIN");
  standby = await primary.createStandby();
  pgpool = await Pgpool.create(scope, {
    backends: [primary, standby],
    config: { backend_weight0: 0, read_consistency: "global" },
  });
  await pgpool.untilServing();
  writer = await pgpool.loginAllNodes({ user: "postgres", database: "test" }, 30_000);
  reader = await pgpool.loginAllNodes({ user: "app", database: "test" }, 30_000);
  for (const client of [writer, reader]) await client.rows("SET search_path = a, public");
}, 300_000);
afterAll(async () => {
  for (const client of [writer, reader]) client?.destroy();
  await scope.close();
});

type Scenario = { readonly ddl?: string; readonly write?: string; readonly from?: string };

/** The server that runs a read, by default of `r`, after a write, by default to `w`. */
async function serverAfter(
  { ddl = "", write = "INSERT INTO w VALUES (1)", from = "r" }: Scenario,
  client = writer,
) {
  await writer.rows(`DROP SCHEMA IF EXISTS a, b CASCADE; CREATE SCHEMA a; CREATE SCHEMA b;
    CREATE TABLE r (n int, s citext); CREATE TABLE w (n int, s text, at timestamp, doc tsvector);
    CREATE FUNCTION writes_r() RETURNS int LANGUAGE sql AS 'INSERT INTO r VALUES (1) RETURNING n';
    CREATE FUNCTION reads_w() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT max(n) FROM w';
    ${ddl}; GRANT USAGE ON SCHEMA a, b TO app; GRANT SELECT ON ALL TABLES IN SCHEMA a, b TO app`);
  const read = async () => {
    const [{ port } = {}] = await reader.rows(
      `SELECT inet_server_port() AS port, count(*) FROM ${from}`,
    );
    return Number(port) === standby.port ? "standby" : "primary";
  };
  const flushAndRead = () => primary.sql("SELECT pg_logical_emit_message(true, '', '')").then(read);
  await eventually(flushAndRead, (server) => server === "standby", {
    what: "a read on the standby",
  });
  await standby.sql("SELECT pg_wal_replay_pause()");
  try {
    await client.rows(write);
    return await read();
  } finally {
    await standby.sql("SELECT pg_wal_replay_resume()");
  }
}

function readsOn(server: "primary" | "standby", scenarios: Record<string, Scenario>): void {
  test.each(Object.entries(scenarios))(
    `%s: reads on the ${server}`,
    async (_, scenario) => {
      expect(await serverAfter(scenario)).toBe(server);
    },
    60_000,
  );
}

const trigger = (call: string, event = "INSERT") =>
  `CREATE TRIGGER t BEFORE ${event} ON w FOR EACH ROW EXECUTE PROCEDURE ${call}`;
const plpgsqlTrigger = (code: string) =>
  `CREATE FUNCTION t() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN ${code}; RETURN NEW; END$$; ${trigger("t()")}`;

readsOn("standby", {
  citext: { from: "r WHERE replace(s, 'a', 'b') = 'b' HAVING max(s) IS NULL" },
  "extension functions in a read": {
    from: "r WHERE unaccent(s) = 'a' AND ll_to_earth(n, n) IS NULL",
  },
  "extension functions in a write": {
    write: "INSERT INTO w VALUES (1, crypt('a', gen_salt('md5')))",
  },
  "a volatile extension function": { write: "SELECT uuid_generate_v4()" },
  "an extension function in a default": {
    ddl: "ALTER TABLE w ADD id uuid DEFAULT uuid_generate_v4()",
  },
  moddatetime: { ddl: trigger("moddatetime(at)", "UPDATE") },
  tsvector_update_trigger: {
    ddl: trigger("tsvector_update_trigger(doc, 'pg_catalog.english', s)"),
  },
  "a trigger that calls extensions": {
    ddl: plpgsqlTrigger("NEW.doc := setweight(to_tsvector(unaccent(hstore(NEW)::text)), 'A')"),
  },
  "a trigger that reads": { ddl: plpgsqlTrigger("SELECT count(*) INTO NEW.n FROM r") },
});

readsOn("primary", {
  "a default that writes": { ddl: "ALTER TABLE w ADD id int DEFAULT writes_r()" },
  "an IMMUTABLE function that reads": { from: "r WHERE n = reads_w()" },
  "an overload of an extension function": {
    ddl: "CREATE FUNCTION crypt(int) RETURNS int LANGUAGE sql AS 'SELECT writes_r()'",
    write: "INSERT INTO w VALUES (crypt(1))",
  },
  "an overload of a built-in aggregate": {
    ddl: `CREATE FUNCTION step(int, citext) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT reads_w()';
      CREATE AGGREGATE sum(citext) (sfunc = step, stype = int)`,
    from: "r HAVING sum(s) IS NULL",
  },
  "a trigger that reads a view that writes": {
    ddl: `CREATE VIEW v AS SELECT writes_r(); ${plpgsqlTrigger("PERFORM * FROM v")}`,
  },
});

test.each([
  ["INSERT INTO w VALUES (1)", "standby"],
  ["GRANT CREATE ON DATABASE test TO app", "primary"],
  ["DO 'BEGIN ALTER ROLE app CREATEDB; END'", "primary"],
] as const)(
  "%s in another database: reads unknown tables on the %s",
  async (write, server) => {
    const other = await pgpool.loginAllNodes({ user: "postgres", database: "postgres" }, 30_000);
    await other.rows("CREATE TABLE IF NOT EXISTS w (n int)");
    expect(await serverAfter({ write, from: "reads_w()" }, other)).toBe(server);
    await other.terminate();
  },
  60_000,
);

const policy = (condition: string, table = "r") =>
  `ALTER TABLE ${table} ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON ${table} USING (${condition})`;
const tenant = "nullif(current_setting('app.tenant', true), '')::int";

readsOn("standby", {
  "a policy on a setting": { ddl: policy(`n = ${tenant}`) },
  "a policy on an unwritten table": { ddl: `CREATE TABLE m (n int); ${policy("n IN (TABLE m)")}` },
  "a policy with helper functions": {
    ddl: `CREATE FUNCTION b.f() RETURNS int LANGUAGE sql STABLE AS $$SELECT ${tenant}$$;
      CREATE FUNCTION g() RETURNS int LANGUAGE plpgsql STABLE AS $$BEGIN RETURN ${tenant}; END$$;
      ${policy("n IN (b.f(), g())")}`,
  },
  "a view that calls an extension": {
    ddl: "CREATE VIEW v AS SELECT unaccent(s) FROM r",
    from: "v",
  },
});

readsOn("primary", {
  "a policy on the written table": { ddl: policy("EXISTS (SELECT FROM w)") },
  "a policy function that reads": { ddl: policy("n = reads_w()") },
  "a policy that runs a query string": {
    ddl: policy("query_to_xml('TABLE w', true, true, '') IS NULL"),
  },
  "nested policies and views": {
    ddl: `CREATE TABLE m (n int); CREATE VIEW v AS SELECT reads_w();
      ${policy("n IN (TABLE v)", "m")}; ${policy("n IN (TABLE m)")}`,
  },
});

const twin = { ddl: "CREATE TABLE b.w (n int)", write: "INSERT INTO a.w VALUES (1)", from: "b.w" };

readsOn("standby", {
  "the same name in another schema": twin,
  "a view named like the written table": { ...twin, ddl: "CREATE VIEW b.w AS TABLE r" },
});

readsOn("primary", {
  "a qualified read and write": { ...twin, from: "a.w" },
  "an unqualified read": { ...twin, from: "w" },
  "an unqualified write": { from: "a.w" },
  "a view of another schema": { ...twin, ddl: "CREATE VIEW b.w AS TABLE a.w" },
  "a parent in another schema": { ...twin, ddl: `${twin.ddl}; ALTER TABLE a.w INHERIT b.w` },
  "a trigger that writes another schema": {
    ...twin,
    ddl: `${twin.ddl}; ${plpgsqlTrigger("INSERT INTO b.w VALUES (1)")}`,
  },
});

test("a write is tracked when its schema is renamed before the commit", async () => {
  const other = await pgpool.loginAllNodes({ user: "postgres", database: "test" }, 30_000);
  await other.rows("CREATE SCHEMA c CREATE TABLE moved (n int)");
  await other.rows("BEGIN");
  await other.rows("INSERT INTO c.moved VALUES (1)");
  const ddl = "DROP SCHEMA b; ALTER SCHEMA c RENAME TO b";
  expect(await serverAfter({ ddl, write: "COMMIT", from: "b.moved" }, other)).toBe("primary");
  await other.terminate();
}, 60_000);
