/**
 * An application cannot detect `auto_prepare`: generated statements get the same responses through
 * pgpool as from a twin database, also around migrations that bypass pgpool.
 * FC_SEED selects other statements, and FC_RUNS sets the number of rounds.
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
  eventually,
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
import { StatementLog, statementLogSettings } from "../harness/statement_log.ts";
import {
  generateMigration,
  generateStatement,
  generateTemplates,
  pick,
  type Statement,
  schema,
  tables,
} from "./auto_prepare_workload.ts";

const { FC_SEED, FC_RUNS } = process.env;
const seed = Number(FC_SEED ?? 20_261_122);
const rounds = Number(FC_RUNS ?? 24);
const TEMPLATES_PER_ROUND = 3;
const TRANSACTIONS_PER_MIGRATION = 40;
const MIGRATIONS_PER_ROUND = 2;
const FIRST_USER_OID = 16_384;

/** `mixed` is an unnamed statement with literals beside its parameters. */
const protocols = ["simple", "unnamed", "mixed", "named"] as const;
type Protocol = (typeof protocols)[number];
const tenancies = ["none", "local", "session"] as const;
type Tenancy = (typeof tenancies)[number];

const loginTo = (database: string) => ({ user: "postgres", database });
const query = (sql: string) => frame("Q", cString(sql));

/** One of the two databases, with a direct connection for migrations. */
class Database {
  readonly admin: RawClient;
  /** The OIDs of user-defined types differ between the databases. */
  #typeNames = new Map<number, string>();

  constructor(admin: RawClient) {
    this.admin = admin;
  }

  async migrate(sql: string): Promise<void> {
    await this.admin.rows(sql);
    const { rows } = await this.admin.query(
      `SELECT oid, typname FROM pg_type WHERE oid >= ${FIRST_USER_OID}`,
    );
    this.#typeNames = new Map(rows.map(([oid, name]) => [Number(oid), String(name)]));
  }

  /** What a driver can observe of a response. */
  observe(frames: readonly RawFrame[]) {
    const { rows, tags, errors, notices, status } = gatherResult(frames);
    const bodies = (type: string) => frames.filter((f) => f.type === type).map((f) => f.body);
    return {
      // Drivers ignore the acknowledgments before an error, and accept a notice at any point.
      messages: errors.length > 0 ? [] : frames.map(({ type }) => type).filter((t) => t !== "N"),
      parameters: bodies("t").flatMap((body) => this.#parameterTypes(body)),
      columns: bodies("T").flatMap((body) => this.#columns(body)),
      // If a transaction failed on a standby, pgpool itself rejects its further statements.
      errors: errors.map((error) => (error.C === "25P02" ? { C: error.C, M: error.M } : error)),
      ...{ rows, tags, notices, status },
    };
  }

  #typeAt(body: Buffer, at: number): string {
    return this.#typeNames.get(body.readUInt32BE(at)) ?? `${body.readUInt32BE(at)}`;
  }

  #parameterTypes(body: Buffer): string[] {
    return Array.from({ length: body.readUInt16BE(0) }, (_, i) => this.#typeAt(body, 2 + 4 * i));
  }

  #columns(body: Buffer): string[] {
    let at = 2;
    return Array.from({ length: body.readUInt16BE(0) }, () => {
      const end = body.indexOf(0, at);
      const name = body.toString("utf8", at, end);
      at = end + 19;
      const [number, typmod] = [body.readInt16BE(end + 5), body.readInt32BE(end + 13)];
      const format = body.readInt16BE(end + 17);
      return `${name} #${number} ${this.#typeAt(body, end + 7)}(${typmod}) format ${format}`;
    });
  }
}
type Response = ReturnType<Database["observe"]>;

/**
 * A custom plan evaluates constant expressions, such as the cast of a value to its column's type,
 * before execution. A generic plan does so per row, so it reports no error if no row matches.
 */
const skippedAssignment = (actual: Response, expected: Response, sql: string): boolean =>
  /\b(?:items|links) SET /.test(sql) &&
  (actual.tags[0] === "UPDATE 0" || actual.rows[0]?.[0] === "0") &&
  expected.errors[0]?.C?.startsWith("22") === true;

/** For the same reason, a write with RETURNING may be described before it fails. */
const withoutEarlyDescription = (actual: Response, expected: Response, sql: string): Response =>
  sql.includes("RETURNING") && expected.errors.length > 0 && expected.columns.length === 0
    ? { ...actual, columns: [] }
    : actual;

type Fixture = {
  readonly nodes: readonly Postgres[];
  readonly pgpool: Pgpool;
  readonly pooled: Database;
  readonly twin: Database;
  /** A direct connection to each node. */
  readonly monitors: readonly RawClient[];
  readonly twinClient: RawClient;
};

/** Sends the same requests through pgpool and to the twin, and compares the responses. */
class Comparison {
  readonly sent: Record<Protocol, number> = { simple: 0, unnamed: 0, mixed: 0, named: 0 };
  readonly #fixture: Fixture;
  readonly #rng: Rng;
  /** The latest requests and migrations, for the failure message. */
  readonly #history: string[] = [];
  #serial = 0;

  constructor(fixture: Fixture, rng: Rng) {
    this.#fixture = fixture;
    this.#rng = rng;
  }

  /** Repeats a few statements until they are prepared, then migrates their table. */
  async round(protocol: Protocol, tenancy: Tenancy): Promise<void> {
    const rng = this.#rng;
    const { column, texts } = generateTemplates(rng, TEMPLATES_PER_ROUND, tenancy !== "none");
    const connect = () => RawClient.login(this.#fixture.pgpool.tcp, loginTo("test"));
    const other = await connect();
    let client = await connect();
    for (let i = 1; i <= (MIGRATIONS_PER_ROUND + 0.5) * TRANSACTIONS_PER_MIGRATION; i++) {
      // The other client's transactions move this one between server connections.
      if (i % 7 === 0) await other.rows(i % 14 === 0 ? "COMMIT" : "BEGIN; SELECT 1");
      if (protocol === "named" || rng(20) === 0) {
        await client.terminate();
        client = await connect();
      }
      const migrates = i % TRANSACTIONS_PER_MIGRATION === 0;
      const migration = migrates ? generateMigration(rng, column, ++this.#serial) : undefined;
      if (tenancy === "session") {
        const sql = `SET ROLE member; SET app.tenant = ${1 + rng(3)}`;
        this.#record(sql);
        for (const each of [client, this.#fixture.twinClient]) await each.rows(sql);
      }
      await this.#transaction(client, protocol, tenancy, texts, migration);
    }
    await other.query("ROLLBACK");
    await Promise.all([client.terminate(), other.terminate()]);
    await this.#fixture.twinClient.rows("DEALLOCATE ALL; RESET ROLE");
    await this.#compareTables();
  }

  async #transaction(
    client: RawClient,
    protocol: Protocol,
    tenancy: Tenancy,
    templates: readonly string[],
    migration: string | undefined,
  ): Promise<void> {
    const rng = this.#rng;
    const command = (sql: string) => this.#compare(client, sql, query(sql));
    const write = "INSERT INTO events (note) VALUES ('first')";
    const repeatable = "BEGIN ISOLATION LEVEL REPEATABLE READ";
    let opening = pick(rng, [
      ...[[], [], [], ["BEGIN"], ["BEGIN", write], ["BEGIN", write, "SAVEPOINT s"]],
      ...[["BEGIN", "SAVEPOINT s"], [repeatable], [repeatable, write]],
    ]);
    if (tenancy === "local") {
      const [begin = "BEGIN", ...rest] = opening;
      const tenant = `SET LOCAL app.tenant = ${1 + rng(3)}`;
      opening = [begin, "SET LOCAL ROLE member", tenant, ...rest];
    }
    for (const sql of opening) await command(sql);

    for (let i = 0, count = 1 + rng(3); i < count; i++) {
      const template = pick(rng, templates);
      let concurrent: string | undefined;
      if (i === 0 && migration !== undefined) {
        // A statement that waits for a lock may take its snapshot before or after the wait.
        const canWait =
          template.includes("items") && (opening[0] !== repeatable || opening.includes(write));
        if (canWait && rng(2) === 0) concurrent = migration;
        else await this.#migrate(migration);
      }
      const statement = generateStatement(rng, template);
      const status = await this.#execute(client, protocol, statement, concurrent);
      if (status === "diverged" && opening.length > 0) return void (await command("ROLLBACK"));
      if (opening.includes("SAVEPOINT s") && (status === "E" || rng(4) === 0)) {
        await command("ROLLBACK TO s");
      }
    }
    if (opening.length > 0) await command(rng(5) === 0 ? "ROLLBACK" : "COMMIT");
  }

  async #execute(client: RawClient, protocol: Protocol, statement: Statement, migration?: string) {
    this.sent[protocol]++;
    const { text, values } = protocol === "mixed" ? statement.withBoth : statement.withParameters;
    // This marks it in the server log. A leading comment would disable load balancing.
    const sql = (protocol === "simple" ? statement.withLiterals : text).replace(
      " ",
      ` /* ${protocol} */ `,
    );
    if (protocol === "simple") return await this.#compare(client, sql, query(sql), migration);

    const name = protocol === "named" ? `s${++this.#serial}` : "";
    const label = `${sql} with ${JSON.stringify(values)}`;
    const run = [bind(name, values), describePortal(), execute(), sync];
    // Some drivers describe a named statement in a separate round trip. Outside a transaction block
    // its 'now' would then depend on the server connection, as with any transaction pooling.
    if (protocol !== "named" || sql.includes("'now'") || this.#rng(2) === 0) {
      const request = Buffer.concat([parse(name, sql), ...run]);
      return await this.#compare(client, label, request, migration);
    }
    const prepare = Buffer.concat([parse(name, sql), describeStatement(name), sync]);
    await this.#compare(client, `Parse and Describe ${sql}`, prepare, migration);
    return await this.#compare(client, `Bind ${label}`, Buffer.concat(run));
  }

  /** Returns the transaction status, or "diverged" after an accepted difference in it. */
  async #compare(client: RawClient, label: string, request: Buffer, migration?: string) {
    const { pooled, twin, twinClient } = this.#fixture;
    if (migration === undefined) client.send(request);
    else await this.#migrate(migration, () => client.send(request));
    this.#record(label);
    twinClient.send(request);
    const [frames, twinFrames] = await Promise.all([client.until("Z"), twinClient.until("Z")]);
    const [actual, expected] = [pooled.observe(frames), twin.observe(twinFrames)];
    if (skippedAssignment(actual, expected, label)) return "diverged";
    expect(withoutEarlyDescription(actual, expected, label), this.#context()).toEqual(expected);
    return expected.status;
  }

  /** With `send`, commits only once the request that it sends waits for the table's lock. */
  async #migrate(migration: string, send?: () => void): Promise<void> {
    const { pooled, twin, monitors } = this.#fixture;
    this.#record(`-- ${send === undefined ? "directly" : "concurrently"}: ${migration}`);
    const begin = `BEGIN; LOCK items; ${migration}; ANALYZE items`;
    await pooled.admin.rows(begin);
    // This synchronous commit also makes the standby replay the lock.
    await twin.migrate(`${begin}; COMMIT`);
    if (send !== undefined) {
      send();
      const waiters = (monitor: RawClient) =>
        monitor.rows("SELECT FROM pg_locks WHERE NOT granted");
      await eventually(
        async () => (await Promise.all(monitors.map(waiters))).flat().length > 0,
        Boolean,
        {
          what: `a lock wait after ${this.#context()}`,
        },
      );
    }
    await pooled.migrate("COMMIT");
  }

  async #compareTables(): Promise<void> {
    const { pooled, twin } = this.#fixture;
    for (const table of tables) {
      const contents = ({ admin }: Database) => admin.rows(`SELECT * FROM ${table} ORDER BY 1, 2`);
      expect(await contents(pooled), `${table}, ${this.#context()}`).toEqual(await contents(twin));
    }
  }

  #record(event: string): void {
    if (this.#history.push(event.slice(0, 500)) > 12) this.#history.shift();
  }

  #context(): string {
    return [`FC_SEED=${seed}`, ...this.#history].join("\n");
  }
}

/** With log_statement, no literal would be replaced. The log of durations shows the same messages. */
const logSettings = { ...statementLogSettings, log_statement: "none" };

async function start(scope: Scope, hasStandby: boolean): Promise<Fixture> {
  const primary = await Postgres.create(scope, {
    databases: ["test", "twin"],
    // Feedback prevents recovery conflicts, which would block synchronous commits.
    settings: { ...logSettings, autovacuum: "off", hot_standby_feedback: "on" },
  });
  const connect = (node: Postgres, database: string) =>
    RawClient.login({ path: node.socketPath }, loginTo(database));
  const pooled = new Database(await connect(primary, "test"));
  const twin = new Database(await connect(primary, "twin"));
  await primary.sql("CREATE ROLE member");
  for (const database of [pooled, twin]) await database.migrate(schema);

  const nodes = [primary];
  if (hasStandby) {
    const standby = await primary.createSynchronousStandby();
    standby.configure(logSettings);
    await standby.reload();
    nodes.push(standby);
  }
  const pgpool = await Pgpool.create(scope, {
    // All reads that can use the standby do so.
    backends: nodes.map(({ host, port }, i) => ({ host, port, weight: hasStandby ? i : 1 })),
    config: {
      ...defaultChecks,
      pool_mode: "transaction",
      default_pool_size: 3,
      auto_prepare: "on",
    },
  });
  await pgpool.untilServing();
  const monitors = await Promise.all(nodes.map((node) => connect(node, "postgres")));
  return { nodes, pgpool, pooled, twin, monitors, twinClient: await connect(primary, "twin") };
}

/** The executions in a server's log that needed no Parse, per protocol and with row security. */
function countReuses(log: StatementLog): Record<Protocol | "tenant", number> {
  const reuses = { simple: 0, unnamed: 0, mixed: 0, named: 0, tenant: 0 };
  const justParsed = new Map<number, string>();
  for (const { kind, sql, database, pid } of log.take()) {
    const protocol = protocols.find((each) => sql.includes(`/* ${each} */`));
    if (protocol === undefined || database !== "test") continue;
    if (kind === "parse") justParsed.set(pid, sql);
    if (kind !== "execute") continue;
    if (justParsed.get(pid) !== sql) {
      reuses[protocol]++;
      if (sql.includes("notes")) reuses.tenant++;
    }
    justParsed.delete(pid);
  }
  return reuses;
}

test.each(
  rotatedRows([
    ["one server", false],
    ["a standby", true],
  ]),
)(
  "with %s, responses and tables equal those of a direct connection",
  async (_, hasStandby) => {
    await using scope = new Scope();
    const fixture = await start(scope, hasStandby);
    const logs = fixture.nodes.map((node) => new StatementLog(node));
    const comparison = new Comparison(fixture, rngOf(2 * seed + Number(hasStandby)));
    for (let round = 0; round < rounds; round++) {
      const protocol = protocols[round % protocols.length] as Protocol;
      await comparison.round(protocol, tenancies[round % tenancies.length] as Tenancy);
    }

    // The others fail, or precede the check of their plan, which takes longer on a busy machine.
    const reuses = logs.map(countReuses);
    expect(reuses.some(({ tenant }) => tenant > 0)).toBe(true);
    for (const protocol of protocols) {
      const perNode = reuses.map((counts) => counts[protocol]);
      const share = perNode.reduce((sum, count) => sum + count) / comparison.sent[protocol];
      expect(share, `the share of prepared ${protocol} statements`).toBeGreaterThan(0.05);
      expect(Math.min(...perNode), `prepared ${protocol} statements per node`).toBeGreaterThan(0);
    }
  },
  60_000 + 20_000 * rounds,
);
