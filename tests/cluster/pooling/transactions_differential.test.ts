/**
 * Generated transactions of clients that share a pool get the same responses as from a twin database, so
 * any error or disconnection that pgpool originates fails the test.
 * FC_SEED selects other transactions, and FC_RUNS sets their number.
 */

import { expect, test } from "bun:test";
import { type Rng, rngOf } from "../../random.ts";
import { rotatedRows } from "../../runs.ts";
import {
  bind,
  cString,
  defaultChecks,
  describePortal,
  describeStatement,
  execute,
  frame,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  RawClient,
  type RawFrame,
  Scope,
  sync,
} from "../harness/harness.ts";
import { flush } from "../harness/messages.ts";
import { StatementLog, statementLogSettings } from "../harness/statement_log.ts";
import { pick } from "./auto_prepare_workload.ts";

const { FC_SEED, FC_RUNS } = process.env;
const seed = Number(FC_SEED ?? 20_270_108);
const transactions = Number(FC_RUNS ?? 200);
/** Identical transactions that come first, so that a pool which relied on a pattern would have found one. */
const USUAL_TRANSACTIONS = 110;
const LONG_LIVED_CLIENTS = 2;

/** Columns named `at` have the transaction's time. */
const schema = `
  SET ROLE web;
  CREATE TABLE members AS SELECT 1 AS id, 2 AS tenant;
  CREATE TABLE items (id serial, tenant int, n int);
  INSERT INTO items (tenant, n) SELECT i % 3, i FROM generate_series(1, 9) i;
  ALTER TABLE items ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
  CREATE POLICY own ON items USING (tenant = 0 OR tenant::text = current_setting('app.tenant', true));
  CREATE VIEW clock AS SELECT CURRENT_TIMESTAMP AS at;
  CREATE VIEW indirect_clock AS SELECT at FROM clock;
  CREATE FUNCTION started() RETURNS timestamptz STABLE LANGUAGE plpgsql AS 'BEGIN RETURN now(); END';
  CREATE FUNCTION add_item() RETURNS int LANGUAGE sql AS 'INSERT INTO items VALUES (0, 0, 1) RETURNING n';
  CREATE TABLE prices AS SELECT 1 AS amount;
  CREATE SCHEMA a CREATE TABLE prices (amount int);
  CREATE SCHEMA b CREATE TABLE prices (amount numeric);
  INSERT INTO a.prices VALUES (2);
  INSERT INTO b.prices VALUES (3.25);
  CREATE FUNCTION price() RETURNS text STABLE LANGUAGE plpgsql AS
    'DECLARE result prices.amount%TYPE; BEGIN SELECT amount INTO result FROM prices; RETURN result; END';
  GRANT USAGE ON SCHEMA a, b TO member;
  GRANT ALL ON ALL TABLES IN SCHEMA public, a, b TO member;
  GRANT ALL ON items_id_seq TO member`;

/** Stands for the client's own schema, a or b. */
const SCHEMA = "$schema";
const lookup = "SELECT tenant FROM members WHERE id = 1";
const setTenant = "SELECT set_config('app.tenant', '2', true)";
const setPath = `SET LOCAL search_path = ${SCHEMA}, public`;
const sumItems = "SELECT count(*), sum(n) FROM items";
const readTenant = "SELECT current_setting('app.tenant', true), current_user";
const insertItem = "INSERT INTO items VALUES (0, 0, 5)";
/** Not SQL: these execute a named portal with a row limit, for the first time and again. */
const OPEN_PORTAL = "open portal";
const FETCH_PORTAL = "fetch portal";

const begins = [
  ...["BEGIN", "BEGIN", "BEGIN", "BEGIN", "START TRANSACTION", "BEGIN READ ONLY"],
  ...["BEGIN ISOLATION LEVEL READ COMMITTED", "BEGIN ISOLATION LEVEL REPEATABLE READ"],
  ...["BEGIN READ ONLY", "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"],
];
const reads = [
  sumItems,
  "SELECT tenant, n FROM items ORDER BY n, tenant LIMIT 3",
  readTenant,
  "SELECT amount FROM prices",
  "SELECT timestamptz '2020-01-01 00:00+00' AS fixed, current_setting('work_mem')",
];
const settings = [
  "SET LOCAL app.tenant = 1",
  setTenant,
  setPath,
  "SET LOCAL ROLE member",
  "SET LOCAL TimeZone = 'Asia/Tokyo'",
  "SET LOCAL work_mem = '7MB'",
];
const sessionSettings = [
  "SET app.tenant = 1",
  "SELECT set_config('app.tenant', '2', false)",
  "RESET app.tenant",
  `SET search_path = ${SCHEMA}, public`,
  "RESET search_path",
  "SET work_mem = '5MB'",
  "RESET work_mem",
];
const locks = [
  "SELECT pg_advisory_xact_lock(1)",
  "SELECT pg_advisory_xact_lock_shared(1)",
  "SELECT pg_advisory_lock(2), pg_advisory_unlock(2)",
  "LOCK items IN SHARE MODE",
  "SELECT n FROM items WHERE id = 3 FOR UPDATE",
];
const writes = [insertItem, "UPDATE items SET n = n + 1 WHERE id = 3", "SELECT add_item()"];
const failures = [
  "SELECT 1 / (n - n) FROM items",
  "SELECT * FROM missing",
  "SELEC 1",
  "SET LOCAL work_mem = 'much'",
];
const others = [
  "SELECT now() AS at",
  "SELECT at FROM indirect_clock",
  "SELECT started() AS at",
  "SELECT current_setting('transaction_read_only')",
  "SHOW transaction_isolation",
  "SET TRANSACTION READ ONLY",
  "SAVEPOINT s",
  "ROLLBACK TO s",
  "RELEASE s",
  "BEGIN",
  "COMMIT AND CHAIN",
  "VACUUM items",
  "",
];

const usualTransaction = ["BEGIN", lookup, setTenant, sumItems, "COMMIT"];

/** What follows the first query of the usual transaction in other requests. */
const variations = [
  [readTenant, sumItems],
  [sumItems, setTenant, sumItems],
  [setTenant, insertItem, readTenant],
  [insertItem, readTenant],
  [insertItem, setTenant, sumItems],
  [insertItem, setPath, "SELECT amount FROM prices"],
  [setPath, setTenant, "SELECT amount FROM prices"],
  [OPEN_PORTAL, setTenant, FETCH_PORTAL, readTenant],
];

function generateStatements(rng: Rng): string[] {
  const kinds = [
    ...[reads, reads, reads, reads, reads, reads, settings, settings, settings],
    ...[sessionSettings, locks, writes, others, others, failures],
  ];
  const some = (limit: number) =>
    Array.from({ length: rng(limit) }, () => pick(rng, pick(rng, kinds)));
  const block = (...body: string[]) => [
    pick(rng, begins),
    ...body,
    pick(rng, ["COMMIT", "COMMIT", "ROLLBACK"]),
  ];
  return pick(rng, [
    () => usualTransaction,
    () => block(lookup, ...pick(rng, variations)),
    () => block(lookup, ...pick(rng, variations), ...some(3)),
    () => block(lookup, pick(rng, pick(rng, [sessionSettings, locks])), ...some(3)),
    () => block(...some(3), OPEN_PORTAL, ...some(3), FETCH_PORTAL, ...some(2)),
    () => block(...some(7)),
    () => block(...some(7)),
    () => block(...some(7)),
    () => [pick(rng, pick(rng, [reads, reads, sessionSettings, writes]))],
    // A server process keeps the variable types of the first call, so the path is always the client's own.
    () => ["BEGIN", lookup, setPath, "SELECT price()", "COMMIT"],
  ])();
}

/** Bytes to send, and the message that ends the response. */
type Step = { readonly label: string; readonly bytes: Buffer; readonly until?: string[] };

const query = (sql: string) => frame("Q", cString(sql));
const run = (name: string) => [bind(name), describePortal(), execute()];
const whole = (sql: string) => [parse("", sql), ...run("")];

/** The ways in which drivers send statements. */
const styles: Record<string, (sql: string, name: string) => Buffer[][]> = {
  simple: (sql) => [[query(sql)]],
  unnamed: (sql) => [[...whole(sql), sync]],
  named: (sql, name) => [
    [parse(name, sql), ...run(name), sync],
    ...(reads.includes(sql) ? [[...run(name), sync]] : []),
  ],
  described: (sql, name) => [
    [parse(name, sql), describeStatement(name), sync],
    [...run(name), sync],
  ],
  "described unnamed": (sql) => [
    [parse("", sql), describeStatement(""), sync],
    [...run(""), sync],
  ],
  flushed: (sql) =>
    reads.includes(sql)
      ? [
          [parse("", sql), describeStatement(""), flush],
          [bind(""), execute(), sync],
        ]
      : [[query(sql)]],
  "unnamed twice": (sql) => [
    [...whole(sql), sync],
    ...(reads.includes(sql) ? [[...run(""), sync]] : []),
  ],
  limited: (sql) => [[parse("", sql), bind(""), execute("", 1), sync]],
};

const portalMessages: Record<string, (name: string) => Buffer[]> = {
  [OPEN_PORTAL]: (name) => [
    parse(name, "SELECT tenant, n FROM items ORDER BY n, tenant"),
    bind(name, [], { portal: "p" }),
    execute("p", 1),
    sync,
  ],
  [FETCH_PORTAL]: () => [execute("p", 1), sync],
};

let serial = 0;

function generateSteps(rng: Rng, transaction: readonly string[], schemaName: string): Step[] {
  const usual = pick(rng, Object.keys(styles));
  const stepsOf = (sql: string): Step[] => {
    const name = `s${++serial}`;
    const portal = portalMessages[sql];
    if (portal !== undefined) return [{ label: sql, bytes: Buffer.concat(portal(name)) }];
    const style = rng(5) === 0 ? pick(rng, Object.keys(styles)) : usual;
    return (styles[style]?.(sql, name) ?? []).map((messages, i) => ({
      label: `${style} ${i}: ${sql}`,
      bytes: Buffer.concat(messages),
      ...(messages.at(-1) === flush && { until: ["T", "E"] }),
    }));
  };
  const statements = transaction.map((sql) => sql.replace(SCHEMA, schemaName));
  const steps: Step[] = [];
  while (statements.length > 0) {
    const pair = statements.slice(0, 2);
    // The last statement stays alone, because a pipeline skips it after an error.
    if (statements.length > 2 && !pair.some((sql) => sql in portalMessages) && rng(6) === 0) {
      const bytes = Buffer.concat([...statements.splice(0, 2).flatMap(whole), sync]);
      steps.push({ label: `pipeline: ${pair.join("; ")}`, bytes });
    } else steps.push(...stepsOf(statements.shift() as string));
  }
  return steps;
}

/** A connection, and what its driver has observed. */
class Observer {
  readonly #client: RawClient;
  readonly #parameters: Record<string, string> = {};
  #times: (string | null | undefined)[] = [];

  constructor(client: RawClient) {
    this.#client = client;
  }

  async send({ bytes, until = ["Z"] }: Step) {
    this.#client.send(bytes);
    return this.#observe(await this.#client.until(...until));
  }

  #observe(frames: readonly RawFrame[]) {
    const { columns, rows, tags, errors, notices, status } = gatherResult(frames);
    for (const { type, body } of frames) {
      const [name = "", value = ""] = body.toString().split("\0");
      if (type === "S") this.#parameters[name] = value;
    }
    const numbered = (value: string | null) => {
      if (!/^20(?!20-01-01).*:/.test(value ?? "")) return value;
      const time = value?.match(/:\d\d(:[\d.]+)/)?.[1];
      if (!this.#times.includes(time)) this.#times.push(time);
      return `time ${this.#times.indexOf(time)}`;
    };
    const observed = {
      // Drivers ignore the acknowledgments before an error, and accept these at any point.
      messages: errors.length > 0 ? [] : frames.map((f) => f.type).filter((t) => !"NS".includes(t)),
      rows: rows.map((row) => row.map(numbered)),
      errors: errors.map(({ C, M }) => `${C} ${M}`),
      notices: notices.map(({ C, M }) => `${C} ${M}`),
      timeZone: status === "E" ? undefined : this.#parameters["TimeZone"] === "Asia/Tokyo",
      ...{ columns: errors.length > 0 ? [] : columns, tags, status },
    };
    if (status === "I") this.#times = [];
    return observed;
  }
}

/** Replaces NULL where the expected row has an empty string. */
const withEmpty = (row: (string | null)[], expected: readonly (string | null)[] = []) =>
  row.map((value, i) => (value === null && expected[i] === "" ? "" : value));

/** A client of pgpool, and its twin on a direct connection. */
class ClientPair {
  readonly #clients: readonly RawClient[];
  readonly #observers: readonly Observer[];
  readonly #pgpool: Pgpool;
  readonly #rng: Rng;
  readonly #schemaName: string;
  readonly #history = [`FC_SEED=${seed}`];

  private constructor(clients: readonly RawClient[], pgpool: Pgpool, rng: Rng) {
    this.#clients = clients;
    this.#observers = clients.map((client) => new Observer(client));
    this.#pgpool = pgpool;
    this.#rng = rng;
    this.#schemaName = pick(rng, ["a", "b"]);
  }

  static async connect(pgpool: Pgpool, primary: Postgres, rng: Rng): Promise<ClientPair> {
    const clients = await Promise.all([
      RawClient.login(pgpool.tcp, { user: "web", database: "test" }),
      RawClient.login({ path: primary.socketPath }, { user: "web", database: "twin" }),
    ]);
    return new ClientPair(clients, pgpool, rng);
  }

  async compare(transaction: readonly string[]): Promise<void> {
    const rng = this.#rng;
    const pauses = transaction !== usualTransaction && rng(3) === 0;
    let hasFailed = false;
    for (const step of generateSteps(rng, transaction, this.#schemaName)) {
      // No driver fetches after an error, when the portal may not exist.
      if (hasFailed && step.label === FETCH_PORTAL) continue;
      this.#history.push(step.label);
      const [actual, expected] = await Promise.all(this.#observers.map((each) => each.send(step)));
      // A setting that the client has made and undone is undefined on a connection that never had it.
      const isUndone = step.label.includes(readTenant) && expected?.rows.some(([a]) => a === "");
      if (isUndone && actual)
        actual.rows = actual.rows.map((row, i) => withEmpty(row, expected?.rows[i]));
      expect(actual, this.#history.join("\n")).toEqual(expected);
      hasFailed = expected?.status === "E";
      // An idle client gives up its connection.
      if (pauses && rng(2) === 0) {
        this.#history.push("-- idle");
        await this.#pgpool.sql("SELECT pg_sleep(0.008)", "test", "web");
      }
    }
  }

  async terminate(): Promise<void> {
    await Promise.all(this.#clients.map((client) => client.terminate()));
  }
}

async function compareWorkload(pgpool: Pgpool, primary: Postgres): Promise<void> {
  const rng = rngOf(seed);
  const connect = () => ClientPair.connect(pgpool, primary, rng);
  const compareOnNewClient = async (transaction: readonly string[]) => {
    const client = await connect();
    await client.compare(transaction);
    await client.terminate();
  };
  // Without a twin, whose logins would take most of the time.
  for (let i = 0; i < USUAL_TRANSACTIONS; i++) {
    await RawClient.session(pgpool.tcp, { user: "web", database: "test" }, async (client) => {
      for (const sql of usualTransaction) await client.rows(sql);
    });
  }

  const clients: ClientPair[] = [];
  for (let i = 0; i < transactions; i++) {
    if (clients.length < LONG_LIVED_CLIENTS) clients.push(await connect());
    const transaction = generateStatements(rng);
    if (rng(2) === 0) await compareOnNewClient(transaction);
    else await pick(rng, clients).compare(transaction);
    // Replace them now and then, because they soon have made every setting.
    if (rng(15) === 0) await clients.shift()?.terminate();
  }
  await Promise.all(clients.map((client) => client.terminate()));
}

test.each(
  rotatedRows([
    ["one server", "on", undefined],
    ["a standby that lags, for read-only blocks", "off", "read_only"],
    ["a standby that lags, for read-only blocks", "on", "read_only"],
    ["a standby that lags, for all blocks", "on", "all"],
  ]),
)(
  "%s, with lazy_transactions = %s",
  async (_, lazy, balancedBlocks) => {
    const hasStandby = balancedBlocks !== undefined;
    await using scope = new Scope();
    const primary = await Postgres.create(scope, {
      databases: ["test", "twin"],
      settings: { ...statementLogSettings, autovacuum: "off" },
    });
    await primary.sql("CREATE ROLE member; CREATE ROLE web LOGIN IN ROLE member");
    for (const database of ["test", "twin"]) {
      await primary.sql(`ALTER DATABASE ${database} OWNER TO web`);
      await primary.sql(schema, database);
    }
    const lagging = { ...statementLogSettings, recovery_min_apply_delay: "20ms" };
    const nodes = hasStandby ? [primary, await primary.createStandby(lagging)] : [primary];
    const pgpool = await Pgpool.create(scope, {
      backends: nodes.map(({ host, port }, i) => ({ host, port, weight: hasStandby ? i : 1 })),
      config: {
        ...defaultChecks,
        pool_mode: "transaction",
        default_pool_size: 2,
        lazy_transactions: lazy,
        auto_prepare: "on",
        ...(hasStandby && {
          read_consistency: "strict",
          load_balance_transactions: balancedBlocks,
        }),
      },
    });
    await pgpool.untilServing();
    const logs = nodes.map((node) => new StatementLog(node));
    await compareWorkload(pgpool, primary);

    const contents = (database: string) => primary.sql("TABLE items ORDER BY id, n", database);
    expect(await contents("test")).toEqual(await contents("twin"));
    const statements = logs.map((log) => log.take());
    const [onPrimary = []] = statements;
    const starts = (database: string) =>
      onPrimary.filter(
        (s) =>
          s.database === database &&
          s.sql === "START TRANSACTION" &&
          s.kind !== "parse" &&
          s.kind !== "bind",
      );
    if (lazy === "on") expect(starts("test").length).toBeLessThan(starts("twin").length);
    expect(statements.at(-1)?.some(({ sql }) => sql.includes("sum(n)"))).toBe(true);
  },
  300_000,
);
