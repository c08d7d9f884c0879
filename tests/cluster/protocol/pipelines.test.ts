/**
 * Differential test: generated conversations go, byte for byte the same, to a PostgreSQL and
 * through pgpool to a primary with a standby, and the responses are compared message by message.
 *
 *  The standby has applied whatever is committed (remote_apply), so that where a read went cannot
 *  matter. Only unavoidable differences are ignored: see `normalize`.
 *
 *
 *   FC_RUNS=10000 FC_SEED=7 bun test tests/cluster/protocol/pipelines.test.ts
 *
 *  A report names the seed and the path of its conversation, which reproduce it:
 *
 *
 *   FC_SEED=9 FC_PATH=41:0:2 bun test tests/cluster/protocol/pipelines.test.ts -t "others use"
 */

import { afterAll, beforeAll, test } from "bun:test";
import * as fc from "fast-check";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { frameOf } from "../../../core/wire/frame.ts";
import { traceBackend, traceFrontend } from "../../core/wire/trace.ts";
import { propertyRuns } from "../../runs.ts";
import { diagnostics } from "../harness/diagnostics.ts";
import {
  type ConfigValue,
  defaultChecks,
  eventually,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  type RawFrame,
  Scope,
  superuser,
  type Target,
} from "../harness/harness.ts";
import { cleanup, query, type Step, sequence } from "./pipelines_generator.ts";
import { restore, setUp } from "./pipelines_sql.ts";

const { FC_SEED, FC_RUNS, FC_PATH, FC_DEADLINE_MS } = process.env;
const runs = Number(FC_RUNS ?? 200);
/** The gate asks the same questions each time; others by hand, as above. */
const seed = Number(FC_SEED ?? 20_261_122);
/** Conversations at the same time, each in a database of its own. */
const workers = 6;

type Variant = {
  readonly name: string;
  readonly share: number;
  readonly raw?: true;
  /** Other clients use the same few connections, and leave them otherwise than they were. */
  readonly shared?: true;
  readonly config: Readonly<Record<string, ConfigValue>>;
};
/** Weight 0 leaves the primary no reads, but where they must not go elsewhere. */
const variants: readonly Variant[] = [
  {
    name: "reads on the standby",
    share: 3,
    config: { disable_load_balance_on_write: "transaction" },
  },
  {
    name: "each statement chooses",
    share: 2,
    config: { statement_level_load_balance: true, backend_weight0: 1 },
  },
  {
    name: "reads on the primary after a write",
    share: 1,
    config: { disable_load_balance_on_write: "always" },
  },
  {
    name: "reads answered from memory",
    share: 2,
    config: { memory_cache_enabled: true, disable_load_balance_on_write: "transaction" },
  },
  { name: "raw mode", share: 1, raw: true, config: { backend_clustering_mode: "raw" } },
  {
    name: "connections that others use, too",
    share: 3,
    shared: true,
    config: {
      pool_mode: "transaction",
      default_pool_size: 3,
      disable_load_balance_on_write: "transaction",
    },
  },
];

let scope: Scope;
let alone: Postgres;
let servers: readonly Postgres[];
let pgpools: readonly Pgpool[];

const settings = {
  max_prepared_transactions: 40,
  lock_timeout: "5s",
  // The record of a rollback is soon with the standby, and so are its locks gone.
  wal_writer_delay: "10ms",
  autovacuum: "off",
  hot_standby_feedback: "on",
};

beforeAll(async () => {
  scope = new Scope();
  const databases = Array.from({ length: workers }, (_, worker) => `w${worker}`);
  alone = await Postgres.create(scope, { settings, databases });
  const primary = await Postgres.create(scope, { settings, databases });
  for (const database of databases) {
    for (const server of [alone, primary]) {
      for (const statement of setUp) await server.sql(statement, database);
    }
  }
  const standby = await primary.createSynchronousStandby();
  servers = [primary, standby];
  pgpools = await Promise.all(
    variants.map(async ({ raw, config }) => {
      const backends = (raw ? [primary] : [primary, standby]).map(({ host, port }, id) => ({
        host,
        port,
        weight: id,
      }));
      const pgpool = await Pgpool.create(scope, {
        backends,
        config: { ...defaultChecks, num_init_children: workers + 2, ...config },
      });
      await pgpool.untilServing("w0");
      return pgpool;
    }),
  );
}, 300_000);
afterAll(() => scope.close());

// ---------------------------------------------------------------- a conversation

/** No answer may take longer, however busy the machine is. */
const deadlineMs = Number(FC_DEADLINE_MS ?? 15_000);

/** What a client was told; `ended`: and then the connection was closed. */
type Received = { readonly lines: readonly string[]; readonly ended: boolean };

/** A client of pgpool or PostgreSQL, reused until a sequence disconnects it. */
class PipelineClient {
  readonly #target: Target;
  readonly #database: string;
  readonly #parameters: Record<string, string>;
  #client: RawClient | undefined;

  constructor(target: Target, database: string, parameters: Record<string, string>) {
    this.#target = target;
    this.#database = database;
    this.#parameters = parameters;
  }

  /** Says all steps and returns what was answered: to the row that holds `marker`, if all goes well. */
  async hold(steps: readonly Step[], marker: string): Promise<Received> {
    const received: RawFrame[] = [];
    try {
      await this.#hold(steps, marker, received);
    } catch (error) {
      const others = String(error).includes(" within ")
        ? await diagnostics(this.#target, servers)
        : [];
      // At once, as the next tries to make it smaller may take longer than the test has.
      if (others.length > 0) console.error([error, ...others].join("\n"));
      this.leave(); // what is still to come must not be taken for the next answers
      return {
        lines: [...inOrder(received).map(normalize), [error, ...others].join("\n")],
        ended: true,
      };
    }
    return { lines: inOrder(received).map(normalize), ended: this.#client?.ended === true };
  }

  async #hold(steps: readonly Step[], marker: string, received: RawFrame[]): Promise<void> {
    this.#client ??= await RawClient.login(
      this.#target,
      { user: superuser, database: this.#database, parameters: this.#parameters },
      deadlineMs,
    );
    const client = this.#client;
    let ready = 0;
    let pending = 0;
    const read = async (enough: (responses: number, failed: boolean) => boolean) => {
      let failed = false;
      for (let responses = 0; !enough(responses, failed); responses++) {
        const response = await client.next();
        if (response === undefined) return;
        received.push(response);
        if (response.type === "Z") ready++;
        failed ||= response.type === "E";
      }
    };
    let failedBefore = false;
    for (const { messages, ready: earned, wait } of steps) {
      client.send(...messages);
      pending += earned;
      if (wait === "ready") await read(() => ready >= pending);
      else if (wait === "answer" && !failedBefore) await read((responses) => responses > 0);
      failedBefore = wait === "answer" && (failedBefore || received.at(-1)?.type === "E");
    }
    client.send(query(`SELECT '${marker}'`));
    const isMarker = ({ type, body }: RawFrame) => type === "D" && body.includes(marker);
    for (let seen = false; ;) {
      const response = await client.next();
      if (response === undefined) break;
      received.push(response);
      seen ||= isMarker(response);
      if (seen && response.type === "Z") break;
    }
  }

  leave(): void {
    this.#client?.destroy();
    this.#client = undefined;
  }
}

/**
 * With notifications in front of the next ReadyForQuery. PostgreSQL sends them earlier when it has to wait for
 * the client's next message, which depends on how the bytes travel. The parameters that an error has undone stand
 * at the end of the failed transaction: after an error on a standby the primary reports them a moment later.
 */
function inOrder(received: readonly RawFrame[]): readonly RawFrame[] {
  const lines: RawFrame[] = [];
  const notifications: RawFrame[] = [];
  const reports: RawFrame[] = [];
  for (const each of received) {
    if (each.type === "A") notifications.push(each);
    else if (each.type === "S") reports.push(each);
    else if (each.type !== "Z") lines.push(each);
    else {
      const hasFailed = each.body.toString() === "E";
      lines.push(...(hasFailed ? [] : reports.splice(0)), ...notifications.splice(0), each);
    }
  }
  return [...lines, ...reports, ...notifications];
}

/**
 * One line for each message, without what differs between any two servers: the numbers of tables,
 * which depend on what was created before; the process id in a notification; the page of a row that
 * was waited for; and the place in PostgreSQL's source that an error comes from, since some errors are pgpool's own, in its words.
 */
function normalize({ type, body }: RawFrame): string {
  const raw = frame(type, body);
  if (type === "A") raw.fill(0, 5, 9);
  if (type === "T") hideTables(raw);
  if (type === "d") return `B\tCopyData\t${body.toString("utf8")}`;
  const line = traceBackend(frameOf(raw), { regress: type === "E" || type === "N" });
  return line.replace(sourcePlace, "").replace(rowPlace, "tuple (p,n)");
}

/** An error of pgpool's own has at most the name of the function, which drivers check. */
const sourcePlace = /( F "SSSS" L "SSSS")? R "SSSS"/;
/** Where a row lies that was waited for, in the words of an error's context. */
const rowPlace = /tuple \(\d+,\d+\)/;

function hideTables(raw: Buffer): void {
  let at = 7;
  for (let columns = raw.readUInt16BE(5); columns > 0; columns--) {
    at = raw.indexOf(0, at) + 1;
    raw.fill(0, at, at + 4);
    at += 18;
  }
}

/**
 * A message in a failed transaction may be wrong for another reason too: which of the two the client
 * gets may differ if a statement or portal must be looked up on another node. A finished portal no
 * longer exists if pgpool has answered its BEGIN or moved its block.
 */
function isSame(expected: string, received = ""): boolean {
  const isError = (line: string) => line.includes("ErrorResponse");
  const aborted = expected.includes('"25P02"') || received.includes('"25P02"');
  const isFinished = /"55000".*cannot be run/.test(expected) && received.includes('"34000"');
  return expected === received || isFinished || (aborted && isError(expected) && isError(received));
}

/**
 * A server that closes while there is something unread resets the connection: what it said last may
 * never arrive, at the client or at pgpool, which then says that it has lost the server. What did
 * arrive must be the same.
 */
function areSame(expected: Received, received: Received): boolean {
  // PostgreSQL itself waits when the client has bound a COPY again and sends no data.
  const [direct, proxied] = [expected, received].map(beforeDeadline);
  if (direct && proxied) return areSame(direct, proxied);
  if (!expected.ended) {
    if (received.ended || expected.lines.length !== received.lines.length) return false;
    return expected.lines.every((line, i) => isSame(line, received.lines[i]));
  }
  const lost = received.lines.findIndex((line) => line.includes(lostServer));
  if (lost < 0 && !received.ended) return false;
  const arrived = received.lines.slice(0, lost < 0 ? undefined : lost);
  const common = Math.min(expected.lines.length, arrived.length);
  return expected.lines.slice(0, common).every((line, i) => isSame(line, arrived[i]));
}

/** Undefined unless the client has waited in vain. */
function beforeDeadline({ lines }: Received): Received | undefined {
  const hasWaited = /^Error: .* within \d+ ms/.test(lines.at(-1) ?? "");
  return hasWaited ? { lines: lines.slice(0, -1), ended: false } : undefined;
}

const lostServer = 'M "unable to read data from DB node';

/** Both conversations, for whoever must understand a difference. */
function report(steps: readonly Step[], expected: readonly string[], received: readonly string[]) {
  const longer = expected.length > received.length ? expected : received;
  const wrong = longer.findIndex((_, index) => !isSame(expected[index] ?? "", received[index]));
  const around = (lines: readonly string[]) =>
    lines
      .slice(0, wrong + 6)
      .map((line, index) => `${index === wrong ? "->" : "  "} ${line}`)
      .slice(Math.max(0, wrong - 60));
  const output = steps.flatMap(({ messages, wait }) => [
    ...messages.map((raw) => `   ${traceFrontend(frameOf(raw))}`),
    ...(wait === "nothing" ? [] : [`   (waits: ${wait})`]),
  ]);
  const parts = [
    ["the client said:", ...output],
    ["PostgreSQL answered:", ...around(expected)],
    ["through pgpool:", ...around(received)],
  ];
  return [`answer ${wrong} differs`, ...parts.flat()].join("\n").replaceAll("\t", " ");
}

/**
 * Clients of the same user and database, who say what would hurt another one that noticed: settings,
 * statements of the names that it uses, and nothing for a while.
 */
class BackgroundClients {
  #isOver = false;
  readonly #all: readonly Promise<void>[];

  constructor(target: Target, database: string) {
    this.#all = [1, 2, 3].map((number) => this.#live(target, database, number));
    for (const each of this.#all) each.catch(() => {}); // `leave` tells
  }

  async #live(target: Target, database: string, number: number): Promise<void> {
    const client = await RawClient.login(target, { user: superuser, database }, deadlineMs);
    const texts = [
      `SET extra_float_digits = ${number}`,
      `PREPARE s1 AS SELECT 'of neighbour ${number}'`,
      "BEGIN; SELECT pg_sleep(0.002)",
      "COMMIT",
      `SET application_name = 'neighbour ${number}'`,
      "DEALLOCATE s1",
      "RESET ALL",
    ];
    for (let i = 0; !this.#isOver; i++) await client.rows(texts[i % texts.length] ?? "");
    await client.terminate();
  }

  async leave(): Promise<void> {
    this.#isOver = true;
    await Promise.all(this.#all);
  }
}

/** The names of prepared transactions are the server's: each worker has its own. */
function stepsFor(steps: readonly Step[], worker: number): readonly Step[] {
  const digit = "0".charCodeAt(0) + worker;
  return steps.map((step) => ({
    ...step,
    messages: step.messages.map((raw) => withDigit(raw, digit)),
  }));
}

const afterwards: readonly Step[] = [
  { messages: cleanup, ready: 0, wait: "nothing" },
  { messages: restore.map((text) => query(text)), ready: 0, wait: "nothing" },
];

const placeholder = Buffer.from("'g$W'");
function withDigit(raw: Uint8Array, digit: number): Uint8Array {
  const at = Buffer.from(raw.buffer, raw.byteOffset, raw.length).indexOf(placeholder);
  if (at < 0) return raw;
  const copy = raw.slice();
  // As long as before: 'g$3'.
  copy[at + 3] = digit;
  return copy;
}

/** RESET and DISCARD ALL return to these values. */
const startupParameters = {
  application_name: "started",
  DateStyle: "German, DMY",
  options: "-c extra_float_digits=-1",
};

class ClientPair {
  readonly #worker: number;
  readonly #direct: PipelineClient;
  readonly #proxied: PipelineClient;
  #count = 0;
  /** The databases are as `restore` leaves them. */
  #clean = false;

  constructor(pgpool: Pgpool, worker: number) {
    this.#worker = worker;
    const database = `w${worker}`;
    const parameters = worker % 2 === 0 ? {} : startupParameters;
    this.#direct = new PipelineClient({ host: alone.host, port: alone.port }, database, parameters);
    this.#proxied = new PipelineClient(pgpool.tcp, database, parameters);
  }

  /** Rejects with a report when the two answer differently. */
  async check(sequence: readonly Step[]): Promise<void> {
    if (!this.#clean) await this.#cleanUp();
    this.#clean = false;
    const [expected, received] = await this.#both(sequence);
    const same = areSame(expected, received);
    this.#clean = same && !expected.ended;
    if (!this.#clean) this.leave();
    if (!same) throw new Error(report(sequence, expected.lines, received.lines));
  }

  /** On new connections; those given up may hold locks for another moment. */
  async #cleanUp(): Promise<void> {
    const failed = (lines: readonly string[]) =>
      lines.filter((line) => line.includes("ErrorResponse") && !line.includes('"42704"')).length;
    await eventually(
      () => this.#both([]),
      (both) => both.every(({ lines, ended }) => !ended && failed(lines) === 0),
      { what: "a clean database" },
    );
  }

  async #both(sequence: readonly Step[]): Promise<readonly [Received, Received]> {
    const steps = stepsFor([...sequence, ...afterwards], this.#worker);
    const marker = `end of ${++this.#count}`;
    return await Promise.all([this.#direct.hold(steps, marker), this.#proxied.hold(steps, marker)]);
  }

  leave(): void {
    this.#direct.leave();
    this.#proxied.leave();
  }
}

/**
 * Without what another connection cannot know: which number a sequence has given last, and what a
 * cursor returned that is gone. A temporary table hides no other one: whether a statement that was
 * prepared before sees it depends on whether its server process has ever had such a table.
 */
const movable = (steps: readonly Step[]): readonly Step[] =>
  withoutEarlyErrors(steps).map((step) => ({
    ...step,
    messages: step.messages.map((raw) => {
      const hasName = raw[0] === FRONTEND.Parse && raw[5] !== 0; // a Parse that outlives its cursor
      const named = replaced(raw, "TEMP TABLE t AS", "TEMP TABLE q AS");
      const moved = replaced(named, "currval(", "nextval(");
      return hasName ? replaced(moved, "FETCH ", "CLOSE ") : moved;
    }),
  }));

const invalidating = /search_path = pg_catalog|DROP TABLE|ALTER TABLE|TEMP/;

/**
 * The Parse or Bind of an EXECUTE prepares its statement again, so an invalidated one reports its
 * error before the Execute. Where that is possible, such an EXECUTE names a missing statement.
 */
function withoutEarlyErrors(steps: readonly Step[]): readonly Step[] {
  const text = Buffer.concat(steps.flatMap(({ messages }) => messages)).toString("latin1");
  if (!invalidating.test(text)) return steps;
  const renamed = (raw: Uint8Array) =>
    raw[0] === FRONTEND.Parse ? replaced(raw, "\0EXECUTE s", "\0EXECUTE x") : raw;
  return steps.map((step) => ({ ...step, messages: step.messages.map(renamed) }));
}

function replaced(raw: Uint8Array, from: string, to: string): Uint8Array {
  const at = Buffer.from(raw.buffer, raw.byteOffset, raw.length).indexOf(from);
  if (at < 0) return raw;
  const copy = raw.slice();
  copy.set(Buffer.from(to), at);
  return copy;
}

/** `count` sequences, shared out to the workers; each has its own stream of chance. */
async function compare(
  pgpool: Pgpool,
  seed: number,
  count: number,
  isShared: boolean,
): Promise<void> {
  const work = async (worker: number) => {
    const share = Math.floor((count + worker) / workers);
    const selected = FC_RUNS === undefined ? propertyRuns(share) : { numRuns: share, path: "" };
    const { numRuns, path } = FC_PATH === undefined ? selected : { numRuns: 1, path: FC_PATH };
    if (numRuns === 0) return;
    const pair = new ClientPair(pgpool, worker);
    const neighbours = isShared ? new BackgroundClients(pgpool.tcp, `w${worker}`) : undefined;
    const output = isShared ? movable : (steps: readonly Step[]) => steps;
    try {
      await fc.assert(
        fc.property(sequence, (steps) => pair.check(output(steps))),
        {
          seed: FC_PATH === undefined ? seed + worker : seed,
          path,
          numRuns,
          noDefaultPlugins: true,
          plugins: [() => ({ onAllRunsComplete: throwReport })],
        },
      );
    } finally {
      pair.leave();
      await neighbours?.leave();
    }
  };
  // A report does not tell whether its client had start-up parameters, so both kinds play it.
  const working = FC_PATH === undefined ? workers : 2;
  const all = await Promise.allSettled(Array.from({ length: working }, (_, i) => work(i)));
  const failures = all.filter((result) => result.status === "rejected");
  if (failures.length > 0)
    throw new Error(failures.map(({ reason }) => reason.message).join("\n\n"));
}

/** In place of the bytes of the messages, what they mean. */
function throwReport(details: fc.RunDetails<[steps: readonly Step[]]>): void {
  if (!details.failed) return;
  const { seed, counterexamplePath, numShrinks, errorInstance } = details;
  const words = errorInstance instanceof Error ? errorInstance.message : String(errorInstance);
  const which = `FC_SEED=${seed} FC_PATH=${counterexamplePath}`;
  throw new Error(`${which}, made smaller ${numShrinks} times\n${words}`);
}

const shares = variants.reduce((sum, { share }) => sum + share, 0);
for (const [index, { name, share, shared = false }] of variants.entries()) {
  const count = Math.ceil((runs * share) / shares);
  test(
    `conversations are the same with ${name} (seed ${seed})`,
    () => compare(pgpools[index] as Pgpool, seed, count, shared),
    60_000 + count * 1_000,
  );
}
