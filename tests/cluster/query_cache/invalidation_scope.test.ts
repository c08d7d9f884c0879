/** A write invalidates only the cached results that it can affect. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { Pgpool, Postgres, type RawClient, Scope } from "../harness/harness.ts";

const scope = new Scope();
let primary: Postgres;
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
  pgpool = await Pgpool.create(scope, {
    backends: [primary],
    config: { memory_cache_enabled: true },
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

/** Whether a read, by default of `r`, hits the cache after a write, by default to `w`. */
async function isCachedAfter({
  ddl = "",
  write = "INSERT INTO w VALUES (1)",
  from = "r",
}: Scenario) {
  await writer.rows(`DROP SCHEMA IF EXISTS a, b CASCADE; CREATE SCHEMA a; CREATE SCHEMA b;
    CREATE TABLE r (n int, s citext); CREATE TABLE w (n int, s text, at timestamp, doc tsvector);
    CREATE FUNCTION writes_r() RETURNS int LANGUAGE sql AS 'INSERT INTO r VALUES (1) RETURNING n';
    CREATE FUNCTION reads_w() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT max(n) FROM w';
    ${ddl}; GRANT USAGE ON SCHEMA a, b TO app; GRANT SELECT ON ALL TABLES IN SCHEMA a, b TO app`);
  const hits = async () => Number((await writer.rows("SHOW pool_cache"))[0]?.["num_cache_hits"]);
  const read = () => reader.rows(`SELECT count(*) FROM ${from}`);
  await read();
  await read();
  await writer.rows(write);
  const before = await hits();
  await read();
  return (await hits()) > before;
}

function results(outcome: "cached" | "not cached", scenarios: Record<string, Scenario>): void {
  test.each(Object.entries(scenarios))(
    `%s: the result is ${outcome}`,
    async (_, scenario) => {
      expect(await isCachedAfter(scenario)).toBe(outcome === "cached");
    },
    60_000,
  );
}

const trigger = (call: string, event = "INSERT") =>
  `CREATE TRIGGER t BEFORE ${event} ON w FOR EACH ROW EXECUTE PROCEDURE ${call}`;
const plpgsqlTrigger = (code: string) =>
  `CREATE FUNCTION t() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN ${code}; RETURN NEW; END$$; ${trigger("t()")}`;

results("cached", {
  citext: { from: "r WHERE replace(s, 'a', 'b') = 'b' HAVING max(s) IS NULL" },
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

results("not cached", {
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

const twin = { ddl: "CREATE TABLE b.w (n int)", write: "INSERT INTO a.w VALUES (1)", from: "b.w" };

results("not cached", {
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
