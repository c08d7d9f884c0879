/**
 * Node loss in replication modes: the client gets the responses of a single server. A reported loss
 * has the same effects as any other error.
 */
import { describe, test } from "bun:test";
import * as fc from "fast-check";
import type { ClusteringMode } from "../../../core/base/state.ts";
import { FrameDecoder, frameOf } from "../../../core/wire/frame.ts";
import { decodeFrontend } from "../../../core/wire/frontend.ts";
import { traceFrontend } from "../../core/wire/trace.ts";
import { concat, Fixture, type FixtureNode } from "../fixture.ts";
import { likeOneServer, responsesOf } from "./model_loss_errors.ts";
import { Report, randomFraction, runParameters, timeoutMs } from "./model_runner.ts";
import {
  bind,
  closeOf,
  copyDone,
  execute,
  flush,
  functionCall,
  mostlyBatched,
  parse,
  query,
  runs,
  type Script,
  single,
  sync,
} from "./model_scripts.ts";

const nodes = 3;

type Move =
  | { readonly kind: "client"; readonly bytes: number }
  | { readonly kind: "node"; readonly id: number; readonly messages: number }
  /** It works off all its messages, and nothing of the answers arrives yet. */
  | { readonly kind: "work"; readonly id: number }
  /** Its connection ends, and of what it has said this many bytes still arrive. */
  | { readonly kind: "lose"; readonly id: number; readonly bytes: number }
  /** A node that is gone leaves the cluster. */
  | { readonly kind: "detach"; readonly id: number };

const id = fc.nat(nodes - 1);
const arrivals = fc.oneof(fc.nat(40), fc.constant(10_000));
const anyMove: fc.Arbitrary<Move> = fc.oneof(
  { weight: 8, arbitrary: fc.record({ kind: fc.constant("client"), bytes: fc.nat(150) }) },
  {
    weight: 16,
    arbitrary: fc.record({ kind: fc.constant("node"), id, messages: fc.nat({ max: 4 }) }),
  },
  {
    weight: 2,
    arbitrary: fc.record({
      kind: fc.constant("lose"),
      id: fc.constantFrom(0, 0, 1, 2),
      bytes: arrivals,
    }),
  },
  { weight: 2, arbitrary: fc.record({ kind: fc.constant("detach"), id }) },
);

function lose(fixture: Fixture, node: FixtureNode, bytes: number): void {
  if (fixture.nodes.filter(({ gone }) => !gone).length === 1) return;
  fixture.arrive(node, bytes);
  node.gone = true;
  fixture.session.nodeLost(node.link, "lost");
}

function detach(fixture: Fixture, node: FixtureNode): void {
  fixture.setStatus(node.id, "down");
  fixture.session.nodeLost(node.link, "detached");
}

function check(
  script: Script,
  moves: readonly Move[],
  draws: readonly number[],
  mode: ClusteringMode = "native_replication",
): void {
  const happened: string[] = [];
  let drawn = 0;
  const fixture = new Fixture({
    nodes,
    mode,
    random: () => draws[drawn++ % draws.length] ?? 0.5,
    onNode: (node, bytes) => {
      for (const frame of new FrameDecoder({ bodySizeMax: 0x3fff_ffff }).push(bytes.slice()))
        happened.push(`  to ${node} ${traceFrontend(frame)}`);
    },
    onClient: (bytes) => happened.push(`client is sent ${bytes.length} bytes`),
  });
  const report = new Report();
  report.record(
    "the client said",
    script.map((raw) => traceFrontend(frameOf(raw))),
  );
  report.record("what happened", happened);
  const stream = concat(script);
  let at = 0;
  for (const move of moves) {
    if (move.kind === "client") {
      fixture.send(stream.slice(at, at + move.bytes));
      at += move.bytes;
      continue;
    }
    const node = fixture.nodes[move.id] as FixtureNode;
    if (move.kind === "detach" ? !node.gone : node.gone) continue;
    if (move.kind !== "node") happened.push(`${move.kind} ${move.id}`);
    if (move.kind === "node") fixture.receive(node, move.messages);
    else if (move.kind === "work") node.work();
    else if (move.kind === "lose") lose(fixture, node, move.bytes);
    else detach(fixture, node);
  }
  for (const node of fixture.nodes) if (node.gone) detach(fixture, node);
  fixture.send(stream.slice(at));
  fixture.settle();
  if (fixture.ended !== undefined) report.fail(`it has ended: ${JSON.stringify(fixture.ended)}`);
  if (fixture.session.busy) report.fail("answers are due");
  const { rows } = likeOneServer(responsesOf(fixture), script, report, true);
  const survivors = fixture.nodes.filter(({ gone }) => !gone).map(({ id }) => fixture.stores[id]);
  const held = survivors.map((store) => ({ rows: store?.rows, sequence: store?.sequence }));
  const isTrue = script.some(endsWithin) || held[0]?.rows === rows;
  if (!isTrue || held.some((each) => !Bun.deepEquals(each, held[0]))) {
    report.fail(`${rows} rows should be there, and there are ${JSON.stringify(held)}`);
  }
}

/** Work before an end within a pipeline lasts a little longer where something fails between them. */
function endsWithin(raw: Uint8Array): boolean {
  const output = decodeFrontend(frameOf(raw));
  return output.kind === "Parse" && /^(?:BEGIN|COMMIT|ROLLBACK|DISCARD)/.test(output.sql);
}

const all: Move = { kind: "client", bytes: 1000 };
/** Works off its question of the catalogs, and then our BEGIN and the client's first message. */
const hears = (messages: number): Move => ({ kind: "node", id: 0, messages });
const dies = (id: number): Move => ({ kind: "lose", id, bytes: 0 });

const cases: readonly (readonly [title: string, script: Script, moves: readonly Move[]])[] = [
  [
    "a statement that only the node which died has parsed is prepared on the others",
    [parse("s1", "INSERT INTO t VALUES (1)"), ...runs("s1"), ...runs("s1")],
    [all, hears(8), hears(9), dies(0)],
  ],
  [
    "a statement that was parsed before a deadlock is prepared on the nodes that were spared both",
    [
      parse("s1", "INSERT INTO t VALUES (1)"),
      parse("", "UPDATE busy SET n = 1"),
      ...runs(""),
      ...runs("s1"),
    ],
    [],
  ],
  [
    "what is closed behind a deadlock is closed on the nodes that were spared both",
    [
      ...[parse("s1", "INSERT INTO t VALUES ($1)"), sync],
      ...[closeOf("S", "s1"), parse("", "UPDATE busy SET n = 1"), ...runs("")],
      ...[parse("", "DEALLOCATE s1"), ...runs("")],
    ],
    [],
  ],
  [
    "what only the node which died has parsed is closed in a failed transaction",
    [
      ...[parse("s1", "SELECT 1/0"), sync],
      ...[query("BEGIN"), execute("missing"), sync],
      ...[closeOf("S", "s1"), parse("s1", "ROLLBACK"), ...runs("s1")],
    ],
    [{ kind: "client", bytes: 26 }, { kind: "node", id: 1, messages: 9 }, dies(1)],
  ],
  [
    "a read that another node has repeated, and that has failed there, is known there",
    [parse("s1", "SELECT 1/0"), ...runs("s1"), ...runs("s1")],
    [all, dies(1)],
  ],
  [
    "BEGIN in the extended protocol is answered in full though the main node dies of it",
    [parse("", "BEGIN"), ...runs(""), query("SELECT n FROM t"), query("COMMIT")],
    [all, dies(0)],
  ],
  [
    "a COMMIT that cannot be bound leaves no node in the failed transaction",
    [
      query("BEGIN"),
      parse("", "COMMIT"),
      bind("", "", ["1"]),
      execute(""),
      sync,
      query("ROLLBACK"),
      query("BEGIN"),
      query("INSERT INTO t VALUES (1)"),
      query("COMMIT"),
    ],
    [],
  ],
  [
    "a function call leaves the unnamed statement alone",
    [parse("", "SELECT 1"), sync, functionCall, ...runs("")],
    [],
  ],
];
for (const [title, script, moves] of cases) test(title, () => check(script, moves, [0]));

const statement = (sql: string, name = "") => [parse(name, sql), bind("", name), execute("")];
const insert = "INSERT INTO t VALUES (1)";
const read = "SELECT n FROM t";

describe.each([
  ["a read of its segment", statement(read)],
  ["a read", [query("BEGIN"), ...statement(read), sync]],
  ["a Query", [query("BEGIN"), query(read)]],
  ["a Parse", [query("BEGIN"), parse("s1", read), sync]],
])("another isolation level is rejected after %s whose node is lost", (_, looked) => {
  const level = "BEGIN ISOLATION LEVEL SERIALIZABLE";
  test.each([
    ["Query", [query(level)]],
    ["Execute", statement(level)],
  ])("in %s", (_, refused) => {
    const first = [query("BEGIN"), query(read), query(read), query("COMMIT"), ...looked, flush];
    const script = [...first, ...refused, sync, query("ROLLBACK"), query(level)];
    const everyNode = [0, 1, 2].map((id): Move => ({ kind: "node", id, messages: 99 }));
    const before: readonly Move[] = [
      { kind: "client", bytes: concat(first).length },
      ...Array.from({ length: 12 }, () => everyNode).flat(),
    ];
    for (const id of [1, 2]) {
      check(script, [...before, dies(id)], [0]);
      check(script, [...before, all, dies(id)], [0]);
    }
  });
});

describe.each([
  ["Query", [query("BEGIN")]],
  ["Execute", statement("BEGIN", "s1")],
  ["nothing", []],
])("a node is lost within each message of its response, with %s for BEGIN", (_, begin) => {
  test.each([
    ["reads", [...statement(read), ...statement(read, "s2")]],
    ["reads with a Sync each", [...statement(read), sync, ...statement(read, "s2")]],
    ["writes", [...statement(insert), ...statement(insert, "s2")]],
    ["executions of one write", [...statement(insert), bind("", ""), execute("")]],
    ["a setting", statement("SET statement_timeout = '7'")],
  ])("%s", (_, work) => {
    // The catalogs are asked in the first transaction.
    const first = [query("BEGIN"), query(read), query(insert), query("COMMIT")];
    const script = [...first, ...begin, ...work, sync, query(insert), query("COMMIT")];
    const everyNode = [0, 1, 2].map((id): Move => ({ kind: "node", id, messages: 99 }));
    const before: readonly Move[] = [
      { kind: "client", bytes: concat(first).length },
      ...Array.from({ length: 12 }, () => everyNode).flat(),
      all,
    ];
    for (const id of [0, 1, 2]) {
      // No message is shorter than five bytes.
      for (let bytes = 0; bytes < 110; bytes += 5) {
        check(script, [...before, { kind: "work", id }, { kind: "lose", id, bytes }], [0]);
      }
    }
  });
});

describe.each([
  ["pgpool's commit", [], [...statement(insert), sync]],
  ["pgpool's commit of a Query", [], [query(insert)]],
  ["COMMIT as a Query", [query("BEGIN")], [query(insert), query("COMMIT")]],
  ["COMMIT without a Sync", [query("BEGIN")], [query(insert), ...statement("COMMIT", "s1")]],
  ["ROLLBACK", [query("BEGIN")], [query(insert), ...statement("ROLLBACK"), sync]],
])("a node is lost while the main node has %s", (_, begin, ended) => {
  test.each([
    ["a write", statement(insert)],
    ["a read", statement(read)],
    ["a BEGIN", [...statement("BEGIN"), sync, ...statement(insert)]],
    ["a Query", [query(insert)]],
  ])("and %s after it", (_, work) => {
    const first = [query(read), query(insert), ...begin];
    const script = [...first, ...ended, ...work, sync, query("COMMIT")];
    const receive = (id: number): Move => ({ kind: "node", id, messages: 99 });
    const before: readonly Move[] = [
      { kind: "client", bytes: concat(first).length },
      ...Array.from({ length: 12 }, () => [0, 1, 2].map(receive)).flat(),
      all,
      ...[0, 1, 2, 1, 2].map(receive),
    ];
    for (let bytes = 0; bytes < 140; bytes += 5) {
      // Only the main node has something to say.
      for (const id of bytes === 0 ? [0, 1, 2] : [0])
        check(script, [...before, { kind: "work", id }, { kind: "lose", id, bytes }], [0]);
    }
  });
});

describe.each([
  ["Query", (sql: string) => [query(sql)]],
  ["Execute", (sql: string) => [...statement(sql), sync]],
])("a statement that only the lost node has run has no effect, as %s", (_, request) => {
  const nextval = "SELECT nextval('s')";
  test.each([
    [nextval, nextval],
    ["PREPARE r AS INSERT INTO t VALUES (1)", "EXECUTE r"],
    ["DISCARD ALL", "SHOW statement_timeout"],
  ])("%s", (sql, probe) => {
    const first = [insert, nextval, "SET statement_timeout = '7'"].map(query);
    const script = [...first, ...request(sql), query(probe)];
    const everyNode = [0, 1, 2].map((id): Move => ({ kind: "node", id, messages: 99 }));
    const before: readonly Move[] = [
      { kind: "client", bytes: concat(first).length },
      ...Array.from({ length: 16 }, () => everyNode).flat(),
      all,
    ];
    for (const bytes of [0, 10, 30, 45, 60, 80])
      check(script, [...before, { kind: "work", id: 0 }, { kind: "lose", id: 0, bytes }], [0]);
  });
});

test.each([
  ["anything", "native_replication", single],
  ["statements that are sent together", "native_replication", mostlyBatched],
  ["statements that are sent together", "snapshot_isolation", mostlyBatched],
] as const)(
  "under any node loss, responses match a single server: %s in %s",
  async (_, mode, output) => {
    await fc.assert(
      fc.property(
        fc.array(output, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
        fc.array(anyMove, { minLength: 1, maxLength: 80, size: "max" }),
        fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
        (script, moves, draws) => check(script, moves, draws, mode),
      ),
      runParameters(2),
    );
  },
  timeoutMs,
);
