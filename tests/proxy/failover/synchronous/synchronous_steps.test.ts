/** Overlapping leaders run synchronous_mode against a simulated primary, and pause or crash at any step. */
import { expect, test } from "bun:test";
import { setImmediate } from "node:timers/promises";
import { parseSyncNames } from "../../../../core/failover/synchronous/synchronous.ts";
import type { SynchronousPrimary } from "../../../../core/failover/synchronous/synchronous_mode.ts";
import { parseSynchronousRecord } from "../../../../core/failover/synchronous/synchronous_record.ts";
import { fileRecordStore } from "../../../../proxy/failover/synchronous/file_record_store.ts";
import { runSynchronousSteps } from "../../../../proxy/failover/synchronous/synchronous_steps.ts";
import { type Rng, rngOf } from "../../../random.ts";
import { firstRun, scaledRuns } from "../../../runs.ts";

type Mode = "on" | "strict";

class Primary {
  readonly standbys = ["a", "b", "c"].map((name) => ({ name, isStreaming: true, flushLsn: 0n }));
  active = "ANY 1 (a, b, c)";
  pending = this.active;
  managed: string | undefined;
  /** The checkpointer's view of the setting. */
  waitsForStandbys = true;
  lockHolder: symbol | undefined;
  lsn = 0n;
  acknowledged = 0n;

  isStreaming(name: string): boolean {
    return this.standbys.some((each) => each.name === name && each.isStreaming);
  }

  acknowledge(): void {
    const rule = parseSyncNames(this.active);
    const hasFlushed = (name: string) =>
      this.standbys.some((each) => each.name === name && each.flushLsn === this.lsn);
    if (
      !this.waitsForStandbys ||
      typeof rule !== "object" ||
      rule.names.filter(hasFlushed).length >= rule.count
    )
      this.acknowledged = this.lsn;
  }

  observe(): SynchronousPrimary {
    const { active, pending, managed, lsn } = this;
    return {
      ...{ systemIdentifier: "1", timeline: 1, lsn, uptimeMs: 60_000 },
      setting: { active, pending, managed },
      isReloaded: this.waitsForStandbys === (active !== ""),
      senders: this.standbys.map((each) => ({
        ...each,
        replayLsn: each.flushLsn,
        isSync: active.includes(each.name),
      })),
    };
  }

  advance(rng: Rng): void {
    if (rng(4) === 0) this.lsn++;
    if (rng(40) === 0) this.active = this.pending; // an unrelated reload
    if (rng(15) === 0) this.waitsForStandbys = this.active !== "";
    for (const standby of this.standbys) {
      if (rng(40) === 0) standby.isStreaming = rng(3) === 0;
      if (standby.isStreaming && rng(5) === 0) standby.flushLsn = this.lsn;
    }
    this.acknowledge();
  }
}

class Simulation {
  readonly primary = new Primary();
  #text = "";
  readonly #store = fileRecordStore(
    {
      read: () => Buffer.from(this.#text),
      write: (text) => {
        this.#text = text;
      },
    },
    () => true,
  );

  get recorded(): readonly string[] {
    return parseSynchronousRecord(this.#text)?.standbys ?? [];
  }

  /** One round of a pgpool that believes it is the leader. `turn` precedes each operation. */
  round(mode: Mode, turn: () => Promise<void>): Promise<void> {
    const { primary } = this;
    const session = Symbol("session");
    const query = async <T>(run: () => T) => {
      await turn();
      if (primary.lockHolder !== session) throw new Error("terminated");
      return run();
    };
    const read = async () => {
      const { text, replace } = await turn().then(() => this.#store.read());
      return { text, replace: (next: string) => turn().then(() => replace(next)) };
    };
    // Standby "a" keeps its place while it is disconnected.
    const candidates = primary.standbys.map(({ name }) => ({
      name,
      health:
        name === "a" || primary.isStreaming(name) ? ("healthy" as const) : ("unknown" as const),
    }));
    return runSynchronousSteps(
      { mode, primaryName: "p", candidates },
      {
        store: { read },
        async lock() {
          await turn();
          primary.lockHolder = session;
        },
        observe: () => query(() => primary.observe()),
        async set(value = "") {
          await query(() => Object.assign(primary, { managed: value }));
          await query(() => Object.assign(primary, { pending: value }));
          await query(() => Object.assign(primary, { active: primary.pending }));
        },
        pause: async () => {},
        isCurrent: () => true,
        onRecord() {},
      },
    );
  }
}

/** Returns the number of steps during which a standby was recorded. */
async function simulate(seed: number, mode: Mode): Promise<number> {
  const rng = rngOf(seed);
  const simulation = new Simulation();
  const { primary } = simulation;
  const waiting: (() => void)[] = [];
  const turn = () => new Promise<void>((resolve) => waiting.push(resolve));
  let protectedSteps = 0;
  for (let step = 0; step < 600; step++) {
    primary.advance(rng);
    if (waiting.length === 0 || rng(12) === 0)
      simulation
        .round(mode, turn)
        .catch((error) => expect(String(error)).toMatch(/terminated|concurrently/));
    // The newest leader usually runs, so that the others resume much later.
    const [resume] = waiting.splice(rng(8) === 0 ? rng(waiting.length) : -1, 1);
    if (rng(50) > 0) resume?.(); // otherwise it has crashed
    await setImmediate();

    const complete = primary.standbys.flatMap(({ name, flushLsn }) =>
      flushLsn >= primary.acknowledged ? name : [],
    );
    const { recorded } = simulation;
    if (
      recorded.some((name) => !complete.includes(name)) ||
      (mode === "strict" && complete.length === 0)
    )
      throw new Error(`seed ${seed}, step ${step}: recorded [${recorded}], complete [${complete}]`);
    if (recorded.length > 0) protectedSteps++;
  }

  // One undisturbed round repairs whatever is left.
  for (const each of primary.standbys)
    Object.assign(each, { isStreaming: true, flushLsn: primary.lsn });
  primary.waitsForStandbys = true;
  await simulation.round(mode, async () => {});
  expect(simulation.recorded).toHaveLength(2);
  return protectedSteps;
}

test.each<Mode>(["on", "strict"])(
  "%s: recorded standbys have every acknowledged commit",
  async (mode) => {
    const runs = scaledRuns(300);
    let protectedSteps = 0;
    for (let i = 1; i <= runs; i++) protectedSteps += await simulate(firstRun(300) + i, mode);
    expect(protectedSteps).toBeGreaterThan(100 * runs);
  },
  120_000,
);
