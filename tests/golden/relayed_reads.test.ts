/**
 * A repeated read is relayed past the rest of the session. Whatever happens meanwhile, servers and client are
 * told the same as by a session that decides on each read.
 */
import { expect, test } from "bun:test";
import fc from "fast-check";
import { encodeBackend, errorResponse, noticeResponse } from "../../core/wire/backend.ts";
import { int32At } from "../../core/wire/bytes.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { numRuns, seed, timeoutMs } from "./model_play.ts";
import { bind, closeOf, describeOf, execute, parse, query, sync } from "./model_scripts.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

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

const notice = noticeResponse({ severity: "NOTICE", code: "00000", message: "hello" });
const farewell = errorResponse({ severity: "FATAL", code: "57P01", message: "terminating" });
const cancelled = errorResponse({ severity: "ERROR", code: "57014", message: "canceled" });
const ready = encodeBackend({ kind: "ReadyForQuery", status: "I" });

/** The node that serves the reads. */
const readerOf = (stage: Stage) => stage.nodes.at(-1) as StageNode;

const events = {
  nothing() {},
  tick: (stage) => stage.session.tick(),
  "another read": (stage) => stage.say(query("SELECT 5")),
  "a read in pieces": (stage) => stage.say(query("SELECT 5"), 7),
  "the unnamed statement": (stage) => stage.say(concat([bind("", "", ["1"]), execute(""), sync])),
  "a Describe of it": (stage) => stage.say(concat([describeOf("S", ""), sync])),
  "a closed statement": (stage) => stage.say(concat([closeOf("S", "s"), sync])),
  "another statement of that name": (stage) =>
    stage.say(concat([closeOf("S", "s"), parse("s", "SELECT $1, 3"), describeOf("S", "s"), sync])),
  begin: (stage) => stage.say(query("BEGIN")),
  commit: (stage) => stage.say(query("COMMIT")),
  "a notice of the server": (stage) => readerOf(stage).put(notice),
  "a notice of pgpool": (stage) => stage.session.aside(notice),
  "an answer in pieces": (stage) => stage.hear(readerOf(stage), undefined, 7),
  "an error": (stage) => {
    const node = readerOf(stage);
    if (node.server.pending === 0 || stage.session.inTransaction) return;
    node.work();
    node.take();
    node.put(concat([cancelled, ready]));
  },
  "a slow client": (stage) => stage.clientFull(true),
  "a quick client": (stage) => stage.clientFull(false),
  "a slow node": (stage) => stage.nodeFull(readerOf(stage), true),
  "a quick node": (stage) => stage.nodeFull(readerOf(stage), false),
  "no free connection": (stage) => stage.lending?.setFull(true, stage.session),
  "a free connection": (stage) => stage.lending?.setFull(false, stage.session),
  "a cancel request": (stage) => void stage.session.cancelWaiting(),
  "a detached node": (stage) => stage.setStatus(readerOf(stage).id, "down"),
  "a retired node": (stage) => stage.session.retire(readerOf(stage).link),
  "a shutdown": (stage) => {
    const node = readerOf(stage);
    node.put(farewell);
    stage.arrive(node);
    node.gone = true;
    stage.session.nodeLost(node.link, "closed");
    stage.session.verdict(node.link, false);
  },
  "the end": (stage) => stage.session.end({ kind: "broken", why: "stopped" }, farewell),
} satisfies Record<string, (stage: Stage) => void>;
type Event = keyof typeof events;

/** A read with this value, and what happens before and after its answer. */
type Step = readonly [value: number, before: Event, after: Event];
type Played = {
  readonly nodes: number;
  readonly shares: boolean;
  readonly protocol: Protocol;
  readonly steps: readonly Step[];
};

/** The session does not hear that a relayed read has left its unnamed statement on a shared connection. */
function withoutParses(bytes: Uint8Array): Uint8Array {
  const others: Uint8Array[] = [];
  for (let at = 0, end = 0; at < bytes.length; at = end) {
    end = at + 1 + int32At(bytes, at + 1);
    if (bytes[at] !== FRONTEND.Parse) others.push(bytes.subarray(at, end));
  }
  return concat(others);
}

/** What was said to whom, and what the session has told of itself; and how many reads were relayed. */
function play({ nodes, shares, protocol, steps }: Played, relays: boolean) {
  const said: Record<string, string> = {};
  const note = (whom: string, bytes: Uint8Array) => {
    said[whom] = (said[whom] ?? "") + Buffer.from(bytes).toString("latin1");
  };
  const stage = new Stage({
    nodes,
    shares,
    onNode: (node, bytes) => note(`node ${node}`, shares ? withoutParses(bytes) : bytes),
    onClient: (bytes) => note("client", bytes),
  });
  const { session } = stage;
  const states: string[] = [];
  let relayed = 0;
  const act = (action: () => void) => {
    if (!relays) session.relayed = undefined;
    if (stage.ended === undefined) action();
    if (stage.ended === undefined) states.push(`${session.busy} ${session.inTransaction}`);
  };
  act(() => stage.say(concat([parse("s", "SELECT $1"), describeOf("S", "s"), sync])));
  act(() => stage.settle());
  for (const [value, before, after] of steps) {
    act(() => stage.say(readOf(protocol, value)));
    if (session.relayed?.bypassesSession === true) relayed++;
    act(() => events[before](stage));
    act(() => stage.settle());
    act(() => events[after](stage));
    act(() => stage.settle());
  }
  const { noted, dropped, ended } = stage;
  const counted = stage.statements.filter((line) => !/^node \d: (Parse|Bind) /.test(line));
  return { told: { said, states, noted, dropped, ended, counted }, relayed };
}

const calm = (count: number): Step[] =>
  Array.from({ length: count }, (_, at) => [10 ** at, "nothing", "nothing"]);
const protocols = Object.keys(reads) as Protocol[];
const allEvents = Object.keys(events) as Event[];

/** Prepared statements are not relayed over shared connections, which may lack them. */
const setUps = protocols.flatMap((protocol) =>
  [1, 2].flatMap((nodes) =>
    (protocol === "prepared" ? [false] : [false, true]).map((shares) => ({
      protocol,
      nodes,
      shares,
    })),
  ),
);

test.each(setUps)("each event meets a relayed read: %j", (setUp) => {
  for (const event of allEvents) {
    for (const step of [[7, event, "nothing"] as const, [7, "nothing", event] as const]) {
      const played = { ...setUp, steps: [...calm(6), step, ...calm(3)] };
      const { told, relayed } = play(played, true);
      expect(relayed, event).toBeGreaterThan(0);
      expect(told, event).toEqual(play(played, false).told);
    }
  }
});

/** Each kind has come often enough to be relayed. */
const eachKind: Step[] = Array.from({ length: 35 }, (_, value) => [value, "nothing", "nothing"]);
const mixedSetUps = setUps
  .filter(({ protocol }) => protocol === "simple")
  .map((setUp) => ({ ...setUp, protocol: "mixed" as Protocol }));

test.each(mixedSetUps.filter(({ shares }) => !shares))("reads in turn are relayed: %j", (setUp) => {
  const before = play({ ...setUp, steps: eachKind }, true).relayed;
  expect(play({ ...setUp, steps: [...eachKind, ...eachKind] }, true).relayed).toBe(
    before + eachKind.length,
  );
});

test(
  "any events in any order",
  () => {
    const event = fc.oneof(
      { arbitrary: fc.constant<Event>("nothing"), weight: 4 },
      { arbitrary: fc.constantFrom(...allEvents), weight: 1 },
    );
    const steps = fc.array(fc.tuple(fc.nat(99_999), event, event), { minLength: 8, maxLength: 24 });
    const setUp = fc.oneof(fc.constantFrom(...setUps), fc.constantFrom(...mixedSetUps));
    fc.assert(
      fc.property(setUp, steps, (setUp, others) => {
        const first = setUp.protocol === "mixed" ? eachKind : calm(5);
        const played = { ...setUp, steps: [...first, ...others] };
        expect(play(played, true).told).toEqual(play(played, false).told);
      }),
      { seed, numRuns },
    );
  },
  timeoutMs,
);

test("a driver's first Parse of a read leaves the routes of other reads known", () => {
  const stage = new Stage({ nodes: 2 });
  for (const bytes of [reads.simple(1), reads.simple(2), reads.extended(3)]) {
    stage.say(bytes);
    stage.settle();
  }
  expect(stage.router.groundsOf(stage.router.facts("SELECT 1"))).toBeDefined();
});
