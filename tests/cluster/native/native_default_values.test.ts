/** The defaults that pgpool computes in native replication have the values that one server would store. */

import { expect } from "bun:test";
import {
  bind,
  execute,
  gatherResult,
  parse,
  RawClient,
  superuser,
  sync,
  testNeeding,
} from "../harness/harness.ts";
import { valuesOn, withReplicas } from "../harness/replicated_fixture.ts";

const valuesTest = await testNeeding("dist/pgpool", "postgres");

/** A default that pgpool computes, but whose value is always the same. */
const fixed = (value: string) => `DEFAULT CASE WHEN now() IS NOT NULL THEN ${value} END`;
const table = (type: string, value: string) => `CREATE TABLE t (i int, a ${type} ${fixed(value)})`;
const insert = "INSERT INTO t VALUES (1)";
const update = "PREPARE s AS UPDATE t SET a = DEFAULT";
const noon = "timestamp '2020-02-03 12:00'";
const [plain, other] = [table("int", "2"), `CREATE TABLE x.t (j int, i int, a int ${fixed("3")})`];
const identity = "CREATE FUNCTION x.f(int) RETURNS int LANGUAGE sql AS 'SELECT $1'";

const withoutPublic = (definitions: string) =>
  `${definitions} | INSERT INTO public.t VALUES (1) | SET search_path = x | INSERT INTO public.t SELECT 1 | RESET search_path`;

/** A table with these types and defaults, which is written under these settings and read without them. */
function writtenWith(settings: string, ...columns: readonly (readonly [string, string])[]): string {
  const list = columns.map(([type, value], at) => `c${at} ${type} ${fixed(value)}`);
  const shown = "SELECT current_setting('DateStyle'), current_setting('extra_float_digits')";
  return `CREATE TABLE t (i int, ${list}) | BEGIN | ${settings} | ${insert} | ${shown} | COMMIT | Parse | Bind | ${shown} | RESET ALL`;
}
const third = "1 / 3::float8";
const one = "sign(extract(year FROM now()))";
const moment = "to_timestamp(1580731200)";

/** "Parse" prepares `insert`, and "Bind" runs that. */
const conversations = {
  "another type": `${table("date", noon)} | Parse | PREPARE p AS ${insert} | ALTER TABLE t ALTER a TYPE timestamp | Bind | EXECUTE p`,
  "one default for two types": `CREATE TABLE t (i int, a text ${fixed("'a'")}, b varchar ${fixed("'a'")}) | Parse | Bind`,
  "a float for a numeric": `${table("numeric", "1 / 3::float8")} | ${insert}`,
  "floats with few digits": `CREATE TABLE t (i int, a float8 ${fixed("1 / 3::float8")}, b real ${fixed("1e30 / 3")}, c float8 ${fixed("'-inf'::float8")}, d real ${fixed("'NaN'::real")}, e real ${fixed("NULL::real")}, f text ${fixed("1 / 3::float8")}) | SET extra_float_digits = -15 | ${insert} | Parse | Bind | RESET ALL`,
  "floats within other types": `CREATE TYPE pair AS (f float8, s text) | CREATE DOMAIN d AS real[] | ${writtenWith(
    "SET extra_float_digits = -15",
    ["float8[]", `ARRAY[${third}, NULL]`],
    ["d", `ARRAY[${third}]`],
    ["pair", `ROW(${third}, ${third})::pair`],
    ["point", `point(${third}, 1)`],
    ["point[]", "NULL::point[]"],
    ["text[]", `ARRAY[${third}]`],
  )}`,
  "times within other types": `CREATE TYPE pair AS (t timestamptz, s text) | ${writtenWith(
    // IST is read as the time of Israel, and the day is read as the month.
    "SET TimeZone = 'Asia/Kolkata'; SET DateStyle = German, MDY",
    ["timestamptz", moment],
    ["tstzrange", `tstzrange(${moment}, NULL)`],
    ["date[]", `ARRAY[${moment}]`],
    ["pair", `ROW(${moment}, ${moment})::pair`],
    ["varchar(40)[]", `ARRAY[${moment}]`],
  )}`,
  "other styles of output": writtenWith(
    "SET IntervalStyle = sql_standard; SET bytea_output = escape",
    ["interval", "make_interval(days => -1, hours => 2)"],
    ["interval[]", "ARRAY[make_interval(days => -1, hours => -2)]"],
    ["bytea", "decode('005cff', 'hex')"],
    ["money", "-1234.5::numeric"],
  ),
  "strings that are too long for an array": `${table("varchar(2)[]", "ARRAY['abc']")} | ${insert}`,
  "strings that are too long for an array of a domain": `CREATE DOMAIN d AS varchar(2) | CREATE TABLE t (i int, a d[] DEFAULT ARRAY['ab' || ${one}]) | ${insert}`,
  "types in a schema that the user may not use": `CREATE TYPE x.pair AS (a numeric, b int) | CREATE DOMAIN x.d AS numeric | CREATE TABLE t (i int, a x.pair DEFAULT ROW(${one}, 1), b x.d[] DEFAULT ARRAY[${one}]) | CREATE ROLE guest | GRANT ALL ON SCHEMA public TO guest | GRANT ALL ON t TO guest | SET ROLE guest | ${insert} | RESET ROLE | DROP OWNED BY guest | DROP ROLE guest`,
  "arrays of other domains": `CREATE DOMAIN s AS text | CREATE DOMAIN l AS int[] | CREATE DOMAIN c AS char(3) | ${writtenWith(
    "SET DateStyle = German",
    ["s[]", `ARRAY[${moment}]`],
    ["l[]", "ARRAY['{1,2}'::l]"],
    ["c[]", "ARRAY['abc']"],
    ["bit(3)[]", "ARRAY[B'101']"],
  )}`,
  "an array of a domain": `CREATE DOMAIN d AS int | CREATE TABLE t (i int, a d[] DEFAULT ARRAY[sign(extract(year FROM now())) * 1.6]) | ${insert}`,
  "a row type of public": withoutPublic(
    "CREATE TYPE pair AS (a numeric, b int) | CREATE TABLE t (i int, a pair DEFAULT ROW(sign(extract(year FROM now())), 1.6))",
  ),
  "a type without equality": `${table("json", "'{ }'::json")} | INSERT INTO t (i) SELECT DISTINCT * FROM generate_series(1, 2) ORDER BY 1 DESC RETURNING * | INSERT INTO t(SELECT 3)UNION(SELECT 3)ON CONFLICT DO NOTHING | WITH x AS (INSERT INTO t OVERRIDING USER VALUE VALUES (4) EXCEPT SELECT 5) SELECT | INSERT INTO t SELECT DISTINCT ON (true) '6';`,
  "fractions for integers": `CREATE TABLE t (i int, a int[] DEFAULT ARRAY[sign(extract(year FROM now())) * 1.6]) | ${insert}`,
  "ROLLBACK TO": `${plain} | Parse | BEGIN | SAVEPOINT a | ALTER TABLE t ALTER a SET ${fixed("3")} | Bind | ROLLBACK TO a | Bind | COMMIT`,
  "ROLLBACK TO with a temporary table": `${plain} | BEGIN | SAVEPOINT a | ${other.replace("x.", "pg_temp.")} | ${insert} | ROLLBACK TO a; RELEASE a | ${insert} | COMMIT`,
  "search_path in a migration": `BEGIN | ${plain} | ${other} | ${insert} | SET search_path = x | ${insert} | COMMIT`,
  "a function in the search_path": `${identity} | ${table("int", "x.f(2)")} | SET search_path = x, public | ${insert} | RESET search_path | ${insert}`,
  "search_path by a function, and undone": `BEGIN | ${plain} | ${other} | Parse | Bind | SAVEPOINT a | SELECT set_config('search_path', 'x', true) | Bind | TABLE t | ROLLBACK TO a | Bind | COMMIT`,
  "a function of public": withoutPublic(`${identity.replace("x.", "")} | ${table("int", "f(2)")}`),
  "a function with the name of a type": `${identity.replace("x.f", "varying")} | ${table("text", "varying(2)::varchar(9)")} | ${insert}`,
  "a user who may not read pg_proc": `BEGIN | CREATE ROLE app | GRANT ALL ON SCHEMA public TO app | REVOKE SELECT ON pg_proc FROM public | SET ROLE app | ${plain} | ${insert} | ROLLBACK | ${plain}`,
  "a domain in the search_path": `CREATE DOMAIN x.d AS date | ${table("x.d", noon)} | SET search_path = x, public | ${insert} | RESET search_path | INSERT INTO t SELECT 1`,
  "a domain's renamed function": `${identity} | CREATE DOMAIN d AS int ${fixed("x.f(2)")} | CREATE TABLE t (i int, a d) | ALTER FUNCTION x.f RENAME TO g | ${insert}`,
  "a type of public": withoutPublic(
    `CREATE TYPE e AS ENUM ('a') | CREATE DOMAIN d AS text ${fixed("'a'::e::text")} | CREATE TABLE t (i int, a d)`,
  ),
  "a cast to a domain of public": withoutPublic(`CREATE DOMAIN d AS int | ${table("int", "2::d")}`),
  "a column's type of public": withoutPublic(
    "CREATE TYPE e AS ENUM ('a') | CREATE FUNCTION f(timestamptz) RETURNS e RETURN 'a'::e | CREATE TABLE t (i int, a e DEFAULT f(now()))",
  ),
  "an overloaded function of public": withoutPublic(
    `CREATE FUNCTION abs(bool) RETURNS int RETURN 1 | ${table("int", "abs(abs(true))")}`,
  ),
  "an operator of public": withoutPublic(
    `CREATE OPERATOR ### (RIGHTARG = int, FUNCTION = int4abs) | ${table("int", "### 2")}`,
  ),
  "a table of public": withoutPublic(
    `CREATE TABLE u () | ${table("bool", "'u'::regclass IS NULL")}`,
  ),
  "a domain over a domain": `CREATE DOMAIN b AS int[] | CREATE DOMAIN d AS b | CREATE TABLE t (i int, a d DEFAULT ARRAY[sign(extract(year FROM now())) * 1.6]) | ${insert}`,
  DateStyle: `${table("date", noon)} | SET DateStyle = SQL, DMY | ${insert} | RESET DateStyle | ${insert}`,
  IntervalStyle: `${table("int", "extract(epoch FROM interval '-1 day -2 hours')")} | SET IntervalStyle = sql_standard | ${insert} | RESET IntervalStyle | ${insert}`,
  backslashes: `${table("text", "'ä\\'")} | SET client_encoding = LATIN1 | SET standard_conforming_strings = off | ${insert} | RESET standard_conforming_strings | ${insert}`,
  "a table that is recreated": `${plain} | ${update} | DROP TABLE t | EXECUTE s | ${plain}; EXECUTE s; COMMIT`,
  "DEALLOCATE of what cannot be prepared again": `${plain} | ${update} | ALTER TABLE t DROP a | EXECUTE s | DEALLOCATE s | PREPARE s AS ${insert} | EXECUTE s`,
};

async function responsesTo(conversation: string, client: RawClient) {
  await client.rows(
    "DROP SCHEMA IF EXISTS public, x CASCADE; CREATE SCHEMA public; CREATE SCHEMA x",
  );
  const responses = [];
  for (const step of [...conversation.split(" | "), "TABLE t"]) {
    const messages = { Parse: [parse("s", insert)], Bind: [bind("s"), execute()] }[step];
    if (messages) client.send(...messages, sync);
    const { errors, rows } = messages
      ? gatherResult(await client.until("Z"))
      : await client.query(step);
    responses.push(`${step}: ${errors.map(({ C }) => C)} ${rows.join(" ")}`);
  }
  return responses;
}

valuesTest("defaults follow types, savepoints and settings as on one server", async () => {
  await withReplicas(2, {}, async ({ pgpool, nodes }) => {
    const alone = { host: "127.0.0.1", port: nodes[0]?.port ?? 0 };
    const [expected, received] = [new Map(), new Map()];
    for (const [title, conversation] of Object.entries(conversations)) {
      const talk = (client: RawClient) => responsesTo(conversation, client);
      expected.set(
        title,
        await RawClient.session(alone, { user: superuser, database: "postgres" }, talk),
      );
      received.set(
        title,
        await RawClient.session(pgpool.tcp, { user: superuser, database: "test" }, talk),
      );
      const [first, second] = await valuesOn(nodes, "SELECT array_agg(t) FROM t");
      if (second !== first) received.set(title, "the nodes differ");
    }
    expect(received).toEqual(expected);
  });
});

valuesTest(
  "a batch in one snapshot does one lookup for a table name found in several schemas",
  async () => {
    await withReplicas(2, {}, async ({ pgpool, nodes }) => {
      // The first question in a database is asked twice, as it shows whether the keys may be read.
      await pgpool.sql("CREATE TABLE first (n int); INSERT INTO first VALUES (1)");
      await pgpool.sql(`CREATE SCHEMA x; ${plain}; ${other}`);
      await RawClient.session(pgpool.tcp, { user: superuser, database: "test" }, async (client) => {
        await client.rows("SET log_statement = 'all'");
        await client.rows("BEGIN ISOLATION LEVEL REPEATABLE READ");
        client.send(
          parse("s", insert),
          ...Array(20)
            .fill([bind("s"), execute()])
            .flat(),
          sync,
        );
        expect(gatherResult(await client.until("Z")).errors).toEqual([]);
      });
      expect(nodes[0]?.log().match(/execute .*pg_catalog\.pg_attrdef/g)).toHaveLength(1);
    });
  },
);
