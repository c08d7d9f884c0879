/**
 * In transaction pooling, each client sees a dedicated PostgreSQL session for any input, chunking
 * and interleaving. Runs the whole engine with a seeded scheduler.
 */
import { afterEach, beforeEach, expect, jest, spyOn, test } from "bun:test";
import * as fc from "fast-check";
import { createLog } from "../../../core/log/log.ts";
import { FrameDecoder, frameOf } from "../../../core/wire/frame.ts";
import { CheckQueue } from "../../../proxy/auto_prepare/check_queue.ts";
import { parseFingerprint } from "../../../proxy/auto_prepare/fingerprint.ts";
import type { Engine } from "../../../proxy/engine/engine.ts";
import { parseOf } from "../../../proxy/protocol/internal_messages.ts";
import { PlanApproval } from "../../../proxy/session/statements/plan_approval.ts";
import { SharedStatement } from "../../../proxy/session/statements/shared_statements.ts";
import { traceBackend, traceFrontend } from "../../core/wire/trace.ts";
import { MemoryConn, startup } from "../../proxy/engine_fixture.ts";
import { memoryEngine } from "../../proxy/memory_engine.ts";
import { configOf } from "../../proxy/routing/rules.ts";
import { concat, parser } from "../fixture.ts";
import { GUARD_SQL, greeting, SharedServer } from "../shared_server.ts";
import { isSame, Report, runDirect, runParameters, timeoutMs, traceOf } from "./model_runner.ts";
import { block, copyDone, message, query, reading, type Script, sync } from "./model_scripts.ts";
import { ModelStore } from "./model_sql.ts";

beforeEach(() => void jest.useFakeTimers());
afterEach(() => void jest.useRealTimers());

/** A client that `waits` sends a turn only when it has the answers to those before. */
type Talk = { readonly turns: readonly Script[]; readonly waits: boolean };

/** What one client leaves must not reach the next, so clients often set things and look at them. */
const setting = fc
  .constantFrom(
    ...["SET statement_timeout = '7'", "SET statement_timeout = '9'", "SHOW statement_timeout"],
    ...["SET application_name = 'mine'", "SHOW application_name"],
    ...["PREPARE q AS SELECT 8", "EXECUTE q"],
  )
  .map((sql): Script => [query(sql)]);
const turn = fc.oneof({ weight: 4, arbitrary: block }, reading, setting);
/** Clients with different names change the settings of each connection that they get. */
const naming = fc
  .subarray(["SET application_name = 'mine'", "SET application_name = 'yours'"], { maxLength: 1 })
  .map((texts) => texts.map((sql): Script => [query(sql)]));
const turns = fc.tuple(naming, fc.array(turn, { maxLength: 10 })).map((both) => both.flat());
const talk = fc.record({ turns, waits: fc.boolean() });

test.each([
  [1, 1],
  [1, 2],
  [2, 1],
  [2, 2],
])(
  "each client sees a dedicated session, with %d nodes and %d connections to each",
  (nodes, size) =>
    fc.assert(
      fc.property(
        fc.array(talk, { minLength: size + 1, maxLength: size + 3 }),
        fc.noShrink(fc.nat()),
        (talks, luck) => new Play(nodes, size, luck).check(talks),
      ),
      runParameters(5),
    ),
  timeoutMs,
);

/** Enough repeats to be prepared, then anything. */
const repeating = fc
  .tuple(fc.oneof(reading, block), turn)
  .map(([repeated, other]) => [...Array<Script>(4).fill(repeated), other]);
const repeatingTalk = fc.record({
  turns: fc
    .tuple(naming, fc.array(repeating, { minLength: 1, maxLength: 4 }))
    .map(([names, rest]) => [...names, ...rest.flat()]),
  waits: fc.oneof({ weight: 3, arbitrary: fc.constant(true) }, fc.boolean()),
});

/** The model has no planner, so every plain statement is approved at once. Its guard often fails. */
function approveAll() {
  const guard = { statement: new SharedStatement("pgpool_0", ""), parse: parseOf("", GUARD_SQL) };
  const fingerprint = parseFingerprint("");
  const plan = {
    guard,
    hasTenantCode: false,
    functionGuard: undefined,
    lastNonLiteral: 0,
    plan: "",
    tables: [],
    tablesVersion: 0,
    access: "read",
    valueLimits: [],
    fingerprint,
  } as const;
  const due = spyOn(PlanApproval.prototype, "countUse").mockReturnValue(true);
  const checks = spyOn(CheckQueue.prototype, "add").mockImplementation((check) => {
    const sql = Buffer.from(check.parse).toString("latin1", 6, check.parse.indexOf(0, 6));
    const refusal = parser.preparable(sql, []);
    check.entry.approval.endCheck(
      typeof refusal === "string" ? refusal : plan,
      check.generation,
      0,
    );
  });
  return { [Symbol.dispose]: () => [due, checks].forEach((spy) => void spy.mockRestore()) };
}

test.each([
  [1, 2],
  [1, 200],
  [2, 4],
])(
  "auto_prepare changes no response, with %d nodes and %d cached statements",
  async (nodes, limit) => {
    using _ = approveAll();
    let guarded = 0;
    await fc.assert(
      fc.property(
        fc.array(repeatingTalk, { minLength: 2, maxLength: 3 }),
        fc.noShrink(fc.nat()),
        async (talks, luck) => {
          const play = new Play(nodes, 1, luck, true, {
            auto_prepare: "on",
            max_prepared_statements: `${limit}`,
          });
          await play.check(talks);
          guarded += play.guardChecks;
        },
      ),
      runParameters(5),
    );
    expect(guarded).toBeGreaterThan(0);
  },
  timeoutMs,
);

test("switching a connection to other settings adds no round trip", async () => {
  const requestsFor = async (reads: number) => {
    const talks = ["mine", "yours"].map((name) => {
      const texts = [`SET application_name = '${name}'`, ...Array(reads).fill("SELECT 1")];
      return { turns: texts.map((sql) => [query(sql)]), waits: true };
    });
    const runScenario = new Play(1, 1, 7, false);
    await runScenario.check(talks);
    return runScenario.requestsToServers;
  };
  expect((await requestsFor(30)) - (await requestsFor(10))).toBe(2 * 20);
});

/** A connection of pgpool, with the bytes that are on their way to pgpool. */
class Wire extends MemoryConn {
  #coming: Uint8Array = new Uint8Array();
  #isPaused = false;

  override pause(): void {
    this.#isPaused = true;
  }
  override resume(): void {
    this.#isPaused = false;
  }
  get canDeliver(): boolean {
    return this.#coming.length > 0 && !this.#isPaused && !this.closed;
  }
  write(messages: Script): void {
    this.#coming = concat([this.#coming, ...messages]);
  }
  deliver(size: number): void {
    const chunk = this.#coming.slice(0, size);
    this.#coming = this.#coming.subarray(chunk.length);
    this.handler.onData(chunk);
  }
}

type Player = {
  readonly wire: Wire;
  readonly store: ModelStore;
  readonly received: string[];
  /** What it has yet to send, each with the number of answers that it waits for before. */
  readonly turns: { readonly after: number; readonly messages: Script }[];
};

class Play {
  readonly #engine: Engine;
  readonly #players: Player[] = [];
  readonly #servers: { readonly wire: Wire; readonly server: SharedServer }[] = [];
  readonly #happened: string[] = [];
  readonly #report = new Report();
  readonly #mayRefuse: boolean;
  #luck: number;

  /** `mayRefuse`: now and then a server refuses a setting that goes with a request. */
  constructor(nodes: number, size: number, luck: number, mayRefuse = true, settings = {}) {
    this.#mayRefuse = mayRefuse;
    this.#luck = luck;
    const { config } = configOf(
      { pool_mode: "transaction", default_pool_size: `${size}`, ...settings },
      nodes,
    );
    const write = (lines: string) => void this.#happened.push(lines.trim());
    this.#engine = memoryEngine({
      // The clock follows the fake timers, so that catalog polls end when the database is idle.
      ...{ config, parser, nodes, clock: () => 0, steadyClock: () => performance.now() },
      log: createLog(
        { settings: () => config, write, clock: () => 0 },
        { processName: "MAIN", applicationName: "main", pid: 1 },
      ),
      random: () => this.#draw(1000) / 1000,
      connect: (target) => this.#connect(target.kind === "tcp" ? target.port - 5432 : 0),
    });
    this.#report.record("what happened", this.#happened);
  }

  async check(talks: readonly Talk[]): Promise<void> {
    try {
      const expected: string[][] = [];
      for (const _ of talks) await this.#enter();
      for (const [at, each] of talks.entries()) expected.push(this.#learn(at, each));
      await this.#play();
      for (const [at, lines] of expected.entries()) this.#compare(at, lines);
      if (this.#engine.cluster.sharedPools.view().some(({ inUse, waiting }) => inUse + waiting > 0))
        this.#report.fail("a connection is still in use, or waited for");
    } finally {
      this.#engine.terminateAll();
      void this.#engine.untilEmpty();
      jest.clearAllTimers();
    }
  }

  /** How many messages the servers have got since the logins that they answer at once. */
  get requestsToServers(): number {
    return this.#happened.filter((line) => /^ +to server .*\t(Query|Sync|Flush)/.test(line)).length;
  }

  get guardChecks(): number {
    return this.#happened.filter((line) => /Describe.*pgpool_0/.test(line)).length;
  }

  async #enter(): Promise<void> {
    const received: string[] = [];
    const note = this.#tracer(`to client ${this.#players.length}`, traceBackend);
    const wire = new Wire((bytes) => received.push(...note(bytes)));
    this.#players.push({ wire, store: new ModelStore(), received, turns: [] });
    this.#engine.accept(wire);
    wire.write([startup]);
    await this.#play();
    if (!received.splice(0).at(-1)?.includes("ReadyForQuery")) this.#report.fail("no login");
    this.#happened.length = 0;
  }

  /** Gives a client its turns, and returns the answers that it would get alone. */
  #learn(at: number, { turns, waits }: Talk): string[] {
    const script: Uint8Array[] = [];
    const own = this.#players[at]?.turns ?? [];
    // The last turn leaves nobody waiting for data.
    for (const messages of [...turns, [copyDone, sync]]) {
      own.push({ after: waits ? runDirect(script).output.length : 0, messages });
      script.push(...messages);
    }
    const expected = traceOf(runDirect(script).output);
    own.push({ after: expected.length, messages: [message({ kind: "Terminate" })] });
    const output = script.map((raw) => traceFrontend(frameOf(raw)));
    this.#report.record(`client ${at} said`, output);
    return expected;
  }

  #compare(at: number, expected: readonly string[]): void {
    const { received = [], wire } = this.#players[at] ?? {};
    const fail = (why: string) => this.#report.fail(`client ${at}: ${why}`);
    const wrong = expected.findIndex((line, index) => !isSame(line, received[index] ?? ""));
    if (wrong >= 0) fail(`answer ${wrong}: expected ${expected[wrong]}, got ${received[wrong]}`);
    if (received.length > expected.length) fail(`too much: ${received[expected.length]}`);
    if (wire?.closed !== true) fail("Terminate did not end the session");
  }

  #connect(node: number): Wire {
    const server = new SharedServer(node > 0, () => this.#mayRefuse && this.#draw(6) === 0);
    const note = this.#tracer(`  to server ${node}.${this.#servers.length}`, traceFrontend);
    let isGreeted = false;
    const wire: Wire = new Wire((bytes) => {
      if (isGreeted) {
        note(bytes);
        server.feed(bytes, this.#holderOf(wire)?.store ?? new ModelStore());
      } else wire.write([greeting]);
      isGreeted = true;
    });
    this.#servers.push({ wire, server });
    return wire;
  }

  #holderOf(wire: Wire): Player | undefined {
    const holder = [...this.#engine.clients.inSession].find(({ leases }) =>
      leases?.nodesInUse.some((node) => leases.serverOf(node)?.backend.conn === wire),
    );
    return this.#players.find((player) => player.wire === holder?.conn);
  }

  /** Plays until nothing moves, also when a second has passed. Now and then promises get no turn between moves. */
  async #play(): Promise<void> {
    for (let calm = 0; calm < 4;) {
      const moves = this.#moves();
      calm = moves.length > 0 ? 0 : calm + 1;
      moves[this.#draw(moves.length)]?.();
      if (calm === 2) jest.advanceTimersByTime(1000);
      else if (this.#draw(50) === 0) jest.advanceTimersByTime(10);
      if (calm > 0 || this.#draw(4) > 0) await new Promise((resolve) => setImmediate(resolve));
    }
  }

  #moves(): readonly (() => void)[] {
    const moves: (() => void)[] = [];
    for (const { wire } of [...this.#players, ...this.#servers]) {
      if (wire.canDeliver) moves.push(() => wire.deliver(1 + this.#draw(4 << this.#draw(10))));
    }
    for (const { wire, received, turns } of this.#players) {
      const [next] = turns;
      if (next !== undefined && received.length >= next.after)
        moves.push(() => wire.write(turns.shift()?.messages ?? []));
    }
    for (const { wire, server } of this.#servers) {
      if (!server.hasWork || wire.closed) continue;
      moves.push(() => {
        for (let count = this.#draw(6); count >= 0; count--) wire.write(server.work());
      });
    }
    return moves;
  }

  /** Notes the messages of a stream for the report, and returns them. */
  #tracer(who: string, trace: typeof traceBackend): (bytes: Uint8Array) => readonly string[] {
    const decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
    return (bytes) => {
      const lines = [...decoder.push(bytes)].map((frame) => trace(frame));
      for (const line of lines) this.#happened.push(`${who} ${line.slice(0, 120)}`);
      return lines;
    };
  }

  /** A whole number below `bound`. */
  #draw(bound: number): number {
    this.#luck = (Math.imul(this.#luck, 1_664_525) + 1_013_904_223) >>> 0;
    return Math.floor((this.#luck / 2 ** 32) * bound);
  }
}
