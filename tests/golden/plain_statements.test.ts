/**
 * Frequent statements run without a script where pgpool replicates. Servers and client are told the same in
 * the same order as by scripts, which run everything while the log has lines for all messages.
 */
import { describe, expect, test } from "bun:test";
import fc from "fast-check";
import type { Observer } from "../../proxy/session/ports.ts";
import { numRuns, seed, timeoutMs } from "./model_play.ts";
import { bind, block, describeOf, parse, query, runs, type Script, sync } from "./model_scripts.ts";
import { Stage } from "./stage.ts";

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

type Played = {
  /** The parameter disable_load_balance_on_write. */
  readonly onWrite?: string;
  readonly script: Script;
  /** Between two messages these nodes answer in pieces of this size. */
  readonly moves: readonly (readonly [node: number, size: number])[];
  /** A second passes, a node is detached, or the client leaves before this message is answered. */
  readonly event: readonly [at: number, kind: "tick" | "lost" | "retired" | "left" | "none"];
};

/** What was said to whom, in order, and what the log and the counters have learned. */
function toldIn(nodes: number, byScripts: boolean, played: Played): string[] {
  const { script, moves, event, onWrite = "transaction" } = played;
  const told: [whom: string, text: string][] = [];
  const note = (whom: string, bytes: Uint8Array) => {
    const last = told.at(-1);
    const text = Buffer.from(bytes).toString("latin1");
    if (last?.[0] === whom) last[1] += text;
    else told.push([whom, text]);
  };
  const stage = new Stage({
    nodes,
    mode: "native_replication",
    settings: { disable_load_balance_on_write: onWrite },
    onNode: (node, bytes) => note(`node ${node}`, bytes),
    onClient: (bytes) => note("client", bytes),
  });
  if (byScripts) stage.session.observer = observer;
  script.forEach((message, index) => {
    if (stage.ended !== undefined) return;
    stage.say(message);
    for (const [id, size] of moves) {
      const node = stage.nodes[id % nodes];
      if (node !== undefined) stage.hear(node, 1, size);
    }
    const [at, kind] = event;
    if (at === index) happens(stage, kind);
    stage.settle();
  });
  const said = told.map(([whom, text]) => `${whom}: ${text}`);
  return [...said, ...stage.noted, ...stage.statements];
}

function happens(stage: Stage, kind: Played["event"][1]): void {
  const last = stage.nodes.at(-1);
  if (kind === "tick") stage.session.tick();
  if (kind === "left") stage.session.end({ kind: "broken", why: "the client has gone" });
  const [main] = stage.nodes;
  if (kind === "retired" && main !== undefined && main !== last) {
    stage.setStatus(main.id, "down");
    stage.session.retire(main.link);
  }
  if (kind !== "lost" || last === undefined) return;
  stage.setStatus(last.id, "down");
  stage.session.nodeLost(last.link, "detached");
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

describe("statements without a script are told as by one", () => {
  test.each(cases)("%s", (_, script) => {
    for (let at = 0; at < script.length; at++) {
      const played: Played = { script, moves: [], event: [at, "tick"] };
      expect(toldIn(2, false, played)).toEqual(toldIn(2, true, played));
    }
  });

  test.each(["tick", "lost", "retired", "left"] as const)("repeated transactions: %s", (kind) => {
    const texts = ["BEGIN", "UPDATE t SET n = 1", "SELECT n FROM t", "COMMIT", "SELECT n FROM t"];
    const script = [...texts, ...texts, ...texts].map(query);
    for (let at = 0; at < script.length; at++) {
      const played: Played = { script, moves: [], event: [at, kind] };
      expect(toldIn(3, false, played)).toEqual(toldIn(3, true, played));
    }
  });

  for (const nodes of [1, 2, 3]) {
    test(
      `${nodes} nodes`,
      () => {
        fc.assert(
          fc.property(
            fc.record({
              script: fc
                .array(
                  fc.oneof(
                    { weight: 6, arbitrary: plain },
                    { weight: 3, arbitrary: transaction },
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
              event: fc.tuple(
                fc.nat(16),
                fc.constantFrom(...(["tick", "lost", "retired", "left", "none"] as const)),
              ),
            }),
            (played) => {
              expect(toldIn(nodes, false, played)).toEqual(toldIn(nodes, true, played));
            },
          ),
          { seed, numRuns },
        );
      },
      timeoutMs,
    );
  }
});
