/**
 * Generated transactions get the same responses with `lazy_transactions` as from a twin database.
 * FC_SEED selects other transactions, and FC_RUNS sets their number.
 */
import { expect, test } from "bun:test";
import { type Rng, rngOf } from "../../random.ts";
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
const transactions = Number(FC_RUNS ?? 300);
const TRANSACTIONS_PER_SESSION = 4;

/** Columns named `at` have the transaction's time. */
const schema = `
  CREATE TABLE items (id serial, tenant int, n int);
  INSERT INTO items (tenant, n) SELECT i % 3, i FROM generate_series(1, 9) i;
  ALTER TABLE items ENABLE ROW LEVEL SECURITY;
  CREATE POLICY own ON items USING (tenant::text = current_setting('app.tenant', true));
  CREATE VIEW clock AS SELECT CURRENT_TIMESTAMP AS at;
  CREATE VIEW indirect_clock AS SELECT at FROM clock;
  CREATE FUNCTION started() RETURNS timestamptz STABLE LANGUAGE plpgsql AS 'BEGIN RETURN now(); END';
  CREATE FUNCTION add_item() RETURNS int LANGUAGE sql AS 'INSERT INTO items VALUES (0, 1, 1) RETURNING n';
  GRANT ALL ON items, items_id_seq, clock, indirect_clock TO member`;

const begins = [
  ...["BEGIN", "BEGIN", "BEGIN", "BEGIN", "START TRANSACTION", "BEGIN READ ONLY"],
  ...["BEGIN ISOLATION LEVEL READ COMMITTED", "BEGIN ISOLATION LEVEL REPEATABLE READ"],
];
const reads = [
  "SELECT count(*), sum(n) FROM items",
  "SELECT tenant, n FROM items ORDER BY n, tenant LIMIT 3",
  "SELECT nullif(current_setting('app.tenant', true), ''), current_user",
  "SELECT timestamptz '2020-01-01 00:00+00' AS fixed, current_setting('work_mem')",
];
const settings = [
  "SET LOCAL app.tenant = 1",
  "SELECT set_config('app.tenant', '2', true)",
  "SET LOCAL ROLE member",
  "SET LOCAL TimeZone = 'Asia/Tokyo'",
  "SET LOCAL work_mem = '7MB'",
];
const failures = [
  "SELECT 1 / (n - n) FROM items",
  "SELECT * FROM missing",
  "SELEC 1",
  "SET LOCAL work_mem = 'much'",
];
const others = [
  "INSERT INTO items VALUES (0, 1, 5)",
  "UPDATE items SET n = n + 1 WHERE id = 1",
  "SELECT add_item()",
  "SELECT n FROM items WHERE id = 1 FOR UPDATE",
  "SELECT now() AS at",
  "SELECT at FROM indirect_clock",
  "SELECT started() AS at",
  "SELECT current_setting('transaction_read_only')",
  "SHOW transaction_isolation",
  "SET TRANSACTION READ ONLY",
  "SET work_mem = '5MB'",
  "RESET work_mem",
  "SAVEPOINT s",
  "ROLLBACK TO s",
  "RELEASE s",
  "BEGIN",
  "COMMIT AND CHAIN",
  "VACUUM items",
  "",
];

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

let serial = 0;

function generate(rng: Rng): Step[] {
  const usual = pick(rng, Object.keys(styles));
  const stepsOf = (sql: string): Step[] => {
    const style = rng(5) === 0 ? pick(rng, Object.keys(styles)) : usual;
    return (styles[style]?.(sql, `s${++serial}`) ?? []).map((messages, i) => ({
      label: `${style} ${i}: ${sql}`,
      bytes: Buffer.concat(messages),
      ...(messages.at(-1) === flush && { until: ["T", "E"] }),
    }));
  };
  const kinds = [reads, reads, reads, reads, reads, settings, settings, others, others, failures];
  const body = Array.from({ length: rng(7) }, () => pick(rng, pick(rng, kinds)));
  const statements = [pick(rng, begins), ...body, pick(rng, ["COMMIT", "COMMIT", "ROLLBACK"])];
  const steps: Step[] = [];
  while (statements.length > 0) {
    // The last statement stays alone, because a pipeline skips it after an error.
    if (statements.length > 2 && rng(6) === 0) {
      const pair = statements.splice(0, 2);
      const bytes = Buffer.concat([...pair.flatMap(whole), sync]);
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

async function compareSession(rng: Rng, pgpool: Pgpool, primary: Postgres): Promise<void> {
  const clients = [
    await RawClient.login(pgpool.tcp, { user: "postgres", database: "test" }),
    await RawClient.login({ path: primary.socketPath }, { user: "postgres", database: "twin" }),
  ];
  const observers = clients.map((client) => new Observer(client));
  const history = [`FC_SEED=${seed}`];
  for (let i = 0; i < TRANSACTIONS_PER_SESSION; i++) {
    const thinks = rng(3) === 0;
    for (const step of generate(rng)) {
      history.push(step.label);
      const [actual, expected] = await Promise.all(observers.map((each) => each.send(step)));
      expect(actual, history.join("\n")).toEqual(expected);
      // An idle client gives up its connection.
      if (thinks && rng(2) === 0) {
        history.push("-- idle");
        await pgpool.sql("SELECT pg_sleep(0.008)");
      }
    }
  }
  await Promise.all(clients.map((client) => client.terminate()));
}

test.each([
  ["one server", undefined],
  ["a standby that lags, for read-only blocks", "read_only"],
  ["a standby that lags, for all blocks", "all"],
])(
  "%s",
  async (_, balancedBlocks) => {
    const hasStandby = balancedBlocks !== undefined;
    await using scope = new Scope();
    const primary = await Postgres.create(scope, {
      databases: ["test", "twin"],
      settings: { ...statementLogSettings, autovacuum: "off" },
    });
    await primary.sql("CREATE ROLE member");
    for (const database of ["test", "twin"]) await primary.sql(schema, database);
    const lagging = { ...statementLogSettings, recovery_min_apply_delay: "20ms" };
    const nodes = hasStandby ? [primary, await primary.createStandby(lagging)] : [primary];
    const pgpool = await Pgpool.create(scope, {
      backends: nodes.map(({ host, port }, i) => ({ host, port, weight: hasStandby ? i : 1 })),
      config: {
        ...defaultChecks,
        pool_mode: "transaction",
        default_pool_size: 2,
        lazy_transactions: "on",
        auto_prepare: "on",
        ...(hasStandby && {
          read_consistency: "session",
          load_balance_transactions: balancedBlocks,
        }),
      },
    });
    await pgpool.untilServing();
    const logs = nodes.map((node) => new StatementLog(node));
    const rng = rngOf(seed);
    for (let i = 0; i < transactions / TRANSACTIONS_PER_SESSION; i++)
      await compareSession(rng, pgpool, primary);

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
    expect(starts("test").length).toBeLessThan(starts("twin").length);
    expect(statements.at(-1)?.some(({ sql }) => sql.includes("sum(n)"))).toBe(true);
  },
  300_000,
);
