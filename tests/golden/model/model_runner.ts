/**
 * Shared code of the model tests: run counts, the single-server reference, the cluster runner and
 * reports.
 */

import * as fc from "fast-check";
import { replicates } from "../../../core/base/state.ts";
import { FrameDecoder, frameOf } from "../../../core/wire/frame.ts";
import { StatementCache } from "../../../proxy/session/statements/statement_cache.ts";
import { traceBackend, traceFrontend } from "../../core/wire/trace.ts";
import { propertyRuns } from "../../runs.ts";
import { concat, Fixture, type FixtureOptions } from "../fixture.ts";
import { enablePooling } from "../mock_leases.ts";
import { type Losses, type LostValues, ModelPostgres } from "./model_postgres.ts";
import { message, type Script } from "./model_scripts.ts";
import { ModelStore } from "./model_sql.ts";

// CI uses a fixed seed. For other cases: FC_SEED=$RANDOM FC_RUNS=20000 bun test …
const { FC_SEED, FC_RUNS } = process.env;
export const seed = Number(FC_SEED ?? 20_261_122);
const FULL_RUNS = 300;

/** Parameters of `fc.assert`. A costly property has a `divisor` for its number of runs. */
export function runParameters(divisor = 1) {
  const override = FC_RUNS && String(Math.ceil(Number(FC_RUNS) / divisor));
  return { seed, ...propertyRuns(Math.ceil(FULL_RUNS / divisor), override) };
}

export const { numRuns } = runParameters();
/** About one second each on an idle machine. */
export const timeoutMs = Math.max(180_000, numRuns * 60);

/** The reference: the responses of a single server. */
export function runDirect(
  script: Script,
  losses: Losses = new Map(),
  mindsQueries = false,
  lostValues?: LostValues,
) {
  const store = new ModelStore(mindsQueries);
  const server = new ModelPostgres({ store, losses, lostValues });
  const output: Uint8Array[] = [];
  for (const each of script) {
    server.feed(each);
    output.push(...server.run());
  }
  fc.pre(!server.isInexact);
  const { misuse, differsInReplication } = server.sql;
  return { output, misuse, store, differsInReplication };
}

export const traceOf = (frames: readonly Uint8Array[]) =>
  frames.map((raw) => traceBackend(frameOf(raw)));

/** A full trace, for debugging a failure. */
export class Report {
  readonly #parts: { readonly title: string; readonly lines: readonly string[] }[] = [];

  /** `lines` may grow until `fail`. */
  record(title: string, lines: readonly string[]): void {
    this.#parts.push({ title, lines });
  }

  fail(why: string): never {
    const received = this.#parts.flatMap(({ title, lines }) => [
      `${title}:`,
      ...lines.map((line) => `    ${line.replaceAll("\t", " ")}`),
    ]);
    throw new Error([why, ...received].join("\n"));
  }
}

/**
 * Random choices of which peer runs next and how far, then round-robin until all are idle. A full
 * peer reports backpressure on each write; a paused peer is not read.
 */
function runScenario(fixture: Fixture, script: Script, moves: readonly number[]): void {
  const stream = concat(script);
  const { nodes, client } = fixture;
  let at = 0;
  const clientSends = (size: number) => {
    const chunk = stream.slice(at, at + size);
    at += chunk.length;
    if (chunk.length > 0) fixture.send(chunk);
  };
  for (const move of moves) {
    const actor = move % (2 + 3 * nodes.length);
    const much = 1 + Math.floor(move / (2 + 3 * nodes.length));
    const node = nodes[Math.floor((actor - 2) / 3)];
    if (move % 5 === 0) fixture.session.idleTimers.tick(move % 2 === 0, false);
    if (actor === 0) clientSends(much);
    else if (actor === 1) fixture.clientFull(!client.full);
    else if (node === undefined) throw new Error(`nobody is actor ${actor}`);
    else if (actor % 3 === 0) fixture.nodeFull(node, !node.sink.full);
    else if (actor % 3 === 1) node.work(1 + (much % 3));
    else if (!node.sink.paused) fixture.arrive(node, much);
  }
  clientSends(Number.POSITIVE_INFINITY);
  fixture.clientFull(false);
  for (const node of nodes) fixture.nodeFull(node, false);
  fixture.settle();
}

function framesIn(stream: Uint8Array): string[] {
  const decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
  const lines = [...decoder.push(stream)].map((frame) => traceBackend(frame));
  return decoder.buffered === 0 ? lines : [...lines, `and ${decoder.buffered} bytes`];
}

const terminate = message({ kind: "Terminate" });

/** Runs the script on one cluster and compares the responses. */
export function check(
  cluster: Cluster,
  script: Script,
  moves: readonly number[],
  draws: readonly number[],
): void {
  checkScenario(cluster, script, (fixture) => runScenario(fixture, script, moves), draws);
}

/** The same for a client that waits for responses after each turn, which cache hits require. */
export function checkInTurn(
  cluster: Cluster,
  turns: readonly Script[],
  draws: readonly number[],
): void {
  const playInTurn = (fixture: Fixture) => {
    for (const turn of turns) {
      fixture.send(concat(turn));
      fixture.settle();
    }
  };
  checkScenario(cluster, turns.flat(), playInTurn, draws);
}

type Cluster = Pick<
  FixtureOptions,
  | "nodes"
  | "mode"
  | "cache"
  | "readConsistency"
  | "wholeSizeMax"
  | "messageBudget"
  | "shares"
  | "isLazy"
  | "settings"
>;

function checkScenario(
  cluster: Cluster,
  script: Script,
  act: (fixture: Fixture) => void,
  draws: readonly number[],
): void {
  const happened: string[] = [];
  let drawn = 0;
  const decoders = new Map<string, FrameDecoder>();
  const log = (who: string, bytes: Uint8Array, trace: typeof traceBackend) => {
    const decoder = decoders.get(who) ?? new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
    decoders.set(who, decoder);
    for (const frame of decoder.push(bytes.slice())) happened.push(`${who} ${trace(frame)}`);
  };
  const kept = Array.from({ length: cluster.nodes }, () => new StatementCache());
  const fixture = new Fixture({
    ...cluster,
    statements: cluster.shares ? enablePooling(kept) : undefined,
    random: () => draws[drawn++ % draws.length] ?? 0.5,
    onNode: (id, bytes) => log(`  to ${id}`, bytes, traceFrontend),
    onClient: (bytes) => log("to client", bytes, traceBackend),
  });
  act(fixture);
  const received = framesIn(fixture.seen);
  const standard = runDirect(script, undefined, fixture.stores[0]?.mindsQueries);
  const { mode = "streaming_replication" } = cluster;
  fc.pre(!(replicates({ mode }) && standard.differsInReplication));
  const expected = traceOf(standard.output);
  const report = new Report();
  report.record(
    "the client said",
    script.map((raw) => traceFrontend(frameOf(raw))),
  );
  report.record("what happened", happened);
  report.record("expected", expected);
  const misuse = fixture.nodes
    .flatMap((node) => node.server.sql.misuse)
    .filter((what) => !standard.misuse.includes(what));
  if (misuse.length > 0) report.fail(misuse.join(", "));
  if (fixture.dropped.length > 0) report.fail(`dropped ${fixture.dropped.join(", ")}`);
  const wrong = expected.findIndex((line, index) => !isSame(line, received[index] ?? ""));
  if (wrong >= 0) report.fail(`expected ${expected[wrong]}, got ${received[wrong]}`);
  if (received.length > expected.length) report.fail(`too much: ${received[expected.length]}`);
  if (fixture.session.busy) report.fail("answers are due");
  const paused = [fixture.client, ...fixture.nodes.map((node) => node.sink)].filter(
    (sink) => sink.paused,
  );
  if (paused.length > 0) report.fail(`${paused.length} still paused`);
  const [first] = fixture.stores;
  for (const store of fixture.stores) {
    if (!Bun.deepEquals(store, first))
      report.fail(`the nodes differ: ${JSON.stringify(fixture.stores)}`);
  }
  fixture.send(terminate);
  fixture.settle();
  if (fixture.ended?.kind !== "terminate") report.fail("Terminate did not end the session");
}

/**
 * A message in a failed transaction may have a second error. Which one the client gets may differ
 * if a statement or portal must be looked up on another node, or a finished portal has not moved with its block.
 */
export function isSame(expected: string, received: string): boolean {
  const isError = (line: string) => line.includes("ErrorResponse");
  const aborted = expected.includes('"25P02"') || received.includes('"25P02"');
  const isFinished = expected.includes('"55000"') && received.includes('"34000"');
  return expected === received || isFinished || (aborted && isError(expected) && isError(received));
}

export const randomFraction = fc.double({ min: 0, max: 1, maxExcluded: true, noNaN: true });
