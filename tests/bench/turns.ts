/**
 * Lets programs work in turns of a fraction of a second, while the others are stopped. What else happens on
 * the machine then slows all of them alike, so that their figures can be compared.
 */
import { machineSeconds } from "./cpu_clock.ts";

export type Pace = {
  readonly turnMs: number;
  /** What a program has asked for when it is stopped is answered in this time, and in nobody's turn. */
  readonly pauseMs: number;
};

const usualPace: Pace = { turnMs: 100, pauseMs: 10 };

/** From when to when the program ran, in milliseconds since 1970. */
export type Turn = { readonly from: number; readonly to: number };

/** A turn with the processor seconds that were used in it and in the pause behind it: by the program's proxy, and by all programs. */
export type MeasuredTurn = Turn & { readonly cpuSeconds: number; readonly machineSeconds: number };

type Member = {
  readonly pid: number;
  readonly cpuClock: () => number;
  readonly ms: number;
  readonly turns: MeasuredTurn[];
  readonly done: (turns: readonly MeasuredTurn[]) => void;
};

export class Turns {
  readonly #members: Member[] = [];
  readonly #count: number;
  readonly #pace: Pace;

  /** The turns begin when so many programs have come. */
  constructor(count: number, pace = usualPace) {
    this.#count = count;
    this.#pace = pace;
  }

  /** Stops the process until its first turn. Resolves when it has run for so long; it is stopped then. */
  take(pid: number, ms: number, cpuClock = () => Number.NaN): Promise<readonly MeasuredTurn[]> {
    signal(pid, "SIGSTOP");
    // A stopped process does not notice that its servers end, so it would stay for ever.
    const kill = () => signal(pid, "SIGKILL");
    process.once("exit", kill);
    return new Promise<readonly MeasuredTurn[]>((done) => {
      this.#members.push({ pid, cpuClock, ms, turns: [], done });
      if (this.#members.length === this.#count) void this.#run();
    }).finally(() => process.off("exit", kill));
  }

  /** All programs get the same number of turns, as what is answered in a pause adds to a program's rate. */
  async #run(): Promise<void> {
    const { turnMs, pauseMs } = this.#pace;
    const longestMs = Math.max(...this.#members.map(({ ms }) => ms));
    const count = this.#count === 1 ? 1 : Math.ceil(longestMs / turnMs);
    // Nobody has two turns in a row, as the second would find the processor's caches full of its own data.
    for (let done = 0; done < count; done++)
      for (const member of this.#members) await turn(member, member.ms / count, pauseMs);
    for (const { done, turns } of this.#members) done(turns);
  }
}

async function turn({ pid, cpuClock, turns }: Member, ms: number, pauseMs: number): Promise<void> {
  const [cpuBefore, machineBefore] = [cpuClock(), machineSeconds()];
  const from = now();
  if (!signal(pid, "SIGCONT")) return;
  await Bun.sleep(Math.ceil(ms));
  signal(pid, "SIGSTOP");
  const to = now();
  await Bun.sleep(pauseMs);
  const cpuSeconds = cpuClock() - cpuBefore;
  turns.push({ from, to, cpuSeconds, machineSeconds: machineSeconds() - machineBefore });
}

const now = (): number => performance.timeOrigin + performance.now();

/** False when the process has ended. */
function signal(pid: number, name: "SIGSTOP" | "SIGCONT" | "SIGKILL"): boolean {
  try {
    return process.kill(pid, name);
  } catch {
    return false;
  }
}
