/** Plays requests that may be relayed, with other events before and after their answers. */
import fc from "fast-check";
import { encodeBackend, errorResponse, noticeResponse } from "../../core/wire/backend.ts";
import { int32At } from "../../core/wire/bytes.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import {
  KeptStatements,
  type StatementSharing,
} from "../../proxy/session/statements/shared_statements.ts";
import { rulesOf } from "../proxy/routing/rules.ts";
import { sharingOn } from "./lending.ts";
import { bind, closeOf, describeOf, execute, parse, query, sync } from "./model_scripts.ts";
import { concat, Stage, type StageNode, type StageOptions } from "./stage.ts";

/** What the shared connections of the present play have, by node. */
let kept: KeptStatements[] = [];

function sharing(): StatementSharing {
  kept = [new KeptStatements(), new KeptStatements()];
  return sharingOn(kept);
}

const notice = noticeResponse({ severity: "NOTICE", code: "00000", message: "hello" });
const farewell = errorResponse({ severity: "FATAL", code: "57P01", message: "terminating" });
const cancelled = errorResponse({ severity: "ERROR", code: "57014", message: "canceled" });
const ready = encodeBackend({ kind: "ReadyForQuery", status: "I" });

/** The node that must answer next, or else the one that serves the reads. */
const readerOf = (stage: Stage) =>
  (stage.nodes.find(({ server }) => server.pending > 0) ?? stage.nodes.at(-1)) as StageNode;

export const events = {
  nothing() {},
  tick: (stage) => stage.session.tick(),
  "another read": (stage) => stage.say(query("SELECT 5")),
  "a read in pieces": (stage) => stage.say(query("SELECT 5"), 7),
  "the unnamed statement": (stage) => stage.say(concat([bind("", "", ["1"]), execute(""), sync])),
  "a Describe of it": (stage) => stage.say(concat([describeOf("S", ""), sync])),
  "a closed statement": (stage) => stage.say(concat([closeOf("S", "s"), sync])),
  "another statement of that name": (stage) =>
    stage.say(concat([closeOf("S", "s"), parse("s", "SELECT $1, 3"), describeOf("S", "s"), sync])),
  "the unnamed portal": (stage) => stage.say(concat([describeOf("P", ""), execute(""), sync])),
  "a failing read": (stage) => stage.say(query("SELECT 1/0")),
  "a savepoint": (stage) => stage.say(query("SAVEPOINT a")),
  "an empty query": (stage) => stage.say(query(";")),
  "a local setting": (stage) => stage.say(query("SET LOCAL a = 'b'")),
  "another isolation level": (stage) =>
    stage.say(query("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")),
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
  "connections without statements": ({ session, nodes, lending }) => {
    if (lending === undefined || session.busy || session.inTransaction) return;
    for (const each of kept) each.clear();
    for (const { server } of nodes) server.sql.statements.clear();
  },
  "a cancel request": (stage) => void stage.session.cancelWaiting(),
  "a check of the servers": (stage) => stage.setStatus(0, stage.state.nodes[0]?.status ?? "up"),
  "a detached standby": (stage) => {
    if (stage.state.primary === 0) stage.setStatus(1, "down");
  },
  "another primary": (stage) => stage.promote(stage.nodes.at(-1) as StageNode),
  "a retired node": (stage) => stage.session.retire(readerOf(stage).link),
  "a drained standby": (stage) => {
    const standby = stage.nodes[1];
    if (standby === undefined) return;
    stage.setStatus(standby.id, "down");
    stage.session.retire(standby.link, true);
  },
  "no load balancing": ({ session, router, nodes }) =>
    session.run(() => router.useRules(rulesOf({ load_balance_mode: "off" }, nodes.length))),
  "a lost primary": ({ session, nodes: [primary] }) => {
    if (primary === undefined) return;
    primary.gone = true;
    session.nodeLost(primary.link, "closed");
  },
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
export type Event = keyof typeof events;

export const allEvents = Object.keys(events) as Event[];
export const anyEvent = fc.oneof(
  { arbitrary: fc.constant<Event>("nothing"), weight: 4 },
  { arbitrary: fc.constantFrom(...allEvents), weight: 1 },
);

/** A request, and what happens before and after its answer. */
export type Step = readonly [request: Uint8Array, before?: Event, after?: Event];

/** `relayed`: as in production. `whole`: nothing is relayed. `single`: each message is handled alone. */
export type Way = "relayed" | "whole" | "single";

/** The session does not hear that a relayed request has left its unnamed statement on a shared connection. */
function withoutParses(bytes: Uint8Array): Uint8Array {
  const others: Uint8Array[] = [];
  for (let at = 0, end = 0; at < bytes.length; at = end) {
    end = at + 1 + int32At(bytes, at + 1);
    if (bytes[at] !== FRONTEND.Parse) others.push(bytes.subarray(at, end));
  }
  return concat(others);
}

/** What was said to whom, and what the session has told of itself; and how many requests were relayed. */
export function play(options: StageOptions, steps: readonly Step[], way: Way) {
  const said: Record<string, string> = {};
  const note = (whom: string, bytes: Uint8Array) => {
    said[whom] = (said[whom] ?? "") + Buffer.from(bytes).toString("latin1");
  };
  const stage = new Stage({
    ...options,
    statements: options.shares ? sharing() : undefined,
    onNode: (node, bytes) => note(`node ${node}`, options.shares ? withoutParses(bytes) : bytes),
    onClient: (bytes) => note("client", bytes),
  });
  const { session } = stage;
  if (way === "single") session.observer = { fromClient() {}, fromNode() {}, toNode() {} };
  const states: string[] = [];
  let relayed = 0;
  const act = (action: () => void) => {
    if (way !== "relayed") {
      session.relayed?.catchUp(); // it may keep a request that waits for a connection
      session.relayed = undefined;
    }
    if (stage.ended === undefined) action();
    if (stage.ended === undefined) states.push(`${session.busy} ${session.inTransaction}`);
  };
  act(() => stage.say(concat([parse("s", "SELECT $1"), describeOf("S", "s"), sync])));
  act(() => stage.settle());
  for (const [request, before = "nothing", after = "nothing"] of steps) {
    act(() => stage.say(request));
    if (session.relayed?.bypassesSession === true) relayed++;
    act(() => events[before](stage));
    act(() => stage.settle());
    act(() => events[after](stage));
    act(() => stage.settle());
  }
  session.nodesChanged();
  const { noted, dropped, ended } = stage;
  const { status, writing, wroteData, failure, isolation, snapshotNode } = stage.router.session;
  const routing = { status, writing, wroteData, failure, isolation, snapshotNode };
  const counted = stage.statements.filter((line) => !/^node \d: (Parse|Bind) /.test(line));
  return { told: { said, states, noted, dropped, ended, counted, routing }, relayed };
}
