/**
 * Under any server loss, each request completes, its result matches the data, and the session
 * continues unless it had unrecoverable state.
 */
import { test } from "bun:test";
import * as fc from "fast-check";
import { decodeBackend, errorField } from "../../../core/wire/backend.ts";
import { type Frame, FrameDecoder, frameOf } from "../../../core/wire/frame.ts";
import { decodeFrontend, encodeFrontend } from "../../../core/wire/frontend.ts";
import { traceBackend, traceFrontend } from "../../core/wire/trace.ts";
import { concat, Fixture, type FixtureNode } from "../fixture.ts";
import { anyMove, FaultInjector, type Move } from "./model_faults.ts";
import { Report, runDirect, runParameters, timeoutMs, traceOf } from "./model_runner.ts";
import { copyDone, query, type Script, steady, sync } from "./model_scripts.ts";

const conclusions = (lines: readonly string[]) =>
  lines.filter((line) => line.includes("ReadyForQuery")).length;

/** Standbys go, one after the other, at any moments. */
function checkLosses(
  shares: boolean,
  script: Script,
  moves: readonly number[],
  losses: readonly number[],
) {
  const happened: string[] = [];
  const decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
  const fixture = new Fixture({
    nodes: 3,
    shares,
    settings: { statement_level_load_balance: "on" },
    random: () => (happened.length * 0.37) % 1,
    onClient: (bytes) => {
      for (const frame of decoder.push(bytes.slice())) happened.push(traceBackend(frame));
    },
  });
  const standbys = fixture.nodes.slice(1);
  const rounds = Math.max(1, Math.ceil(moves.length / (losses.length + 1)));
  const stream = concat(script);
  let at = 0;
  for (const [index, move] of moves.entries()) {
    const node = fixture.nodes[move % 4];
    if (node === undefined) {
      fixture.send(stream.slice(at, at + move));
      at += move;
    } else if (!node.gone) {
      node.work(1 + (move % 3));
      fixture.arrive(node, 1 + (move >> 2));
    }
    const lost = standbys[losses[Math.floor(index / rounds)] ?? 9];
    if (index % rounds === rounds - 1 && lost !== undefined && !lost.gone) {
      lost.gone = true;
      happened.push(`node ${lost.id} is lost`);
      fixture.session.nodeLost(lost.link, "lost");
    }
  }
  fixture.send(stream.slice(at));
  fixture.settle();
  // Half a row cannot be followed by anything: then the session has ended instead.
  if (fixture.ended !== undefined) return;
  const report = new Report();
  report.record(
    "the client said",
    script.map((raw) => traceFrontend(frameOf(raw))),
  );
  report.record("what happened", happened);
  if (decoder.buffered > 0) report.fail(`${decoder.buffered} bytes of a message`);
  const pending = conclusions(traceOf(runDirect(script).output));
  if (conclusions(happened) !== pending) report.fail(`not ${pending} but ${conclusions(happened)}`);
  if (fixture.session.busy) report.fail("answers are due");
  const received = happened.length;
  fixture.send(query("ROLLBACK"));
  fixture.settle();
  if (happened.at(-1) !== "B\t5\tReadyForQuery\t I" || happened.length === received) {
    report.fail("the session is of no further use");
  }
}

test(
  "whichever standbys are lost, every request completes and the session continues",
  async () => {
    await fc.assert(
      fc.property(
        fc.boolean(),
        fc.array(steady, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
        fc.array(fc.nat(150), { minLength: 1, maxLength: 60, size: "max" }),
        fc.constantFrom([0], [1], [0, 1], [1, 0]),
        checkLosses,
      ),
      runParameters(),
    );
  },
  timeoutMs,
);

// ---------------------------------------------------------------- the node that takes writes, too

/** What a client may conclude from what it is told. */
class Ledger {
  /** Rows that have been added for certain. */
  committed = 0;
  /** It has been told that it cannot know. */
  isUncertain = false;
  readonly contradictions: string[] = [];
  /** The client sends a BEGIN. If that is lost, the requests after it fail as its transaction. */
  sendsBegin = false;
  #mayLackBegin = false;
  #pending = 0;
  #status = "I";
  #copiesOut = false;
  #heard = { began: false, ended: false, error: false };

  note(frame: Frame, isPrimaryLost: boolean): void {
    // A BEGIN that is skipped then counts as lost, even if the server's own error was the cause.
    this.#mayLackBegin ||= this.sendsBegin && isPrimaryLost;
    const received = decodeBackend(frame);
    switch (received.kind) {
      case "CommandComplete":
        this.#done(received.tag);
        break;
      case "FunctionCallResponse":
        this.#pending++;
        break;
      case "CopyOutResponse":
        this.#copiesOut = true;
        break;
      case "ErrorResponse":
        this.#pending = 0;
        this.#copiesOut = false;
        this.#heard.error = true;
        if (errorField(received, "C") === "25P02" && this.#status === "I" && !this.#heard.began)
          this.contradictions.push("a transaction has failed, but none is open");
        this.#mayLackBegin ||= this.sendsBegin && errorField(received, "C") === "57P01";
        if (errorField(received, "H")?.startsWith("The statement may have been executed"))
          this.isUncertain = true;
        break;
      case "ReadyForQuery":
        this.#ready(received.status);
        break;
      default:
    }
  }

  #done(tag: string): void {
    const [, added = "0"] = /^(?:INSERT 0|COPY) (\d+)$/.exec(tag) ?? [];
    if (!this.#copiesOut) this.#pending += Number(added);
    this.#copiesOut = false;
    if (tag === "BEGIN") this.#heard.began = true;
    // DISCARD ALL commits what its segment has done.
    if (tag !== "COMMIT" && tag !== "ROLLBACK" && tag !== "DISCARD ALL") return;
    this.#heard.ended ||= tag !== "DISCARD ALL";
    if (tag !== "ROLLBACK") this.committed += this.#pending;
    this.#pending = 0;
  }

  #ready(status: string): void {
    const before = this.#status;
    const { began, ended, error } = this.#heard;
    const isExplained =
      before === status ||
      (status === "I" && (ended || error)) ||
      (before === "I" && (began || ended)) ||
      (status === "E" && error && this.#mayLackBegin) ||
      (before === "T" && error) ||
      (before === "E" && ended);
    if (!isExplained) this.contradictions.push(`${before} and then ${status} for no reason`);
    if (status === "I") this.committed += this.#pending;
    if (status !== "T") this.#pending = 0;
    this.#status = status;
    this.#heard = { began: false, ended: false, error: false };
  }
}

/** Each INSERT is another, so that it can be told how often it was executed. */
function distinct(script: Script): Script {
  let serial = 100;
  const renamed = (sql: string) =>
    sql.startsWith("PREPARE")
      ? sql
      : sql.replace("INSERT INTO t VALUES (1)", () => `INSERT INTO t VALUES (${serial++})`);
  return script.map((raw) => {
    const output = decodeFrontend(frameOf(raw));
    return output.kind === "Query" || output.kind === "Parse"
      ? encodeFrontend({ ...output, sql: renamed(output.sql) })
      : raw;
  });
}

function checkWrites(
  nodes: number,
  shares: boolean,
  again: boolean,
  output: Script,
  moves: readonly Move[],
) {
  const script = distinct(output);
  const happened: string[] = [];
  const decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
  const ledger = new Ledger();
  ledger.sendsBegin = script.some((raw) => sqlOf(raw).startsWith("BEGIN"));
  const inputs = new WeakMap<FixtureNode, FrameDecoder>();
  const fixture = new Fixture({
    nodes,
    shares,
    settings: { statement_level_load_balance: again ? "on" : "off" },
    random: () => (happened.length * 0.37) % 1,
    onNode: (id, bytes) => {
      const node = fixture.nodes[id] as FixtureNode;
      const input = inputs.get(node) ?? new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
      inputs.set(node, input);
      for (const frame of input.push(bytes.slice()))
        happened.push(`  to ${id} ${traceFrontend(frame)}`);
    },
    onClient: (bytes) => {
      for (const frame of decoder.push(bytes.slice())) {
        happened.push(traceBackend(frame));
        ledger.note(frame, fixture.session.primaryLink.lost);
      }
    },
  });
  const faults = new FaultInjector(fixture, happened);
  const report = new Report();
  report.record(
    "the client said",
    script.map((raw) => traceFrontend(frameOf(raw))),
  );
  report.record("what happened", happened);
  const stream = concat(script);
  let at = 0;
  for (const move of moves) {
    if (fixture.ended !== undefined) break;
    if (move.kind !== "client") faults.move(move);
    else if (!fixture.client.paused) {
      fixture.send(stream.slice(at, at + move.bytes));
      at += move.bytes;
    }
  }
  if (fixture.ended === undefined) fixture.send(stream.slice(at));
  if (!faults.conclude()) return;
  const sqls = script.map(sqlOf);
  checkData(fixture, ledger, script, report);
  const { ended, session } = fixture;
  if (ended !== undefined) {
    const listened = sqls.some((sql) => sql.startsWith("LISTEN"));
    // A shared connection was lost before it could tell the settings that this has left.
    const hasSet = shares && sqls.some((sql) => sql === "DISCARD ALL" || sql.startsWith("SET "));
    // Only the primary has what a query string has set.
    const hasSetAlone = sqls.some((sql) => /^SET .*;/.test(sql));
    if (decoder.buffered === 0 && !faults.wasMeant && !listened && !hasSet && !hasSetAlone)
      report.fail(JSON.stringify(ended));
    if (decoder.buffered === 0 && !happened.some((line) => line.includes('"FATAL"'))) {
      report.fail("the session ended without a word");
    }
    return;
  }
  if (decoder.buffered > 0) report.fail(`${decoder.buffered} bytes of a message`);
  const pending = script.filter((raw) => "QFS".includes(String.fromCharCode(raw[0] ?? 0))).length;
  const received = conclusions(happened);
  // A COPY that is bound once more swallows a Sync, if it comes so far.
  const mayCopyAgain = script.some((raw) => raw[0] === 0x50 && sqlOf(raw).startsWith("COPY"));
  if (received > pending || (received < pending && !mayCopyAgain))
    report.fail(`not ${pending} but ${received}`);
  if (session.busy) report.fail("answers are due");
  const sinks = [
    fixture.client,
    ...fixture.nodes.filter(({ gone }) => !gone).map(({ sink }) => sink),
  ];
  if (sinks.some(({ paused }) => paused)) report.fail("somebody is still paused");
  const before = happened.length;
  fixture.send(query("ROLLBACK"));
  if (!faults.conclude()) return;
  if (happened.at(-1) !== "B\t5\tReadyForQuery\t I" || happened.length === before) {
    report.fail("the session is of no further use");
  }
}

const sqlOf = (raw: Uint8Array): string => {
  const output = decodeFrontend(frameOf(raw));
  return output.kind === "Query" || output.kind === "Parse" ? output.sql : "";
};

/** What the client was told is what is there, and nothing was done twice. */
function checkData(fixture: Fixture, ledger: Ledger, script: Script, report: Report): void {
  const { store } = fixture;
  if (ledger.contradictions.length > 0) report.fail(ledger.contradictions.join(", "));
  if (ledger.committed > store.rows) {
    report.fail(`${ledger.committed} rows are committed, it was told, but there are ${store.rows}`);
  }
  const sqls = script.map(sqlOf);
  const mayKnow = !ledger.isUncertain && fixture.ended === undefined;
  if (
    mayKnow &&
    !sqls.some((sql) => /SAVEPOINT|ROLLBACK TO/.test(sql)) &&
    ledger.committed < store.rows
  ) {
    report.fail(`it was told of ${ledger.committed} rows, but there are ${store.rows}`);
  }
  const executions = script.filter((raw) => raw[0] === 0x45).length;
  for (const raw of script) {
    const insert = /INSERT INTO t VALUES \(\d{3}\)/.exec(sqlOf(raw))?.[0];
    const times = insert === undefined ? 0 : (store.executed.get(insert) ?? 0);
    if (times > (raw[0] === 0x51 ? 1 : executions)) report.fail(`${times} times ${insert}`);
  }
  const misuse = fixture.nodes.flatMap((node) => node.server.sql.misuse);
  const onStandby = misuse.filter((what) => what.includes("on a standby"));
  if (onStandby.length > 0) report.fail(onStandby.join(", "));
}

test(
  "under any node loss, each request completes once with a correct result",
  async () => {
    await fc.assert(
      fc.property(
        fc.integer({ min: 1, max: 3 }),
        fc.boolean(),
        fc.boolean(),
        fc.array(steady, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
        fc.array(anyMove, { minLength: 1, maxLength: 80, size: "max" }),
        checkWrites,
      ),
      runParameters(),
    );
  },
  timeoutMs,
);
