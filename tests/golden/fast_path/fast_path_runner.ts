/** Runs fast-path candidates, with other events before and after their responses. */
import * as fc from "fast-check";
import { encodeBackend, errorResponse, noticeResponse } from "../../../core/wire/backend.ts";
import { FrameDecoder } from "../../../core/wire/frame.ts";
import { decodeFrontend, type FrontendMessage } from "../../../core/wire/frontend.ts";
import { executionAt } from "../../../proxy/protocol/statement_request.ts";
import { StatementCache } from "../../../proxy/session/statements/statement_cache.ts";
import type { StatementSharing } from "../../../proxy/session/statements/statement_sharing.ts";
import { rulesOf } from "../../proxy/routing/rules.ts";
import { concat, Fixture, type FixtureNode, type FixtureOptions } from "../fixture.ts";
import { enablePooling } from "../mock_leases.ts";
import { bind, closeOf, describeOf, execute, parse, query, sync } from "../model/model_scripts.ts";
import { fastPathOf, leaveFastPath } from "./fast_path_of.ts";

/** What the shared connections of the present play have, by node. */
let kept: StatementCache[] = [];

function sharing(): StatementSharing {
  kept = [new StatementCache(), new StatementCache()];
  return enablePooling(kept);
}

const notice = noticeResponse({ severity: "NOTICE", code: "00000", message: "hello" });
const shutdownError = errorResponse({ severity: "FATAL", code: "57P01", message: "terminating" });
const cancelled = errorResponse({ severity: "ERROR", code: "57014", message: "canceled" });
const ready = encodeBackend({ kind: "ReadyForQuery", status: "I" });

/** The node that must answer next, or else the one that serves the reads. */
const readerOf = (fixture: Fixture) =>
  (fixture.nodes.find(({ server }) => server.pending > 0) ?? fixture.nodes.at(-1)) as FixtureNode;

function receiveDirect(fixture: Fixture, id: number): void {
  const node = fixture.nodes[id];
  if (node !== undefined && !node.sink.paused) fixture.receive(node);
}

export const events = {
  nothing() {},
  tick: (fixture) => fixture.session.tick(),
  "a check of the idle timers": (fixture) => fixture.session.idleTimers.tick(true, false),
  "some time": (fixture) => fixture.advanceTime(),
  "the primary's answer": (fixture) => receiveDirect(fixture, 0),
  "the standby's answer": (fixture) => receiveDirect(fixture, 1),
  "another read": (fixture) => fixture.send(query("SELECT 5")),
  "a read in pieces": (fixture) => fixture.send(query("SELECT 5"), 7),
  "the unnamed statement": (fixture) =>
    fixture.send(concat([bind("", "", ["1"]), execute(""), sync])),
  "a Describe of it": (fixture) => fixture.send(concat([describeOf("S", ""), sync])),
  "a closed statement": (fixture) => fixture.send(concat([closeOf("S", "s"), sync])),
  "another statement of that name": (fixture) =>
    fixture.send(
      concat([closeOf("S", "s"), parse("s", "SELECT $1, 3"), describeOf("S", "s"), sync]),
    ),
  "the unnamed portal": (fixture) => fixture.send(concat([describeOf("P", ""), execute(""), sync])),
  "a failing read": (fixture) => fixture.send(query("SELECT 1/0")),
  "a savepoint": (fixture) => fixture.send(query("SAVEPOINT a")),
  "an empty query": (fixture) => fixture.send(query(";")),
  "a local setting": (fixture) => fixture.send(query("SET LOCAL a = 'b'")),
  "another isolation level": (fixture) =>
    fixture.send(query("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")),
  begin: (fixture) => fixture.send(query("BEGIN")),
  commit: (fixture) => fixture.send(query("COMMIT")),
  "a notice of the server": (fixture) => readerOf(fixture).put(notice),
  "a notice of pgpool": (fixture) => fixture.session.sendAsync(notice),
  "an answer in pieces": (fixture) => fixture.receive(readerOf(fixture), undefined, 7),
  "an error": (fixture) => {
    const node = readerOf(fixture);
    if (node.server.pending === 0 || node.server.sql.status !== "I") return;
    node.work();
    if (node.server.sql.status !== "I") return;
    node.take();
    node.put(concat([cancelled, ready]));
  },
  "a cancelled message": (fixture) => {
    const { server } = readerOf(fixture);
    if (server.pending > 0) server.failAfter(0, cancelled);
  },
  "a slow client": (fixture) => fixture.clientFull(true),
  "a quick client": (fixture) => fixture.clientFull(false),
  "a slow node": (fixture) => fixture.nodeFull(readerOf(fixture), true),
  "a quick node": (fixture) => fixture.nodeFull(readerOf(fixture), false),
  "no free connection": (fixture) => fixture.mockLeases?.setFull(true, fixture.session),
  "a free connection": (fixture) => fixture.mockLeases?.setFull(false, fixture.session),
  "connections without statements": ({ session, nodes, mockLeases }) => {
    if (mockLeases === undefined || session.busy || session.inTransaction) return;
    for (const each of kept) each.clear();
    for (const { server } of nodes) server.sql.statements.clear();
  },
  "a cancel request": (fixture) => void fixture.session.cancelWaiting(),
  "a check of the servers": (fixture) =>
    fixture.setStatus(0, fixture.state.nodes[0]?.status ?? "up"),
  "a detached standby": (fixture) => {
    if (fixture.state.primary === 0) fixture.setStatus(1, "down");
  },
  "another primary": (fixture) => fixture.promote(fixture.nodes.at(-1) as FixtureNode),
  "a retired node": (fixture) => fixture.session.retire(readerOf(fixture).link),
  "a drained standby": (fixture) => {
    const standby = fixture.nodes[1];
    if (standby === undefined) return;
    fixture.setStatus(standby.id, "down");
    fixture.session.retire(standby.link, true);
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
  "a shutdown": (fixture) => {
    const node = readerOf(fixture);
    node.put(shutdownError);
    fixture.arrive(node);
    node.gone = true;
    fixture.session.nodeLost(node.link, "closed");
    fixture.session.onShutdownChecked(node.link, false);
  },
  "the end": (fixture) => fixture.session.end({ kind: "broken", reason: "stopped" }, shutdownError),
} satisfies Record<string, (fixture: Fixture) => void>;
export type Event = keyof typeof events;

export const allEvents = Object.keys(events) as Event[];
export const anyEvent = fc.oneof(
  { arbitrary: fc.constant<Event>("nothing"), weight: 4 },
  { arbitrary: fc.constantFrom(...allEvents), weight: 1 },
);

/** A request, and what happens before and after its answer. */
export type Step = readonly [request: Uint8Array, before?: Event | readonly Event[], after?: Event];

/** `fast`: as in production. `general`: without the fast path. `uncached`: also without cached routes. */
export type Variant = "fast" | "general" | "uncached";

/**
 * What a server is asked to do, a line for each message. The relay passes the Describe of a BEGIN or COMMIT to both of two
 * nodes. On a shared connection it sends a late BEGIN as the unnamed statement and without a Flush, or with a Sync. And the session
 * does not hear that a relayed request has left its unnamed statement there, so it may repeat a Parse.
 */
function linesOf(bytes: Uint8Array, { nodes, shares }: FixtureOptions): string {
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
    const isInternalClose =
      kind === "Close" && (nodes > 1 ? /^(pgpool_\d+)?$/ : /^pgpool_\d/).test(message.name);
    return kind === "Parse" || kind === "Flush" || isInternalClose ? [] : [JSON.stringify(message)];
  };
  const frames = new FrameDecoder({ bodySizeMax: bytes.length }).push(bytes);
  return [...frames].flatMap((frame) => lineOf(decodeFrontend(frame))).join("\n");
}

export type RunOptions = FixtureOptions & {
  /**
   * A slow client reads all that it has got after each step. The session passes a part of the answer of two nodes on
   * before the relay would, so they pause the servers at different points.
   */
  readonly slowClientReads?: boolean;
  /** In these steps a first statement without a Sync is sent as a request of its own, whose ReadyForQuery is left out. */
  readonly splitSteps?: readonly number[];
};

/** What was said to whom, and what the session has told of itself; and how many requests were relayed. */
export function runScenario(options: RunOptions, steps: readonly Step[], variant: Variant) {
  const output: Record<string, string> = {};
  const note = (whom: string, bytes: Uint8Array) => {
    output[whom] = (output[whom] ?? "") + Buffer.from(bytes).toString("latin1");
  };
  const fixture = new Fixture({
    ...options,
    statements: options.shares ? sharing() : undefined,
    onNode: (node, bytes) => note(`node ${node}`, bytes),
    onClient: (bytes) => note("client", bytes),
  });
  const { session } = fixture;
  // Otherwise each variant would check the name when it first uses a node's model.
  for (const { absentNames } of fixture.router.catalog.database.sources)
    absentNames.set("relationt", true);
  if (variant === "uncached") session.observer = { fromClient() {}, fromNode() {}, toNode() {} };
  const states: string[] = [];
  let relayed = 0;
  /** The steps that were relayed in an open transaction, or after a late BEGIN. */
  const stepsInTransactions: number[] = [];
  const sendSplit = (request: Uint8Array) => {
    const first = executionAt(request, 0)?.end;
    if (first === undefined || request[first] === sync[0]) return fixture.send(request);
    fixture.send(concat([request.subarray(0, first), sync]));
    act(settle);
    states.pop();
    output["client"] = output["client"]?.slice(0, -ready.length) ?? "";
    fixture.send(request.subarray(first));
  };
  let countedUntilLoss: number | undefined;
  let wasInTransaction = false;
  const settle = () => fixture.settle();
  const act = (action: () => void) => {
    if (variant !== "fast") leaveFastPath(session);
    if (fixture.ended === undefined) action();
    if (options.shares && options.nodes > 1 && fixture.nodes[0]?.gone)
      countedUntilLoss ??= fixture.statements.length;
    wasInTransaction = fastPathOf(session)?.inTransaction === true;
    fixture.runTasks(); // the relay answers a late BEGIN at once, and the session as its next task
    if (options.slowClientReads && fixture.client.full) {
      fixture.clientFull(false);
      fixture.runTasks();
      if (action === settle) settle();
      fixture.clientFull(true);
    }
    if (fixture.ended !== undefined) return;
    // For the session a BEGIN or COMMIT counts when the primary has answered it, and for the relay when both nodes have.
    const isOpen = session.busy && options.nodes > 1 ? "unknown" : session.inTransaction;
    states.push(`${session.busy} ${isOpen}`);
  };
  act(() => fixture.send(concat([parse("s", "SELECT $1"), describeOf("S", "s"), sync])));
  act(settle);
  for (const [at, [request, before = "nothing", after = "nothing"]] of steps.entries()) {
    const isSplit = options.splitSteps?.includes(at) === true;
    act(() => (isSplit ? sendSplit(request) : fixture.send(request)));
    if (fastPathOf(session)?.bypassesSession === true) relayed++;
    if (wasInTransaction) stepsInTransactions.push(at);
    // The relay sets no timer for a late BEGIN whose statement has come with it.
    if (fixture.ended === undefined && session.busy) fixture.advanceTime();
    for (const event of [before].flat()) act(() => events[event](fixture));
    act(settle);
    act(() => events[after](fixture));
    act(settle);
  }
  session.nodesChanged();
  for (const whom of Object.keys(output).filter((each) => each !== "client"))
    output[whom] = linesOf(Buffer.from(output[whom] ?? "", "latin1"), options);
  const { noted, dropped, ended } = fixture;
  const { status, writing, wroteData, failed, isolation, snapshotNode } = fixture.router.session;
  const routing = { status, writing, wroteData, failed, isolation, snapshotNode };
  // A Bind for a lost primary fails before its Execute is counted when it must wait for a repeated Parse.
  const counted = fixture.statements
    .slice(0, countedUntilLoss)
    .filter((line) => !/^node \d: (Parse|Bind) /.test(line));
  return {
    received: { output, states, noted, dropped, ended, counted, routing },
    relayed,
    stepsInTransactions,
  };
}
