/**
 * Stateless writes and transactions are sent as whole requests and use the fast path when repeated.
 * All traffic must match the general path.
 */
import { expect, test } from "bun:test";
import * as fc from "fast-check";
import { nodeId } from "../../../core/base/state.ts";
import { casesForRow } from "../../runs.ts";
import { concat, Fixture } from "../fixture.ts";
import { runParameters, timeoutMs } from "../model/model_runner.ts";
import { bind, describeOf, execute, parse, query, sync } from "../model/model_scripts.ts";
import {
  allEvents,
  anyEvent,
  type RunOptions,
  runScenario,
  type Step,
} from "./fast_path_runner.ts";

/** A write that commits at once, and a transaction that reads before and after its write. */
const texts = [
  ...["INSERT INTO t VALUES ($1)", "BEGIN", "SELECT n FROM t", "INSERT INTO t VALUES ($1)"],
  ...["SELECT n FROM t", "SELECT 1/$1", "COMMIT"],
];
const nameOf = (sql: string) => `s${texts.indexOf(sql)}`;
const valuesOf = (sql: string, value: number) => (sql.includes("$1") ? [String(value)] : []);
const protocols = {
  simple: (sql: string, value: number) =>
    query(sql.replace("1/$1", value === 0 ? "1/0" : "7").replace("$1", String(value))),
  extended: (sql: string, value: number) =>
    concat([parse("", sql), bind("", "", valuesOf(sql, value)), execute(""), sync]),
  prepared: (sql: string, value: number) =>
    concat([bind("", nameOf(sql), valuesOf(sql, value)), execute(""), sync]),
};
type Protocol = keyof typeof protocols;
type SetUp = RunOptions & { readonly protocol: Protocol };

const prepare: Step[] = [...new Set(texts)].map((sql) => [
  concat([parse(nameOf(sql), sql), describeOf("S", nameOf(sql)), sync]),
]);
const round = (protocol: Protocol, value = 1): Step[] =>
  texts.map((sql) => [protocols[protocol](sql, value)]);
/** Each kind of request has come often enough to be relayed. */
const learned = (protocol: Protocol): Step[] => [
  ...(protocol === "prepared" ? prepare : []),
  ...Array.from({ length: 5 }, (_, at) => round(protocol, at + 1)).flat(),
];

const clusters: RunOptions[] = [
  { nodes: 1 },
  { nodes: 2, settings: { load_balance_mode: "off" } },
  { nodes: 2, slowClientReads: true },
  { nodes: 2, settings: { load_balance_transactions: "read_only" } },
];
const setUps: SetUp[] = clusters.flatMap((cluster) =>
  (Object.keys(protocols) as Protocol[]).flatMap((protocol) => [
    { ...cluster, protocol },
    { ...cluster, protocol, shares: true },
  ]),
);

function expectSame(setUp: SetUp, steps: readonly Step[], what?: string) {
  const { received } = runScenario(setUp, steps, "uncached");
  expect(runScenario(setUp, steps, "general").received, what).toEqual(received);
  expect(runScenario(setUp, steps, "fast").received, what).toEqual(received);
}

test.each(setUps)("a whole transaction uses the fast path: %j", (setUp) => {
  const first = learned(setUp.protocol);
  const before = runScenario(setUp, first, "fast").relayed;
  const after = runScenario(setUp, [...first, ...round(setUp.protocol)], "fast").relayed;
  // A block that moves from the standby to the primary continues on the general path.
  const moves = setUp.nodes > 1 && setUp.settings === undefined;
  expect(after - before).toBe(moves ? 3 : texts.length);
});

test.each(setUps)("a statement fails in a fast-path transaction: %j", (setUp) => {
  const { protocol } = setUp;
  expectSame(setUp, [...learned(protocol), ...round(protocol, 0), ...round(protocol)]);
});

test.each(setUps.filter(({ settings }) => settings?.["load_balance_mode"] === undefined))(
  "each event during a transaction: %j",
  (setUp) => {
    const first = learned(setUp.protocol);
    const steps = round(setUp.protocol);
    // The set-ups take turns in the statements, as all pairs would take a minute.
    const row = setUps.indexOf(setUp);
    // Adjacent set-ups differ only in `shares`, and get the same events.
    for (const event of casesForRow(allEvents, Math.floor(row / 2))) {
      for (const isBeforeResponse of [true, false]) {
        // Independent of the rotation, so that its parts add up to the full run.
        const at = (row + 2 * allEvents.indexOf(event) + (isBeforeResponse ? 1 : 2)) % steps.length;
        const [request] = steps[at] as Step;
        const step: Step = isBeforeResponse ? [request, event] : [request, "nothing", event];
        expectSame(setUp, [...first, ...steps.with(at, step)], `${event}, ${texts[at]}`);
      }
    }
  },
  timeoutMs,
);

test("messages that have waited find the portal of the request before them", () => {
  const steps = round("extended");
  const [commit] = steps.at(-1) as Step;
  const [write] = steps[0] as Step;
  expectSame({ nodes: 1, protocol: "extended" }, [
    ...learned("extended"),
    ...steps.slice(0, -2),
    [query("SELECT 7"), "nothing", "a slow client"],
    [query("SELECT 7")],
    [commit],
    [write, "the unnamed portal", "a quick client"],
  ]);
});

test("a COMMIT ends the transaction on a standby that is drained meanwhile", () => {
  const [insert, begin, commit] = ["INSERT INTO t VALUES (1)", "BEGIN", "COMMIT"].map(query);
  const steps = [[begin], [insert, "nothing", "a drained standby"], [commit], [insert]] as Step[];
  expectSame({ nodes: 2, protocol: "simple" }, steps);
});

test("a cached write waits for the next primary, also after a read on a standby", () => {
  const [insert, read] = ["INSERT INTO t VALUES (1)", "SELECT 1"].map(query);
  expectSame({ nodes: 2, protocol: "simple" }, [
    ...Array(20)
      .fill([[insert], [read]])
      .flat(),
    [read, "nothing", "a lost primary"],
    [insert, "a cancel request"],
    [read],
    [insert, "another primary"],
  ]);
});

test("pg_terminate_backend() goes to the server of that process, which may lack the transaction", () => {
  const fixture = new Fixture({
    nodes: 2,
    settings: { load_balance_mode: "off" },
    nodeOfPid: () => nodeId(1),
  });
  fixture.send(query("BEGIN"));
  fixture.settle();
  fixture.send(query("SELECT pg_terminate_backend(4711)"));
  expect(fixture.statements.at(-1)).toMatch(/^node 1: .*\(backend_pid\)$/);
});

test(
  "any events in any order",
  async () => {
    const step = fc.tuple(fc.nat(9), anyEvent, anyEvent);
    const steps = fc.array(step, { minLength: 4, maxLength: 24, size: "max" });
    await fc.assert(
      fc.property(fc.constantFrom(...setUps), steps, (setUp, others) => {
        const later = others.map(([value, ...events], at): Step => {
          const sql = texts[at % texts.length] as string;
          return [protocols[setUp.protocol](sql, value), ...events];
        });
        expectSame(setUp, [...learned(setUp.protocol), ...later]);
      }),
      runParameters(3),
    );
  },
  timeoutMs,
);
