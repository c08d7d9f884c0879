/**
 * In replication modes, frequent statements use a fast path. Traffic and its order must match the
 * general path (scripts), which is forced by logging all messages.
 */
import { describe, expect, spyOn, test } from "bun:test";
import * as fc from "fast-check";
import { encodeBackend } from "../../../core/wire/backend.ts";
import type { Observer } from "../../../proxy/session/handler/ports.ts";
import { Fixture, type FixtureNode } from "../fixture.ts";
import { MODEL_TIME } from "../model/model_postgres.ts";
import { runParameters, timeoutMs } from "../model/model_runner.ts";
import {
  bind,
  block,
  describeOf,
  parse,
  query,
  runs,
  type Script,
  sync,
} from "../model/model_scripts.ts";

const observer: Observer = { fromClient() {}, fromNode() {}, toNode() {} };
const texts = [
  ...["BEGIN", "COMMIT", "ROLLBACK", "SELECT n FROM t", "SELECT 1/0", "UPDATE t SET n = 1"],
  ...["INSERT INTO t VALUES (1)", "INSERT INTO t VALUES (CURRENT_TIMESTAMP)"],
  ...["UPDATE busy SET n = 1", "SAVEPOINT a", "ROLLBACK TO a", "NOTIFY c", "LISTEN c"],
  "SELECT pg_catalog.upper('execute s1')",
];
const plain = fc.constantFrom(...texts).map((sql): Script => [query(sql)]);
/** Routing hears of such a transaction only when something else happens in it. */
const transaction = fc
  .array(
    fc.oneof(
      { weight: 3, arbitrary: fc.constant<Script>([query("UPDATE t SET n = 1")]) },
      { weight: 3, arbitrary: fc.constant<Script>([query("SELECT n FROM t")]) },
      { weight: 2, arbitrary: plain },
    ),
    { maxLength: 5 },
  )
  .map((statements): Script => [query("BEGIN"), ...statements.flat(), query("COMMIT")]);

const INSERT = "INSERT INTO t VALUES (CURRENT_TIMESTAMP)";
/** Its numbers have one to four digits. */
const usualTexts = (n: number) => [
  ...["BEGIN", `UPDATE t SET n = ${7 ** (n % 5)}`, "SELECT n FROM t", INSERT, "COMMIT"],
];
const usual = (n: number): Script => usualTexts(n).map(query);
/** After these transactions their statements are known by their bytes. */
const warmUp: Script = Array.from({ length: 8 }, (_, n) => usual(n)).flat();

const events = ["reloaded", "tick", "lost", "retired", "left"] as const;

type Played = {
  /** Whether `warmUp` runs undisturbed before the script. */
  readonly isWarm?: boolean;
  /** The parameter disable_load_balance_on_write. */
  readonly onWrite?: string;
  readonly script: Script;
  /** Between two messages these nodes answer in pieces of this size. */
  readonly moves: readonly (readonly [node: number, size: number])[];
  /**
   * The configuration is reloaded, a second passes, a node is detached, or the client leaves before this message is
   * answered.
   */
  readonly event: readonly [at: number, kind: (typeof events)[number] | "none"];
  /** From this message on, the node says `after` messages and then an error. */
  readonly error?: Readonly<{ at: number; node: number; after: number; code: string }>;
};

/** The other nodes still run a statement after the first of these errors, but not after the second. */
const [DUPLICATE, CANCELLED] = ["23505", "57014"];
const errorOf = (code: string) =>
  encodeBackend({
    kind: "ErrorResponse",
    fields: Object.entries({ S: "ERROR", V: "ERROR", C: code, M: "refused" }).map(
      ([code, value]) => ({ code, value }),
    ),
  });

function sendAll(fixture: Fixture, script: Script): void {
  for (const message of script) {
    fixture.send(message);
    fixture.settle();
  }
}

/** What was said to whom, in order, and what the log and the counters have learned. */
function receivedIn(nodes: number, byScripts: boolean, scenario: Played): string[] {
  const { script, moves, event, error, onWrite = "transaction" } = scenario;
  const received: [whom: string, text: string][] = [];
  const note = (whom: string, bytes: Uint8Array) => {
    const last = received.at(-1);
    const text = Buffer.from(bytes).toString("latin1");
    if (last?.[0] === whom) last[1] += text;
    else received.push([whom, text]);
  };
  const fixture = new Fixture({
    nodes,
    mode: "native_replication",
    settings: { disable_load_balance_on_write: onWrite },
    onNode: (node, bytes) => note(`node ${node}`, bytes),
    onClient: (bytes) => note("client", bytes),
  });
  if (byScripts) fixture.session.observer = observer;
  if (scenario.isWarm === true) sendAll(fixture, warmUp);
  script.forEach((message, index) => {
    if (fixture.ended !== undefined) return;
    if (error?.at === index)
      fixture.nodes[error.node]?.server.failAfter(error.after, errorOf(error.code));
    fixture.send(message);
    for (const [id, size] of moves) {
      const node = fixture.nodes[id % nodes];
      if (node !== undefined) fixture.receive(node, 1, size);
    }
    const [at, kind] = event;
    if (at === index) happens(fixture, kind);
    fixture.settle();
  });
  const output = received.map(([whom, text]) => `${whom}: ${text}`);
  return [...output, ...fixture.noted, ...fixture.statements];
}

function happens(fixture: Fixture, kind: Played["event"][1]): void {
  const last = fixture.nodes.at(-1);
  const { observer } = fixture.session;
  if (kind === "reloaded") fixture.session.observer = observer;
  if (kind === "tick") fixture.session.tick();
  if (kind === "left") fixture.session.end({ kind: "broken", reason: "the client has gone" });
  const [main] = fixture.nodes;
  if (kind === "retired" && main !== undefined && main !== last) {
    fixture.setStatus(main.id, "down");
    fixture.session.retire(main.link);
  }
  if (kind !== "lost" || last === undefined) return;
  fixture.setStatus(last.id, "down");
  fixture.session.nodeLost(last.link, "detached");
}

const cases: readonly (readonly [title: string, script: Script])[] = [
  [
    "a statement that may execute another one, which its node lacks",
    [
      ...[parse("s1", "SELECT 1"), ...runs("s1")],
      ...[query("BEGIN"), query("INSERT INTO t VALUES (1)"), query("SELECT pg_catalog.upper('a')")],
      ...[query("SELECT pg_catalog.upper('execute s1')"), ...runs("s1"), query("COMMIT")],
    ],
  ],
  [
    "a read in a failed transaction, which leaves the unnamed portal",
    [
      ...[query("BEGIN"), parse("", "SELECT 1"), bind("", ""), sync, parse("s1", "SELCT"), sync],
      ...[query("SELECT n FROM t"), describeOf("P", ""), sync, query("ROLLBACK")],
    ],
  ],
];

describe("the fast path matches the general path", () => {
  test.each(cases)("%s", (_, script) => {
    for (let at = 0; at < script.length; at++) {
      const scenario: Played = { script, moves: [], event: [at, "reloaded"] };
      expect(receivedIn(2, false, scenario)).toEqual(receivedIn(2, true, scenario));
    }
  });

  test.each([...events])("repeated transactions: %s", (kind) => {
    const texts = ["BEGIN", "UPDATE t SET n = 1", "SELECT n FROM t", "COMMIT", "SELECT n FROM t"];
    const script = [...texts, ...texts, ...texts].map(query);
    for (let at = 0; at < script.length; at++) {
      const scenario: Played = { script, moves: [], event: [at, kind] };
      expect(receivedIn(3, false, scenario)).toEqual(receivedIn(3, true, scenario));
    }
  });

  for (const nodes of [1, 2, 3]) {
    test(
      `${nodes} nodes`,
      async () => {
        await fc.assert(
          fc.property(
            fc.record({
              isWarm: fc.integer({ min: 0, max: 7 }).map((n) => n === 4),
              script: fc
                .array(
                  fc.oneof(
                    { weight: 6, arbitrary: plain },
                    { weight: 3, arbitrary: transaction },
                    { weight: 1, arbitrary: fc.nat(4).map(usual) },
                    { weight: 1, arbitrary: block },
                  ),
                  {
                    maxLength: 12,
                  },
                )
                .map((blocks) => [...blocks.flat(), sync]),
              onWrite: fc.constantFrom("transaction", "transaction", "off", "trans_transaction"),
              moves: fc.array(fc.tuple(fc.nat(2), fc.integer({ min: 1, max: 60 })), {
                maxLength: 4,
              }),
              event: fc.tuple(fc.nat(16), fc.constantFrom(...events, "none" as const)),
            }),
            (scenario) => {
              expect(receivedIn(nodes, false, scenario)).toEqual(receivedIn(nodes, true, scenario));
            },
          ),
          runParameters(),
        );
      },
      timeoutMs,
    );
  }
});

describe("cached statements", () => {
  const WHOLE = 1000;
  /** How far the nodes have come with a statement, and whether an answer arrives in pieces. */
  const progress: readonly Played["moves"][] = [
    ...[[], [0], [1], [0, 0], [0, 0, 1], [1, 2]].map((ids) =>
      ids.map((id) => [id, WHOLE] as const),
    ),
    [[0, 7]],
  ];
  /** The second transaction shows what the first one has left. */
  const script = [...usual(3), ...usual(1)];
  const places = usual(0).map((_, at) => at);

  function expectSame(nodes: number, scenario: Omit<Played, "isWarm">): void {
    const warm = { ...scenario, isWarm: true };
    expect(receivedIn(nodes, false, warm)).toEqual(receivedIn(nodes, true, warm));
  }

  function warmFixture(nodes: number): Fixture {
    const fixture = new Fixture({ nodes, mode: "native_replication" });
    sendAll(fixture, warmUp);
    return fixture;
  }

  /** The texts whose facts the session looks up while it runs this script. */
  function lookedUp(fixture: Fixture, script: Script): string[] {
    const info = spyOn(fixture.router, "analysis");
    sendAll(fixture, script);
    const texts = info.mock.calls.map(([sql]) => sql);
    info.mockRestore();
    return texts;
  }

  test.each([2, 3])("are not looked up, with %d nodes", (nodes) => {
    expect(lookedUp(warmFixture(nodes), script)).toEqual([]);
  });

  test("are looked up in a short session", () => {
    const fixture = new Fixture({ nodes: 2, mode: "native_replication" });
    sendAll(fixture, [...usual(0), ...usual(1)]);
    expect(lookedUp(fixture, usual(2))).toEqual(usualTexts(2));
  });

  test("are looked up after a reload, and then cached again", () => {
    const fixture = warmFixture(2);
    happens(fixture, "reloaded");
    expect(lookedUp(fixture, usual(0))).toEqual(usualTexts(0));
    sendAll(fixture, usual(1));
    expect(lookedUp(fixture, script)).toEqual([]);
  });

  test("after a second, only one that depends on the catalogs is looked up", () => {
    const fixture = warmFixture(2);
    happens(fixture, "tick");
    expect(lookedUp(fixture, script)).toEqual([INSERT]);
  });

  test("the other nodes get the main node's timestamp, as before caching", () => {
    const fixture = warmFixture(3);
    sendAll(fixture, script);
    const timed = `INSERT INTO t VALUES (CAST('${MODEL_TIME}'::pg_catalog.text AS pg_catalog.timestamptz))`;
    const executed = fixture.stores.map((store) => [...store.executed]);
    expect(executed).toEqual([[[INSERT, 10]], [[timed, 10]], [[timed, 10]]]);
  });

  test.each([0, 1, 3])(
    "one that fails after %d seconds is cancelled on the other node as on the general path",
    (seconds) => {
      const notedIn = (byScripts: boolean) => {
        const fixture = warmFixture(2);
        if (byScripts) fixture.session.observer = observer;
        sendAll(fixture, usual(0).slice(0, 1));
        fixture.send(query("UPDATE t SET n = 1"));
        for (let second = 0; second < seconds; second++) happens(fixture, "tick");
        const main = fixture.nodes[0] as FixtureNode;
        main.server.failAfter(0, errorOf(DUPLICATE));
        fixture.receive(main);
        return Array.from({ length: 15 }, () => {
          happens(fixture, "tick");
          return [...fixture.noted];
        });
      };
      const noted = notedIn(false);
      expect(noted.at(-1)).toContain("node 1 is to cancel");
      expect(noted).toEqual(notedIn(true));
    },
  );

  test.each([...events])("match the general path: %s", (kind) => {
    for (const at of places)
      for (const moves of progress) expectSame(3, { script, moves, event: [at, kind] });
  });

  const refusals = [0, 1, 2].flatMap((node) =>
    [DUPLICATE, CANCELLED].map((code) => [node, code] as const),
  );
  test.each(refusals)("match the general path when node %d returns %s", (node, code) => {
    for (const at of places) {
      // The main node answers the question for the time with two messages.
      for (const after of node === 0 && usualTexts(0)[at] === INSERT ? [0, 2] : [0])
        for (const moves of progress.slice(0, 2))
          expectSame(3, { script, moves, event: [at, "none"], error: { at, node, after, code } });
    }
  });

  test.each(["SELECT 1/0", "UPDATE busy SET n = 1", "ROLLBACK", "SAVEPOINT a", "BEGIN", "COMMIT"])(
    "match the general path around %s",
    (sql) => {
      for (const at of places)
        expectSame(2, {
          script: script.toSpliced(at, 0, query(sql)),
          moves: [],
          event: [0, "none"],
        });
    },
  );
});
