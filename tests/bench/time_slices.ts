/**
 * Runs programs in alternating sub-second time slices while the others are suspended, so that
 * background load affects all equally.
 */
import { machineSeconds } from "./cpu_clock.ts";

export type Pace = {
  readonly turnMs: number;
  /** The requests of a program that was just stopped are answered in this time, so that they slow no other program. */
  readonly pauseMs: number;
};

const usualPace: Pace = { turnMs: 100, pauseMs: 10 };

export type MeasuredSlice = {
  /** From when to when the program ran, in milliseconds since 1970. */
  readonly from: number;
  readonly to: number;
  /** The processor seconds of the turn and of the pause behind it: of the program's proxy, and of all programs. */
  readonly cpuSeconds: number;
  readonly machineSeconds: number;
};

type Member = {
  readonly pid: number;
  readonly cpuClock: () => number;
  readonly ms: number;
  readonly turns: MeasuredSlice[];
  readonly done: (turns: readonly MeasuredSlice[]) => void;
};

export class TimeSlices {
  readonly #members: Member[] = [];
  readonly #count: number;
  readonly #pace: Pace;

  /** The turns begin when so many programs have come. */
  constructor(count: number, pace = usualPace) {
    this.#count = count;
    this.#pace = pace;
  }

  /** Stops the process until its first turn. Resolves when all programs have run for so long; they are stopped then. */
  take(pid: number, ms: number, cpuClock = () => Number.NaN): Promise<readonly MeasuredSlice[]> {
    if (!(pid > 0)) throw new Error("the program has not started"); // the signals would go to the whole process group
    signal(pid, "SIGSTOP");
    // A stopped process does not notice that its servers end, so it would stay for ever.
    const kill = () => signal(pid, "SIGKILL");
    process.once("exit", kill);
    return new Promise<readonly MeasuredSlice[]>((done) => {
      this.#members.push({ pid, cpuClock, ms, turns: [], done });
      if (this.#members.length === this.#count) void this.#run();
    }).finally(() => process.off("exit", kill));
  }

  /** All programs get the same number of turns, as what is answered in a pause adds to a program's rate. */
  async #run(): Promise<void> {
    const { turnMs, pauseMs } = this.#pace;
    const longestMs = Math.max(...this.#members.map(({ ms }) => ms));
    const turnsEach = this.#count === 1 ? 1 : Math.ceil(longestMs / turnMs);
    const origin = Date.now() - performance.now(); // pgbench's log follows the machine's clock, which may have been set
    const now = () => origin + performance.now();
    // Nobody has two turns in a row, as the second would find the processor's caches full of its own data.
    for (let cycle = 0; cycle < turnsEach; cycle++)
      for (const member of this.#members)
        await turn(member, { turnMs: member.ms / turnsEach, pauseMs }, now);
    for (const { done, turns } of this.#members) done(turns);
  }
}

async function turn(member: Member, { turnMs, pauseMs }: Pace, now: () => number): Promise<void> {
  const { pid, cpuClock, turns } = member;
  const [cpuBefore, machineBefore] = [cpuClock(), machineSeconds()];
  const from = now();
  if (!signal(pid, "SIGCONT")) return;
  // A timer may end a little early, and one of less than a millisecond does not wait at all.
  while (now() < from + turnMs) await Bun.sleep(Math.ceil(from + turnMs - now()));
  signal(pid, "SIGSTOP");
  const to = now();
  await Bun.sleep(pauseMs);
  const cpuSeconds = cpuClock() - cpuBefore;
  turns.push({ from, to, cpuSeconds, machineSeconds: machineSeconds() - machineBefore });
}

/** False when the process has ended. */
function signal(pid: number, name: "SIGSTOP" | "SIGCONT" | "SIGKILL"): boolean {
  try {
    return process.kill(pid, name);
  } catch {
    return false;
  }
}
