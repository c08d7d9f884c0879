/** Runs fast-path candidates, with other events before and after their responses. */
import fc from "fast-check";
import { encodeBackend, errorResponse, noticeResponse } from "../../../core/wire/backend.ts";
import { FrameDecoder } from "../../../core/wire/frame.ts";
import { decodeFrontend, type FrontendMessage } from "../../../core/wire/frontend.ts";
import { executionAt } from "../../../proxy/session/protocol/statement_request.ts";
import {
  KeptStatements,
  type StatementSharing,
} from "../../../proxy/session/statements/shared_statements.ts";
import { rulesOf } from "../../proxy/routing/rules.ts";
import { sharingOn } from "../lending.ts";
import { bind, closeOf, describeOf, execute, parse, query, sync } from "../model/model_scripts.ts";
import { concat, Stage, type StageNode, type StageOptions } from "../stage.ts";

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

function hearAlone(stage: Stage, id: number): void {
  const node = stage.nodes[id];
  if (node !== undefined && !node.sink.paused) stage.hear(node);
}

export const events = {
  nothing() {},
  tick: (stage) => stage.session.tick(),
  "a check of the idle timers": (stage) => stage.session.adjustIdleTimers(true),
  "some time": (stage) => stage.passTime(),
  "the primary's answer": (stage) => hearAlone(stage, 0),
  "the standby's answer": (stage) => hearAlone(stage, 1),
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
    if (node.server.pending === 0 || node.server.sql.status !== "I") return;
    node.work();
    if (node.server.sql.status !== "I") return;
    node.take();
    node.put(concat([cancelled, ready]));
  },
  "a cancelled message": (stage) => {
    const { server } = readerOf(stage);
    if (server.pending > 0) server.failAfter(0, cancelled);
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
  "a lost standby": ({ session, nodes: [, standby] }) => {
    if (standby === undefined) return;
    standby.gone = true;
    session.nodeLost(standby.link, "closed");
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
export type Step = readonly [request: Uint8Array, before?: Event | readonly Event[], after?: Event];

/** `relayed`: as in production. `whole`: nothing is relayed. `single`: each message is handled alone. */
export type Way = "relayed" | "whole" | "single";

/**
 * What a server is asked to do, a line for each message. The relay passes the Describe of a BEGIN or COMMIT to both of two
 * nodes. On a shared connection it sends a late BEGIN as the unnamed statement and without a Flush, or with a Sync. And the session
 * does not hear that a relayed request has left its unnamed statement there, so it may repeat a Parse.
 */
function linesOf(bytes: Uint8Array, { nodes, shares }: StageOptions): string {
  const texts = new Map<string, string>();
  let bound = "";
  const lineOf = (message: FrontendMessage): string[] => {
    const { kind } = message;
    if (kind === "Parse") texts.set(message.statement, message.sql);
    if (kind === "Close" && message.target === "S") texts.delete(message.name);
    if (kind === "Bind") bound = texts.get(message.statement) ?? `no ${message.statement}`;
    const isBoundary = /^(BEGIN|COMMIT|ROLLBACK$)/.test(bound);
    if (kind === "Describe" && message.target === "P" && isBoundary && nodes > 1) return [];
    if (shares !== true) return [JSON.stringify(message)];
    if (kind === "Sync" && bound.startsWith("BEGIN") && nodes > 1) return [];
    if (kind === "Bind") return [`Bind ${bound} ${JSON.stringify(message.parameters)}`];
    const isOwnClose =
      kind === "Close" && (nodes > 1 ? /^(pgpool_\d+)?$/ : /^pgpool_\d/).test(message.name);
    return kind === "Parse" || kind === "Flush" || isOwnClose ? [] : [JSON.stringify(message)];
  };
  const frames = new FrameDecoder({ bodySizeMax: bytes.length }).push(bytes);
  return [...frames].flatMap((frame) => lineOf(decodeFrontend(frame))).join("\n");
}

export type PlayOptions = StageOptions & {
  /**
   * A slow client reads all that it has got after each step. The session passes a part of the answer of two nodes on
   * before the relay would, so they pause the servers at different points.
   */
  readonly slowClientReads?: boolean;
  /** In these steps a first statement without a Sync is sent as a request of its own, whose ReadyForQuery is left out. */
  readonly splitSteps?: readonly number[];
};

/** What was said to whom, and what the session has told of itself; and how many requests were relayed. */
export function play(options: PlayOptions, steps: readonly Step[], way: Way) {
  const said: Record<string, string> = {};
  const note = (whom: string, bytes: Uint8Array) => {
    said[whom] = (said[whom] ?? "") + Buffer.from(bytes).toString("latin1");
  };
  const stage = new Stage({
    ...options,
    statements: options.shares ? sharing() : undefined,
    onNode: (node, bytes) => note(`node ${node}`, bytes),
    onClient: (bytes) => note("client", bytes),
  });
  const { session } = stage;
  if (way === "single") session.observer = { fromClient() {}, fromNode() {}, toNode() {} };
  const states: string[] = [];
  let relayed = 0;
  /** The steps that were relayed in an open transaction, or behind a late BEGIN. */
  const stepsInTransactions: number[] = [];
  const saySplit = (request: Uint8Array) => {
    const first = executionAt(request, 0)?.end;
    if (first === undefined || request[first] === sync[0]) return stage.say(request);
    stage.say(concat([request.subarray(0, first), sync]));
    act(settle);
    states.pop();
    said["client"] = said["client"]?.slice(0, -ready.length) ?? "";
    stage.say(request.subarray(first));
  };
  let countedUntilLoss: number | undefined;
  let wasInTransaction = false;
  const settle = () => stage.settle();
  const act = (action: () => void) => {
    if (way !== "relayed") {
      session.relayed?.catchUp(); // it may keep a request that waits for a connection
      session.relayed = undefined;
    }
    if (stage.ended === undefined) action();
    if (options.shares && options.nodes > 1 && stage.nodes[0]?.gone)
      countedUntilLoss ??= stage.statements.length;
    wasInTransaction = session.relayed?.inTransaction === true;
    stage.runTasks(); // the relay answers a late BEGIN at once, and the session as its next task
    if (options.slowClientReads && stage.client.full) {
      stage.clientFull(false);
      stage.runTasks();
      if (action === settle) settle();
      stage.clientFull(true);
    }
    if (stage.ended !== undefined) return;
    // For the session a BEGIN or COMMIT counts when the primary has answered it, and for the relay when both nodes have.
    const isOpen = session.busy && options.nodes > 1 ? "unknown" : session.inTransaction;
    states.push(`${session.busy} ${isOpen}`);
  };
  act(() => stage.say(concat([parse("s", "SELECT $1"), describeOf("S", "s"), sync])));
  act(settle);
  for (const [at, [request, before = "nothing", after = "nothing"]] of steps.entries()) {
    const isSplit = options.splitSteps?.includes(at) === true;
    act(() => (isSplit ? saySplit(request) : stage.say(request)));
    if (session.relayed?.bypassesSession === true) relayed++;
    if (wasInTransaction) stepsInTransactions.push(at);
    // The relay sets no timer for a late BEGIN whose statement has come with it.
    if (stage.ended === undefined && session.busy) stage.passTime();
    for (const event of [before].flat()) act(() => events[event](stage));
    act(settle);
    act(() => events[after](stage));
    act(settle);
  }
  session.nodesChanged();
  for (const whom of Object.keys(said).filter((each) => each !== "client"))
    said[whom] = linesOf(Buffer.from(said[whom] ?? "", "latin1"), options);
  const { noted, dropped, ended } = stage;
  const { status, writing, wroteData, failure, isolation, snapshotNode } = stage.router.session;
  const routing = { status, writing, wroteData, failure, isolation, snapshotNode };
  // A Bind for a lost primary fails before its Execute is counted when it must wait for a repeated Parse.
  const counted = stage.statements
    .slice(0, countedUntilLoss)
    .filter((line) => !/^node \d: (Parse|Bind) /.test(line));
  return {
    told: { said, states, noted, dropped, ended, counted, routing },
    relayed,
    stepsInTransactions,
  };
}
