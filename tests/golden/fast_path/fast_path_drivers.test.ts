/**
 * Transactions of common drivers use the fast path, even across a primary and a standby. All
 * traffic must match the general path.
 */
import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { commandComplete } from "../../../core/wire/backend.ts";
import { readyWith } from "../../../proxy/protocol/messages.ts";
import { IN_TRANSACTION } from "../../../proxy/protocol/pending_response.ts";
import { concat, Fixture } from "../fixture.ts";
import { runParameters, timeoutMs } from "../model/model_runner.ts";
import { bind, describeOf, execute, parse, query, sync } from "../model/model_scripts.ts";
import { fastPathOf } from "./fast_path_of.ts";
import {
  anyEvent,
  type Event,
  type RunOptions,
  runScenario,
  type Step,
} from "./fast_path_runner.ts";

const [read, write, nextval] = [
  "SELECT n FROM t",
  "INSERT INTO t VALUES ($1)",
  "SELECT nextval('s')",
];
const setLocal = "SET LOCAL statement_timeout = '5'";
const serializable = "BEGIN ISOLATION LEVEL SERIALIZABLE";
const transactions = [
  ["BEGIN", read, write, read, "COMMIT"],
  ["BEGIN", read, "SELECT $1", "COMMIT"],
  ["BEGIN", write, "SELECT $1", "ROLLBACK"],
  ["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", read, "SELECT $1", "COMMIT"],
  [serializable, read, write, "COMMIT"],
  ["BEGIN", nextval, write, "COMMIT"],
  ["BEGIN", setLocal, read, "COMMIT"],
  [read, write, nextval],
];
const texts = [...new Set(transactions.flat())];
const nameOf = (sql: string) => `s${texts.indexOf(sql)}`;

/** How drivers send a statement. pgjdbc and Npgsql send a BEGIN in front of the first statement. */
const drivers = {
  "libpq, simple": (sql: string, value: number) => [query(sql.replace("$1", String(value)))],
  "libpq, extended": (sql: string, value: number) => [parse("", sql), ...run("", sql, value)],
  "libpq, prepared": (sql: string, value: number) => run(nameOf(sql), sql, value),
  pgjdbc: (sql: string, value: number) => [parse("", sql), ...runByPgjdbc("", sql, value)],
  "pgjdbc, prepared": (sql: string, value: number) => runByPgjdbc(nameOf(sql), sql, value),
  Npgsql: (sql: string, value: number) =>
    /^(SELECT|INSERT|SET)/.test(sql) ? [parse("", sql), ...run("", sql, value)] : [query(sql)],
};
type Driver = keyof typeof drivers;
type SetUp = RunOptions & { readonly driver: Driver };

const bindOf = (name: string, sql: string, value: number) =>
  bind("", name, sql.includes("$1") ? [String(value)] : []);

function run(name: string, sql: string, value: number): Uint8Array[] {
  return [bindOf(name, sql, value), describeOf("P", ""), execute(""), sync];
}

function runByPgjdbc(name: string, sql: string, value: number): Uint8Array[] {
  if (sql.startsWith("BEGIN")) return [bindOf(name, sql, value), execute("")];
  return [bindOf(name, sql, value), execute("", sql === "SELECT $1" ? 0 : 1), sync];
}

/** The chunks that the driver sends for these statements, each before it waits. */
function chunksOf({ driver }: SetUp, sqls: readonly string[], values: readonly number[] = []) {
  const chunks = sqls.map((sql, at) => concat(drivers[driver](sql, values[at] ?? 1)));
  if (driver.startsWith("libpq") || !sqls[0]?.startsWith("BEGIN")) return chunks;
  return [concat(chunks.slice(0, 2)), ...chunks.slice(2)];
}

const stepsOf = (setUp: SetUp, all: readonly (readonly string[])[]): Step[] =>
  all.flatMap((sqls) => chunksOf(setUp, sqls).map((chunk): Step => [chunk]));
const prepare = texts.map((sql): Step => [concat([parse(nameOf(sql), sql), sync])]);
/** Each kind of request has come often enough to be relayed. */
const learned = (setUp: SetUp): Step[] => [
  ...(setUp.driver.endsWith("prepared") ? prepare : []),
  ...[1, 2, 3, 4].flatMap(() => stepsOf(setUp, transactions)),
];

const clusters: RunOptions[] = [
  { nodes: 1 },
  { nodes: 2 },
  { nodes: 2, settings: { disable_load_balance_on_write: "off" } },
];
const setUps = (Object.keys(drivers) as Driver[]).flatMap((driver) =>
  clusters.flatMap((cluster) =>
    [false, true].map((shares): SetUp => ({ ...cluster, driver, shares })),
  ),
);

function expectSame(given: SetUp, later: readonly Step[]) {
  const setUp = { ...given, slowClientReads: true, mindsQueries: true };
  const steps = [...learned(setUp), ...later];
  const { received, stepsInTransactions: splitSteps } = runScenario(setUp, steps, "fast");
  // The relay's late BEGIN holds without a Sync, also when the primary is lost before the statement after it is answered.
  expect(received).toEqual(runScenario({ ...setUp, splitSteps }, steps, "uncached").received);
}

test.each(setUps)("each request uses the fast path: %j", (setUp) => {
  // A block that moves to the primary continues on the general path.
  const usesBoth = ([begin, ...rest]: readonly string[]) =>
    begin === "BEGIN" &&
    (rest[0] === read ? rest.includes(write) : setUp.settings !== undefined && rest[0] !== nextval);
  const steps = stepsOf(
    setUp,
    transactions.filter((sqls) => setUp.nodes === 1 || !usesBoth(sqls)),
  );
  const fastPathCountOf = (...more: Step[]) =>
    runScenario(setUp, [...learned(setUp), ...steps, ...more], "fast").relayed;
  expect(fastPathCountOf(...steps) - fastPathCountOf()).toBe(steps.length);
  expectSame(setUp, steps);
});

test.each(setUps.filter(({ driver }) => driver === "libpq, prepared"))(
  "a server refuses a value for BEGIN or COMMIT: %j",
  (setUp) => {
    const withValue = (sql: string): Step => [concat(run(nameOf(sql), "$1", 1))];
    const reads = stepsOf(setUp, [["BEGIN", read]]);
    expectSame(setUp, [...reads, withValue("COMMIT"), ...stepsOf(setUp, [["ROLLBACK"]])]);
    expectSame(setUp, [withValue("BEGIN"), ...reads]);
  },
);

test.each(setUps.filter(({ driver }) => driver.startsWith("pgjdbc")))(
  "a first statement that is lost with the primary leaves a failed transaction: %j",
  (setUp) => {
    const [first] = chunksOf(setUp, ["BEGIN", write]);
    const steps: Step[] = [...learned(setUp), [first as Uint8Array, "a lost primary"]];
    for (const variant of ["fast", "general", "uncached"] as const)
      expect([
        variant,
        runScenario(setUp, steps, variant).received.output["client"]?.at(-1),
      ]).toEqual([variant, "E"]);
  },
);

describe("the unnamed statement after a deferred BEGIN", () => {
  const setUpOf = (driver: Driver): SetUp => ({ nodes: 2, driver, shares: false });

  test("is not parsed again if it followed the BEGIN", () => {
    const [first] = chunksOf(setUpOf("Npgsql"), ["BEGIN", read]);
    expectSame(setUpOf("Npgsql"), [[first as Uint8Array, "the unnamed statement"]]);
  });

  test.each([false, true])("is on no server if it is the BEGIN, with shares = %p", (shares) => {
    const setUp = { ...setUpOf("libpq, extended"), shares };
    const [begin] = chunksOf(setUp, ["BEGIN"]);
    expectSame(setUp, [[begin as Uint8Array, "nothing", "a Describe of it"]]);
  });

  test("is parsed again if the BEGIN has replaced it on the server", () => {
    const setUp = setUpOf("libpq, prepared");
    const unnamed = stepsOf(setUpOf("libpq, extended"), [["SELECT $1"]]);
    const round = [...unnamed, ...stepsOf(setUp, [["BEGIN", read, "COMMIT"]])];
    expectSame(setUp, [...round, ...round, ...round, ...round, [concat(run("", "$1", 1))]]);
  });
});

// Npgsql sends no cancel request before it has read that answer.
test.each(setUps.filter(({ driver }) => driver === "Npgsql"))(
  "a Query with BEGIN is answered while the statement after it runs: %j",
  (setUp) => {
    const fixture = new Fixture(setUp);
    for (const [chunk] of learned(setUp)) {
      fixture.send(chunk);
      fixture.settle();
    }
    const before = fixture.seen.length;
    fixture.send(chunksOf(setUp, ["BEGIN", write])[0] as Uint8Array);
    const isLate = setUp.nodes > 1;
    if (!isLate) for (const node of fixture.nodes) fixture.receive(node, 1);
    const begun = concat([commandComplete("BEGIN"), readyWith(IN_TRANSACTION)]);
    expect(fixture.seen.subarray(before)).toEqual(begun);
    expect(fastPathOf(fixture.session)?.bypassesSession).toBe(true);
  },
);

test(
  "any transactions and events in any order",
  async () => {
    const rareEvent = fc.oneof(anyEvent, fc.constant<Event>("nothing"));
    const first = fc.constantFrom<Event>("nothing", "the primary's answer", "the standby's answer");
    const events = fc.array(fc.tuple(fc.nat(9), first, rareEvent, rareEvent), { minLength: 5 });
    const transaction = fc.tuple(fc.constantFrom(...transactions), events);
    const program = fc.array(transaction, { minLength: 1, maxLength: 5, size: "max" });
    await fc.assert(
      fc.property(fc.constantFrom(...setUps), program, (setUp, all) => {
        const steps = all.flatMap(([sqls, each]) =>
          chunksOf(
            setUp,
            sqls,
            each.map(([value]) => value),
          ).map((chunk, at): Step => {
            const [, response, before, after] = each[at] as (typeof each)[number];
            return [chunk, [response, before], after];
          }),
        );
        expectSame(setUp, steps);
      }),
      runParameters(3),
    );
  },
  timeoutMs,
);
