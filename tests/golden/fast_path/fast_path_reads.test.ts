/** Repeated reads use the fast path. All traffic must match the general path under any events. */
import { expect, test } from "bun:test";
import * as fc from "fast-check";
import { nodeId } from "../../../core/base/state.ts";
import { SharedFastPathCache } from "../../../proxy/session/forwarding/fast_path/fast_path_cache.ts";
import { casesForRow } from "../../runs.ts";
import { concat, Fixture } from "../fixture.ts";
import { runParameters, timeoutMs } from "../model/model_runner.ts";
import { bind, execute, parse, query, sync } from "../model/model_scripts.ts";
import {
  allEvents,
  anyEvent,
  type Event,
  runScenario as playRequests,
  type Variant,
} from "./fast_path_runner.ts";

const reads = {
  simple: (value: number) => query(`SELECT ${value}`),
  extended: (value: number) =>
    concat([parse("", "SELECT $1"), bind("", "", [String(value)]), execute(""), sync]),
  prepared: (value: number) => concat([bind("", "s", [String(value)]), execute(""), sync]),
};
const otherReads = [
  () => query("SELECT n FROM t"),
  () => concat([parse("", "SELECT n FROM t"), bind("", ""), execute(""), sync]),
];
/** With `mixed` the value chooses one of five kinds of reads. */
type Protocol = keyof typeof reads | "mixed";
const mixedReads = [...Object.values(reads), ...otherReads];
const readOf = (protocol: Protocol, value: number): Uint8Array =>
  protocol === "mixed"
    ? (mixedReads[value % mixedReads.length]?.(value) as Uint8Array)
    : reads[protocol](value);

/** A read with this value, and the events before and after its response. */
type Step = readonly [value: number, before: Event, after: Event];
type Played = {
  readonly nodes: number;
  readonly shares: boolean;
  readonly protocol: Protocol;
  readonly steps: readonly Step[];
};

function runScenario({ nodes, shares, protocol, steps }: Played, relays: boolean) {
  const requests = steps.map(([value, ...events]) => [readOf(protocol, value), ...events] as const);
  return playRequests({ nodes, shares }, requests, relays ? "fast" : "general");
}

const calm = (count: number): Step[] =>
  Array.from({ length: count }, (_, at) => [10 ** at, "nothing", "nothing"]);
const protocols = Object.keys(reads) as Protocol[];

const setUps = protocols.flatMap((protocol) =>
  [1, 2].flatMap((nodes) =>
    [false, true].map((shares) => ({
      protocol,
      nodes,
      shares,
    })),
  ),
);

test.each(setUps)("each event during a fast-path read: %j", (setUp) => {
  // Adjacent set-ups differ only in `shares`, and get the same events.
  for (const event of casesForRow(allEvents, Math.floor(setUps.indexOf(setUp) / 2))) {
    for (const step of [[7, event, "nothing"] as const, [7, "nothing", event] as const]) {
      const scenario = { ...setUp, steps: [...calm(6), step, ...calm(3)] };
      const { received, relayed } = runScenario(scenario, true);
      expect(relayed, event).toBeGreaterThan(0);
      expect(received, event).toEqual(runScenario(scenario, false).received);
    }
  }
});

test.each(setUps.filter(({ shares }) => shares))(
  "each event while a client's first fast-path read waits for a connection: %j",
  ({ protocol, ...cluster }) => {
    const read = (value: number) => readOf(protocol, value);
    const commonRequests = new SharedFastPathCache();
    playRequests({ ...cluster, commonRequests }, [[read(1)], [read(2)]], "fast");

    const playAll = (event: Event, variant: Variant) =>
      playRequests(
        { ...cluster, commonRequests },
        [
          [read(1)],
          [read(2)],
          [query("SELECT true"), "nothing", "no free connection"],
          [read(1), event, "a free connection"],
          [read(20)],
          [read(300)],
        ],
        variant,
      );
    expect(playAll("nothing", "fast").relayed).toBe(3);
    for (const event of allEvents)
      expect(playAll(event, "fast").received, event).toEqual(playAll(event, "uncached").received);
  },
);

/** Repeats each kind often enough to use the fast path. */
const eachKind: Step[] = Array.from({ length: 35 }, (_, value) => [value, "nothing", "nothing"]);
const mixedSetUps = setUps
  .filter(({ protocol }) => protocol === "simple")
  .map((setUp) => ({ ...setUp, protocol: "mixed" as Protocol }));

test.each(mixedSetUps)("alternating reads use the fast path: %j", (setUp) => {
  const before = runScenario({ ...setUp, steps: eachKind }, true).relayed;
  expect(runScenario({ ...setUp, steps: [...eachKind, ...eachKind] }, true).relayed).toBe(
    before + eachKind.length,
  );
});

test("a statement that a shared connection lacked is checked again before it uses the fast path", () => {
  const steps: Step[] = [
    ...eachKind,
    [0, "nothing", "connections without statements"],
    [0, "nothing", "nothing"],
    [2, "nothing", "a closed statement"],
    [0, "nothing", "nothing"],
    [2, "nothing", "nothing"],
  ];
  const scenario = { protocol: "mixed" as Protocol, nodes: 2, shares: true, steps };
  expect(runScenario(scenario, true).received).toEqual(runScenario(scenario, false).received);
});

test(
  "any events in any order",
  async () => {
    const steps = fc.array(fc.tuple(fc.nat(99_999), anyEvent, anyEvent), {
      minLength: 8,
      maxLength: 24,
      size: "max",
    });
    const setUp = fc.oneof(fc.constantFrom(...setUps), fc.constantFrom(...mixedSetUps));
    await fc.assert(
      fc.property(setUp, steps, (setUp, others) => {
        const first = setUp.protocol === "mixed" ? eachKind : calm(5);
        const scenario = { ...setUp, steps: [...first, ...others] };
        expect(runScenario(scenario, true).received).toEqual(runScenario(scenario, false).received);
      }),
      runParameters(),
    );
  },
  timeoutMs,
);

test("a driver's first Parse of a read leaves the routes of other reads cached", () => {
  const fixture = new Fixture({ nodes: 2 });
  for (const bytes of [reads.simple(1), reads.simple(2), reads.extended(3)]) {
    fixture.send(bytes);
    fixture.settle();
  }
  expect(
    fixture.router.stateless.dependenciesOf(fixture.router.analysis("SELECT 1"), nodeId(1)),
  ).toBeDefined();
});
