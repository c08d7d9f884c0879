/**
 * In replication modes, a node is lost at each message boundary of its responses. The client
 * receives each message once, and has a prepared statement exactly when it was acknowledged.
 */
import { describe, expect, test } from "bun:test";
import type { ClusteringMode } from "../../core/base/state.ts";
import { encodeBackend, errorResponse } from "../../core/wire/backend.ts";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { fieldOf } from "../../proxy/protocol/server_frames.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode } from "./fixture.ts";
import { runDirect } from "./model/model_runner.ts";
import { insert, read } from "./replicating_pair.ts";

const notice = (severity: string, code: string, message: string) =>
  encodeBackend({
    kind: "NoticeResponse",
    fields: Object.entries({ S: severity, V: severity, C: code, M: message }).map(
      ([code, value]) => ({ code, value }),
    ),
  });

/** What a server says before its connection ends. */
const lastWords = {
  nothing: new Uint8Array(0),
  "a fast shutdown": errorResponse({ severity: "FATAL", code: "57P01", message: "terminating" }),
  "an immediate shutdown": notice("WARNING", "57P01", "terminating"),
  "a duration and a crash": concat([
    notice("LOG", "00000", "duration: 1 ms"),
    notice("WARNING", "57P02", "terminating"),
  ]),
};
type Ending = keyof typeof lastWords;

/** Unless FC_RUNS is set, only the node that answers the client is lost, and in one way. */
const isThorough = "FC_RUNS" in process.env;
const endings = (isThorough ? Object.keys(lastWords) : ["a duration and a crash"]) as Ending[];

const messagesOf = (line: string) => (line === "" ? [] : line.split(" | ").map(messageOf));
const framesOf = (bytes: Uint8Array) =>
  [...new FrameDecoder({ bodySizeMax: 1 << 20 }).push(bytes)].map(({ raw }) => raw);

/** The types of the messages. ReadyForQuery is its status in lower case, and the error of a loss is `!`. */
function lettersOf(frames: readonly Uint8Array[]): string {
  const letters = frames.map((raw) => {
    const type = String.fromCharCode(raw[0] ?? 0);
    if (type === "Z") return String.fromCharCode((raw[5] ?? 0) + 0x20);
    if (type === "E") return fieldOf(raw, "M")?.startsWith("unable to read data") ? "!" : type;
    if (type === "N") return fieldOf(raw, "V") === "LOG" ? "" : type;
    return type === "S" ? "" : type;
  });
  return letters.join("");
}

/** Three nodes, of which node 2 reads. */
class ThreeNodeFixture {
  readonly fixture: Fixture;
  #told = 0;

  constructor(mode: ClusteringMode) {
    this.fixture = new Fixture({ nodes: 3, mode, random: () => 0.9 });
  }

  response(line = ""): string {
    const { fixture } = this;
    fixture.send(concat(messagesOf(line)));
    fixture.settle();
    const frames = framesOf(fixture.seen.slice(this.#told));
    this.#told = fixture.seen.length;
    return lettersOf(frames);
  }

  /** Lets `count` messages of the node arrive, and all that others can say first. Returns whether it has said so many. */
  receive(node: FixtureNode, count: number): boolean {
    const { fixture } = this;
    for (let left = count; left > 0; left--) {
      if (node.idle) this.hearOthers(node);
      node.work();
      const [first, ...rest] = framesOf(node.take());
      if (first === undefined) return false;
      for (const each of [first, ...rest]) node.put(each);
      fixture.arrive(node, first.length);
    }
    return true;
  }

  hearOthers(node: FixtureNode): void {
    node.sink.paused = true;
    this.fixture.settle();
    node.sink.paused = false;
  }

  lose(node: FixtureNode, ending: Ending): void {
    const { fixture } = this;
    node.take();
    node.put(lastWords[ending]);
    fixture.arrive(node);
    node.gone = true;
    fixture.session.nodeLost(node.link, "lost");
    fixture.settle();
    fixture.setStatus(node.id, "down");
    fixture.session.nodeLost(node.link, "detached");
  }
}

/** `received` is the answer up to the message which says that the statement `s` was made or removed. */
type Case = readonly [before: string, work: string, told: string];

const run = (sql: string, name = "s") => `P ${name} ${sql} | B "" ${name} | D P "" | E ""`;
const unnamed = (sql: string) => run(sql, '""');
const write = insert(1);
const begun = `Q BEGIN | Q ${write} | Q SAVEPOINT a`;
const prepare = `PREPARE s AS ${write}`;
const onAll = `P s ${write} | S`;
const onOne = `P s ${read} | S`;

const cases: readonly Case[] = [
  ...["BEGIN", "SET work_mem = '7'", read, write].map((sql): Case => ["", `${run(sql)} | S`, "1"]),
  ...["BEGIN", "SAVEPOINT b", "RELEASE a", "ROLLBACK TO a", "COMMIT", "ROLLBACK", write].map(
    (sql): Case => [begun, `${run(sql)} | S`, "1"],
  ),
  [begun, `${run("COMMIT")} | S | ${unnamed(write)} | S`, "1"],
  [begun, `Q COMMIT | ${run(write)} | S`, "Ci1"],
  ["", `${run(write)} | B "" s | E "" | S`, "1"],
  ["", `${unnamed(read)} | ${run(read)} | S`, "12TDC1"],
  ["", `${run("BEGIN")} | ${unnamed(write)} | S`, "1"],
  ["", `${run("BEGIN")} | S | ${unnamed(read)} | S`, "1"],
  ["", `${unnamed("BEGIN")} | ${run("SET work_mem = '7'")} | S`, "12nC1"],
  ["", `${unnamed("BEGIN")} | ${run(write)} | S`, "12nC1"],
  ["", `Q BEGIN | ${run(read)} | S`, "Ct1"],
  ["", `Q BEGIN | ${run(write)} | S`, "Ct1"],
  ["", `${unnamed("BEGIN")} | ${run("SAVEPOINT b")} | ${unnamed(write)} | S`, "12nC1"],
  ["", `${unnamed("BEGIN")} | ${unnamed("SET work_mem = '7'")} | ${run(read)} | S`, "12nC12nC1"],
  ["", `Q BEGIN | ${unnamed("SAVEPOINT b")} | ${run(write)} | S`, "Ct12nC1"],
  ["", onAll, "1"],
  [onAll, "C S s | S", "3"],
  [onOne, "C S s | S", "3"],
  [onAll, `C S s | ${unnamed("BEGIN")} | S`, "3"],
  [onAll, `C S s | ${unnamed(write)} | S`, "3"],
  ["", `Q ${prepare}`, "C"],
  [begun, `Q ${prepare}`, "C"],
  ["", `Q PREPARE s AS ${read}`, "C"],
  ["", `${unnamed(prepare)} | S`, "12nC"],
  ["", `Q ${prepare}; ${write}; ${read}`, "C"],
  ["", `Q ${write}; ${prepare}; ${read}`, "CC"],
  [`Q ${prepare}`, "Q DEALLOCATE s", "C"],
  [`Q ${prepare}`, `Q DEALLOCATE s; ${read}`, "C"],
  [onAll, "Q DEALLOCATE ALL", "C"],
  [onAll, "Q DISCARD ALL", "C"],
  [onOne, "Q DEALLOCATE s", "C"],
  [onOne, `${unnamed("DEALLOCATE s")} | S`, "12nC"],
];

const probe = `D S s | S | Q DEALLOCATE s | ${run(write)} | S`;
const found = /^t(?:T|n)iCi12nCi$/;
const missing = /^EiEi12nCi$/;

/** Returns what is wrong after each loss. */
function faultsOf(mode: ClusteringMode, [before, work, received]: Case): string[] {
  // The catalogs are asked in the first transaction.
  const first = [`Q BEGIN | Q ${read} | Q ${write} | Q COMMIT`, before].filter(Boolean).join(" | ");
  const skipped = runDirect(messagesOf(first)).output.length;
  const whole = lettersOf(runDirect(messagesOf(`${first} | ${work}`)).output.slice(skipped));
  const existed = / s /.test(before);
  const faults: string[] = [];
  const isRead = `${before} ${work}`.includes(read) && !work.includes(";");
  for (const ending of endings) {
    for (const id of isThorough ? [0, 1, 2] : [isRead ? 2 : 0]) {
      for (let count = 0; ; count++) {
        const trio = new ThreeNodeFixture(mode);
        const node = trio.fixture.nodes[id] as FixtureNode;
        trio.response(first);
        trio.fixture.send(concat(messagesOf(work)));
        if (!trio.receive(node, count)) break;
        if (count % 2 === 1) trio.hearOthers(node);
        trio.lose(node, ending);
        const response = trio.response();
        trio.response("Q ROLLBACK");
        const probed = trio.response(probe);
        const [good = "", rest] = response.split("!");
        const isWhole = rest === undefined ? response === whole : whole.startsWith(good);
        const exists = response.startsWith(received) !== existed;
        if (isWhole && (exists ? found : missing).test(probed)) continue;
        faults.push(`node ${id}, ${count} messages, ${ending}: ${response} (${whole}), ${probed}`);
      }
    }
  }
  return faults;
}

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  for (const each of cases) {
    const [before, work] = each;
    if (mode === "snapshot_isolation" && !isThorough && !/BEGIN|COMMIT/.test(work)) continue;
    test(`a node is lost in ${work}${before && ` behind ${before}`}`, () => {
      expect(faultsOf(mode, each)).toEqual([]);
    });
  }
});

test("a failed transaction refuses the name of a statement that only the lost node had", () => {
  const trio = new ThreeNodeFixture("native_replication");
  const main = trio.fixture.nodes[0] as FixtureNode;
  trio.response(`Q ${write} | Q BEGIN`);
  trio.fixture.send(concat(messagesOf(`${run(write)} | S`)));
  trio.receive(main, 1);
  trio.lose(main, "a duration and a crash");
  trio.response();
  expect(trio.response("P s ROLLBACK | S")).toBe("Ee");
});

test("a query string that is split waits for the commit before it, whose main node is lost", () => {
  const trio = new ThreeNodeFixture("native_replication");
  const main = trio.fixture.nodes[0] as FixtureNode;
  trio.response(`Q BEGIN | Q ${write}`);
  trio.fixture.send(
    concat(messagesOf(`Q COMMIT | Q SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; ${write}`)),
  );
  trio.hearOthers(main);
  trio.lose(main, "a duration and a crash");
  expect(trio.response()).toBe("CiCCi");
});

const naming = "SET application_name = 'app'";
test.each([`${unnamed(naming)} | ${unnamed(read)} | S`, `Q ${naming}`])(
  "the client receives the parameter that the next main node has reported before the loss, in %s",
  (work) => {
    const trio = new ThreeNodeFixture("native_replication");
    const main = trio.fixture.nodes[0] as FixtureNode;
    trio.response(`Q BEGIN | Q ${write} | Q ${read}`);
    const received = trio.fixture.seen.length;
    trio.fixture.send(concat(messagesOf(work)));
    trio.hearOthers(main);
    trio.lose(main, "a duration and a crash");
    expect(trio.response()).toEndWith("Ct");
    expect(Buffer.from(trio.fixture.seen.slice(received)).toString()).toContain(
      "application_name\0app",
    );
  },
);
