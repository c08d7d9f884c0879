/**
 * In transaction pooling, explicit settings and locks follow their client with few or no internal
 * queries.
 */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { identifierList } from "../../../core/sql/analysis/set_values.ts";
import { propertyRuns } from "../../runs.ts";
import { untilUninspected } from "../harness/code_scan.ts";
import {
  cString,
  defaultChecks,
  everyPostgres,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  type Target,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import { StatementLog, statementLogSettings } from "../harness/statement_log.ts";

const { FC_RUNS, FC_SEED = 20_261_229 } = process.env;
const runOptions = { ...propertyRuns(60, FC_RUNS), seed: Number(FC_SEED) };

const startups: readonly Record<string, string>[] = [
  {},
  { client_encoding: "'utf-8'" },
  { DateStyle: "ISO", TimeZone: "Asia/Tokyo", extra_float_digits: "2", work_mem: "8192" },
  { search_path: 'a, "B"', "app.tenant": "5", options: "-c role=limited -c lock_timeout=9000" },
];

const changes = [
  ...["SET search_path = t1, public", `SET search_path = 'a,b', "$user", "Up"`, "SET SCHEMA 's'"],
  ...[`SET search_path = "user", json`, "SET search_path = ''", "SET search_path = 'ä', 1"],
  ...["SET app.tenant = 007", "SET app.tenant = -3", "SET App.Tenant = Bob", "SET app.tenant = ''"],
  ...["SET app.tenant = 'it''s'", "SET app.tenant = 'ö\\'", "SET app.tenant = 1.50"],
  ...["SET app.tenant = true", "SET lock_timeout = 60000", "SET lock_timeout = '0'"],
  ...["SET work_mem = 4096", "SET work_mem = '1GB'", "SET sort_mem = 2048", "SET work_mem = 'x'"],
  ...["SET DateStyle = German", "SET DateStyle = YMD", "SET TIME ZONE -7", "SET TIME ZONE LOCAL"],
  ...["SET TIME ZONE INTERVAL '1' HOUR", "SET application_name = 'é'", "SET application_name = x"],
  ...["SET extra_float_digits = 1", "SET work_mem FROM CURRENT", "SET max_connections = 5"],
  ...["SET SESSION CHARACTERISTICS AS TRANSACTION DEFERRABLE", "SET XML OPTION DOCUMENT"],
  ...["SET ROLE limited", "SET ROLE NONE", "RESET ROLE", "SET SESSION AUTHORIZATION DEFAULT"],
  ...["SET SESSION AUTHORIZATION limited", "SET LOCAL app.tenant = 8", "SET LOCAL work_mem = 999"],
  ...["RESET app.tenant", "RESET search_path", "RESET work_mem", "RESET ALL", "DISCARD ALL"],
  ...["SELECT set_config('app.tenant', '9', false)", "SELECT set_config('app.tenant', '', false)"],
  ...["SELECT set_config('work_mem', '4MB', false)", "SELECT set_config('work_mem', '5MB', false)"],
  "SELECT set_config('search_path', 'never', false) WHERE false",
  ...["SELECT pg_advisory_lock_shared(1)", "SELECT pg_advisory_unlock_shared(1)"],
];
const controls = ["BEGIN", "COMMIT", "ROLLBACK", "SAVEPOINT s", "ROLLBACK TO s", "SELECT 1/0"];
const asyncpgReset = "SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL";
const strings = [
  asyncpgReset,
  "SET app.tenant = 1; SET search_path = z; RESET work_mem",
  "SET app.tenant = 2; COMMIT; SET app.tenant = 3; ROLLBACK",
  "SET app.tenant = 4; SELECT 1/0",
];

const shownNames = [
  ...["search_path", "lock_timeout", "work_mem", "DateStyle", "TimeZone", "application_name"],
  ...["extra_float_digits", "default_transaction_deferrable", "xmloption", "role", "app.tenant"],
];
const look = `SELECT session_user, ${shownNames.map((name) => `NULLIF(current_setting('${name}', true), '')`)}`;

const query = (sql: string) => frame("Q", cString(sql));
const statement = fc.oneof(
  { weight: 2, arbitrary: fc.constantFrom(...changes) },
  fc.constantFrom(...controls),
);
/** A string is a Query; an array holds the statements before one Sync. */
const request = fc.oneof(
  { weight: 6, arbitrary: statement },
  { weight: 2, arbitrary: fc.array(statement, { minLength: 1, maxLength: 3 }) },
  fc.constantFrom(...strings),
);
type Turn = { readonly who: number; readonly requests: readonly (string | string[])[] };
const turn = fc.record({ who: fc.nat(1), requests: fc.array(request, { maxLength: 5 }) });

/** Another session holds lock 9. */
const lockStatement = fc.constantFrom(
  ...["lock(1)", "try_advisory_lock(1)", "try_advisory_lock(9)", "lock(NULL)", "lock_shared(1)"]
    .concat(
      "lock(generate_series(1, 2))",
      "lock(2) WHERE false",
      "unlock(1)",
      "unlock(1)",
      "unlock(2)",
    )
    .concat("unlock_shared(1)", "unlock(generate_series(1, 2))", "unlock(NULL)", "unlock_all()")
    .map((call) => `SELECT pg_${call.startsWith("try") ? "" : "advisory_"}${call}`),
  ...["BEGIN", "COMMIT", "ROLLBACK", "SELECT true", "SELECT 1/0"],
);
const lockRequest = fc.oneof(
  lockStatement,
  fc.array(lockStatement, { minLength: 1, maxLength: 3 }),
);

const messagesOf = (output: string | readonly string[]) =>
  typeof output === "string"
    ? [query(output)]
    : [...output.flatMap((sql) => [parse("", sql), bind(""), execute()]), sync];

const logIn = (target: Target, parameters = {}, user = "postgres") =>
  RawClient.login(target, { user, database: "test", parameters });

/**
 * The rows and errors that two clients get. Each turn ends outside a transaction, and then both
 * clients read their settings.
 */
async function runScenario(
  target: Target,
  user: string,
  starts: readonly object[],
  turns: readonly Turn[],
) {
  const clients = await Promise.all(starts.map((each) => logIn(target, each, user)));
  const lines: string[] = [];
  const send = async (client: RawClient, output: string | readonly string[]) => {
    client.send(...messagesOf(output));
    const responses = await client.until("Z");
    for (const { type, body } of responses)
      if (type === "D" || type === "E") lines.push(type === "D" ? String(body) : `${output} fails`);
    return String(responses.at(-1)?.body);
  };
  try {
    for (const { who, requests } of turns) {
      let status = "I";
      for (const output of requests) status = await send(clients[who] as RawClient, output);
      if (status !== "I") await send(clients[who] as RawClient, "COMMIT");
      for (const sql of [look, `/*NO LOAD BALANCE*/ ${look}`])
        for (const each of [1 - who, who]) await send(clients[each] as RawClient, sql);
    }
  } finally {
    for (const client of clients) await client.terminate();
  }
  return lines;
}

describe.each(await everyPostgres())("PostgreSQL $major", (install) => {
  let scope: Scope;
  let primary: Postgres;
  let alone: Pgpool;
  let withStandby: Pgpool;

  beforeAll(async () => {
    scope = new Scope();
    primary = await Postgres.create(scope, { install, settings: statementLogSettings });
    await primary.sql(`CREATE ROLE limited; CREATE ROLE acting LOGIN SUPERUSER;
      ALTER ROLE acting SET role = limited; CREATE TABLE t (n int);
      CREATE FUNCTION tenant() RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT current_setting('app.tenant')$$;
      CREATE VIEW mislabelled AS SELECT tenant()`);
    const standby = await primary.createSynchronousStandby();
    const config = { ...defaultChecks, pool_mode: "transaction" };
    alone = await Pgpool.create(scope, {
      backends: [primary],
      config: { ...config, default_pool_size: 1 },
    });
    withStandby = await Pgpool.create(scope, {
      backends: [primary, standby].map(({ host, port }, weight) => ({ host, port, weight })),
      config: { ...config, default_pool_size: 2 },
    });
    await Promise.all([alone.untilServing(), withStandby.untilServing()]);
  }, 300_000);
  afterAll(() => scope.close());

  test.each([
    [0, [asyncpgReset, "INSERT INTO t VALUES (1)"]],
    [0, ["DISCARD ALL", "INSERT INTO t VALUES (1)"]],
    [0, ["SET search_path = acme, public", "SET search_path = public"]],
    [0, ["SET app.tenant = 'a'", "SET statement_timeout = 5000", "RESET ALL"]],
    [0, ["SET ROLE limited", "RESET ROLE"]],
    [0, ["SET application_name = 'job 1'; SET TIME ZONE 'Europe/Rome'"]],
    [0, ["BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "COMMIT"]],
    [0, ["BEGIN", "SET work_mem = '9MB'", "SELECT 1", "ROLLBACK"]],
    [0, ["BEGIN", "SET work_mem = '9MB'", "SELECT 1", "COMMIT"]],
    [1, ["SELECT set_config('app.tenant', 'b', false)"]],
    [0, ["SET work_mem = 65536", "SET enable_seqscan = false", "RESET ALL"]],
    [0, ["SELECT pg_advisory_lock(hashtext('a'))", "SELECT pg_advisory_unlock(hashtext('a'))"]],
    [
      0,
      ["BEGIN", "SELECT pg_try_advisory_lock(1) AS ok", "SELECT pg_advisory_unlock(1)", "COMMIT"],
    ],
    [2, ["SELECT 1, pg_advisory_lock(1)", "SELECT pg_advisory_unlock(1)"]],
  ])("pgpool runs %d short internal queries after %j", async (count, texts) => {
    const client = await logIn(alone.tcp);
    await untilUninspected(primary, async () => {
      for (const sql of ["INSERT INTO t VALUES (1)", "SELECT 1"]) await client.rows(sql);
    });
    const log = new StatementLog(primary);
    const output = [...texts, "SELECT 2"];
    // The first round fills caches, and pgpool refreshes some periodically, so the best round counts.
    const rounds: string[][] = [];
    while (rounds.length < 4 || (rounds.length < 40 && rounds.at(-1)?.length !== count)) {
      for (const sql of output) await client.rows(sql);
      const logged = log.take().filter(({ database }) => database === "test");
      rounds.push(logged.map(({ sql }) => sql).filter((sql) => !output.includes(sql)));
    }
    await client.terminate();
    const [own] = rounds.sort((a, b) => a.length - b.length);
    expect(own).toEqual(Array(count).fill(expect.not.stringContaining("pg_settings")));
  });

  test.each([
    "SET LOCAL lock_timeout = 5000",
    "SET lock_timeout = 5000",
    "SET TRANSACTION READ ONLY",
  ])("a statement that runs only after %s keeps its lasting copy", async (setting) => {
    const client = await logIn(alone.tcp);
    const log = new StatementLog(primary);
    const read = `SELECT 1 /* ${setting} */`;
    for (const first of [[parse("s", read)], [], [], []]) {
      for (const sql of ["BEGIN", setting]) await client.rows(sql);
      client.send(...first, bind("s"), execute(), sync);
      await client.until("Z");
      await client.rows("COMMIT");
    }
    await client.terminate();
    const steps = log
      .take()
      .flatMap(({ kind, sql }) => (sql === read && kind !== "bind" ? [kind] : []));
    expect(steps).toEqual(["parse", "execute", "parse", "execute", "execute", "execute"]);
  });

  test.each([
    ["SET LOCAL TimeZone = 'Asia/Tokyo'", "SELECT", "date_part('epoch', timestamptz '1970-01-02')"],
    [
      "SELECT set_config('TimeZone', 'CET', true)",
      "SELECT",
      "date_part('epoch', timestamptz '1970-01-03')",
    ],
    [
      "SELECT set_config('app.tenant', 'a', true)",
      "SET LOCAL app.tenant = b",
      "* FROM mislabelled",
    ],
  ])(
    "a statement after %s does not reuse the one that another client prepared",
    async (mine, theirs, columns) => {
      const rowsFrom = async (target: Target) => {
        const [a, b] = [await logIn(target), await logIn(target)];
        const first = [parse("s", `SELECT ${columns}`)];
        const rows: string[] = [];
        for (const [client, setting, parses] of [
          [a, mine, first],
          [b, theirs, first],
          [a, mine, []],
        ] as const) {
          for (const sql of ["BEGIN", setting]) await client.rows(sql);
          client.send(...parses, bind("s"), execute(), sync);
          rows.push(String((await client.until("Z")).find(({ type }) => type === "D")?.body));
          await client.rows("COMMIT");
        }
        for (const client of [a, b]) await client.terminate();
        return rows;
      };
      const expected = await rowsFrom(primary);
      expect(expected[1]).not.toBe(expected[2]);
      expect(await rowsFrom(alone.tcp)).toEqual(expected);
    },
  );

  test("a cached statement is not parsed again after SET LOCAL application_name", async () => {
    const client = await logIn(alone.tcp);
    const preparedAt = async (...first: Uint8Array[]) => {
      client.send(...first, bind("s"), execute(), sync);
      return (await client.until("Z")).find(({ type }) => type === "D")?.body.toString();
    };
    await preparedAt(parse("s", "SELECT timestamptz 'now'"));
    const before = await preparedAt(); // from the lasting copy
    for (const sql of ["BEGIN", "SET LOCAL application_name = job"]) await client.rows(sql);
    expect(await preparedAt()).toBe(before ?? "no row");
    await client.rows("COMMIT");
    await client.terminate();
  });

  test("a session whose role was dropped ends with FATAL and the server's reason", async () => {
    const [client, other] = [await logIn(alone.tcp), await logIn(alone.tcp)];
    await other.rows("CREATE ROLE dropped");
    await client.rows("SET ROLE dropped");
    await other.rows("DROP ROLE dropped");
    await other.terminate();
    client.send(parse("", "SELECT 1"), bind(""), execute(), sync);
    const fields = String((await client.until("E")).at(-1)?.body).split("\0");
    expect(fields).toContain("SFATAL");
    expect(fields).toContain("C22023");
    expect(fields).toContain("Mthe server no longer accepts a setting of this session");
    expect(fields).toContain('Drole "dropped" does not exist');
    await client.closed();
  });

  test("DISCARD TEMP does not let the prepared statements of a connection exceed their limit", async () => {
    const client = await logIn(alone.tcp);
    for (let n = 0; n < 210; n++) {
      client.send(parse(`s${n}`, `SELECT ${n}`), bind(`s${n}`), execute(), sync);
      await client.until("Z");
      await client.rows("DISCARD TEMP");
    }
    const [{ count } = {}] = await client.rows(
      "SELECT count(*) FROM pg_prepared_statements WHERE name !~ '^pgpool_(probe|access)'",
    );
    await client.terminate();
    expect(Number(count)).toBeLessThanOrEqual(200);
  });

  test("search_path is formatted as the server formats it, or left to the server", async () => {
    const client = await logIn(primary);
    const words = await client.rows(
      "SELECT word, quote_ident(word) AS quoted FROM pg_get_keywords()",
    );
    await client.terminate();
    expect(
      words.filter(({ word, quoted }) => (identifierList([word ?? ""]) ?? quoted) !== quoted),
    ).toEqual([]);
  });

  test("a client is pinned exactly while it holds an advisory lock", async () => {
    const holder = await logIn(primary);
    await holder.rows("SELECT pg_advisory_lock(9)");
    const property = fc.property(fc.array(lockRequest, { maxLength: 8 }), async (requests) => {
      const client = await logIn(alone.tcp);
      for (const request of [...requests, "ROLLBACK", "SELECT pg_advisory_unlock_all()"]) {
        client.send(...messagesOf(request));
        if (String((await client.until("Z")).at(-1)?.body) !== "I") continue;
        // The next statement waits for any inspection.
        await client.rows("SELECT 1");
        const [{ count } = {}] = await holder.rows(
          "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid <> pg_backend_pid()",
        );
        const [pool] = await client.rows("SHOW pool_server_pools");
        expect(pool?.["in_use"]).toBe(count === "0" ? "0" : "1");
      }
      await client.terminate();
    });
    await fc.assert(property, runOptions);
    await holder.terminate();
  });

  test(
    "each client has the same settings as on a dedicated connection",
    () =>
      fc.assert(
        fc.property(
          fc.constantFrom("postgres", "postgres", "acting"),
          fc.tuple(fc.constantFrom(...startups), fc.constantFrom(...startups)),
          fc.array(turn, { minLength: 1, maxLength: 10 }),
          async (user, parameters, turns) =>
            expect(await runScenario(withStandby.tcp, user, parameters, turns)).toEqual(
              await runScenario(primary, user, parameters, turns),
            ),
        ),
        runOptions,
      ),
    120_000 + 1000 * runOptions.numRuns,
  );
});
