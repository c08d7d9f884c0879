/**
 * Under any server loss, each request completes, its result matches the data, and the session
 * continues unless it had unrecoverable state.
 */
import { test } from "bun:test";
import fc from "fast-check";
import { decodeBackend, errorField } from "../../../core/wire/backend.ts";
import { type Frame, FrameDecoder, frameOf } from "../../../core/wire/frame.ts";
import { decodeFrontend, encodeFrontend } from "../../../core/wire/frontend.ts";
import { traceBackend, traceFrontend } from "../../core/wire/trace.ts";
import { concat, Stage, type StageNode } from "../stage.ts";
import { anyMove, Fate, type Move } from "./model_fate.ts";
import { alone, numRuns, Report, seed, timeoutMs, traceOf } from "./model_play.ts";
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
  const stage = new Stage({
    nodes: 3,
    shares,
    settings: { statement_level_load_balance: "on" },
    random: () => (happened.length * 0.37) % 1,
    onClient: (bytes) => {
      for (const frame of decoder.push(bytes.slice())) happened.push(traceBackend(frame));
    },
  });
  const standbys = stage.nodes.slice(1);
  const rounds = Math.max(1, Math.ceil(moves.length / (losses.length + 1)));
  const stream = concat(script);
  let at = 0;
  for (const [index, move] of moves.entries()) {
    const node = stage.nodes[move % 4];
    if (node === undefined) {
      stage.say(stream.slice(at, at + move));
      at += move;
    } else if (!node.gone) {
      node.work(1 + (move % 3));
      stage.arrive(node, 1 + (move >> 2));
    }
    const lost = standbys[losses[Math.floor(index / rounds)] ?? 9];
    if (index % rounds === rounds - 1 && lost !== undefined && !lost.gone) {
      lost.gone = true;
      happened.push(`node ${lost.id} is lost`);
      stage.session.nodeLost(lost.link, "lost");
    }
  }
  stage.say(stream.slice(at));
  stage.settle();
  // Half a row cannot be followed by anything: then the session has ended instead.
  if (stage.ended !== undefined) return;
  const report = new Report();
  report.note(
    "the client said",
    script.map((raw) => traceFrontend(frameOf(raw))),
  );
  report.note("what happened", happened);
  if (decoder.buffered > 0) report.fail(`${decoder.buffered} bytes of a message`);
  const due = conclusions(traceOf(alone(script).said));
  if (conclusions(happened) !== due) report.fail(`not ${due} but ${conclusions(happened)}`);
  if (stage.session.busy) report.fail("answers are due");
  const told = happened.length;
  stage.say(query("ROLLBACK"));
  stage.settle();
  if (happened.at(-1) !== "B\t5\tReadyForQuery\t I" || happened.length === told) {
    report.fail("the session is of no further use");
  }
}

test(
  "whichever standbys are lost, every request completes and the session continues",
  () => {
    fc.assert(
      fc.property(
        fc.boolean(),
        fc.array(steady, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
        fc.array(fc.nat(150), { minLength: 1, maxLength: 60, size: "max" }),
        fc.constantFrom([0], [1], [0, 1], [1, 0]),
        checkLosses,
      ),
      { seed, numRuns, includeErrorInReport: true },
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
  /** The client sends a BEGIN. If that is lost, the requests behind it fail as its transaction. */
  sendsBegin = false;
  #mayLackBegin = false;
  #pending = 0;
  #status = "I";
  #copiesOut = false;
  #heard = { began: false, ended: false, error: false };

  note(frame: Frame): void {
    const told = decodeBackend(frame);
    switch (told.kind) {
      case "CommandComplete":
        this.#done(told.tag);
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
        if (errorField(told, "C") === "25P02" && this.#status === "I" && !this.#heard.began)
          this.contradictions.push("a transaction has failed, but none is open");
        this.#mayLackBegin ||= this.sendsBegin && errorField(told, "C") === "57P01";
        if (errorField(told, "H")?.startsWith("It may have been executed")) this.isUncertain = true;
        break;
      case "ReadyForQuery":
        this.#ready(told.status);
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
    const said = decodeFrontend(frameOf(raw));
    return said.kind === "Query" || said.kind === "Parse"
      ? encodeFrontend({ ...said, sql: renamed(said.sql) })
      : raw;
  });
}

function checkWrites(
  nodes: number,
  shares: boolean,
  anew: boolean,
  said: Script,
  moves: readonly Move[],
) {
  const script = distinct(said);
  const happened: string[] = [];
  const decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
  const ledger = new Ledger();
  ledger.sendsBegin = script.some((raw) => sqlOf(raw).startsWith("BEGIN"));
  const inputs = new WeakMap<StageNode, FrameDecoder>();
  const stage = new Stage({
    nodes,
    shares,
    settings: { statement_level_load_balance: anew ? "on" : "off" },
    random: () => (happened.length * 0.37) % 1,
    onNode: (id, bytes) => {
      const node = stage.nodes[id] as StageNode;
      const input = inputs.get(node) ?? new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
      inputs.set(node, input);
      for (const frame of input.push(bytes.slice()))
        happened.push(`  to ${id} ${traceFrontend(frame)}`);
    },
    onClient: (bytes) => {
      for (const frame of decoder.push(bytes.slice())) {
        happened.push(traceBackend(frame));
        ledger.note(frame);
      }
    },
  });
  const fate = new Fate(stage, happened);
  const report = new Report();
  report.note(
    "the client said",
    script.map((raw) => traceFrontend(frameOf(raw))),
  );
  report.note("what happened", happened);
  const stream = concat(script);
  let at = 0;
  for (const move of moves) {
    if (stage.ended !== undefined) break;
    if (move.kind !== "client") fate.move(move);
    else if (!stage.client.paused) {
      stage.say(stream.slice(at, at + move.bytes));
      at += move.bytes;
    }
  }
  if (stage.ended === undefined) stage.say(stream.slice(at));
  if (!fate.conclude()) return;
  const sqls = script.map(sqlOf);
  checkData(stage, ledger, script, report);
  const { ended, session } = stage;
  if (ended !== undefined) {
    const listened = sqls.some((sql) => sql.startsWith("LISTEN"));
    // A shared connection was lost before it could tell the settings that this has left.
    const hasSet = shares && sqls.some((sql) => sql === "DISCARD ALL" || sql.startsWith("SET "));
    // Only the primary has what a query string has set.
    const hasSetAlone = sqls.some((sql) => /^SET .*;/.test(sql));
    if (decoder.buffered === 0 && !fate.wasMeant && !listened && !hasSet && !hasSetAlone)
      report.fail(JSON.stringify(ended));
    if (decoder.buffered === 0 && !happened.some((line) => line.includes('"FATAL"'))) {
      report.fail("the session ended without a word");
    }
    return;
  }
  if (decoder.buffered > 0) report.fail(`${decoder.buffered} bytes of a message`);
  const due = script.filter((raw) => "QFS".includes(String.fromCharCode(raw[0] ?? 0))).length;
  const told = conclusions(happened);
  // A COPY that is bound once more swallows a Sync, if it comes so far.
  const mayCopyAgain = script.some((raw) => raw[0] === 0x50 && sqlOf(raw).startsWith("COPY"));
  if (told > due || (told < due && !mayCopyAgain)) report.fail(`not ${due} but ${told}`);
  if (session.busy) report.fail("answers are due");
  const sinks = [stage.client, ...stage.nodes.filter(({ gone }) => !gone).map(({ sink }) => sink)];
  if (sinks.some(({ paused }) => paused)) report.fail("somebody is still paused");
  const before = happened.length;
  stage.say(query("ROLLBACK"));
  if (!fate.conclude()) return;
  if (happened.at(-1) !== "B\t5\tReadyForQuery\t I" || happened.length === before) {
    report.fail("the session is of no further use");
  }
}

const sqlOf = (raw: Uint8Array): string => {
  const said = decodeFrontend(frameOf(raw));
  return said.kind === "Query" || said.kind === "Parse" ? said.sql : "";
};

/** What the client was told is what is there, and nothing was done twice. */
function checkData(stage: Stage, ledger: Ledger, script: Script, report: Report): void {
  const { store } = stage;
  if (ledger.contradictions.length > 0) report.fail(ledger.contradictions.join(", "));
  if (ledger.committed > store.rows) {
    report.fail(`${ledger.committed} rows are committed, it was told, but there are ${store.rows}`);
  }
  const sqls = script.map(sqlOf);
  const mayKnow = !ledger.isUncertain && stage.ended === undefined;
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
  const misuse = stage.nodes.flatMap((node) => node.server.sql.misuse);
  const onStandby = misuse.filter((what) => what.includes("on a standby"));
  if (onStandby.length > 0) report.fail(onStandby.join(", "));
}

test(
  "under any node loss, each request completes once with a correct result",
  () => {
    fc.assert(
      fc.property(
        fc.integer({ min: 1, max: 3 }),
        fc.boolean(),
        fc.boolean(),
        fc.array(steady, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
        fc.array(anyMove, { minLength: 1, maxLength: 80, size: "max" }),
        checkWrites,
      ),
      { seed, numRuns, includeErrorInReport: true },
    );
  },
  timeoutMs,
);
