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

const usualPace: Pace = { turnMs: 100, pauseMs: 3 };

/** From when to when the program ran, in milliseconds since 1970. */
export type Turn = { readonly from: number; readonly to: number };

/** A turn with the processor seconds that were used in it and in the pause behind it: by the program's proxy, and by all programs. */
export type MeasuredTurn = Turn & { readonly cpuSeconds: number; readonly machineSeconds: number };

type Member = {
  readonly pid: number;
  readonly cpuClock: () => number;
  leftMs: number;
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
      this.#members.push({ pid, cpuClock, leftMs: ms, turns: [], done });
      if (this.#members.length === this.#count) void this.#run();
    }).finally(() => process.off("exit", kill));
  }

  async #run(): Promise<void> {
    let working = this.#members;
    // Nobody has two turns in a row, as the second would find the processor's caches full of its own data.
    while (working.length > 0) {
      for (const member of working) await turn(member, this.#pace, working.length === 1);
      working = working.filter(({ leftMs }) => leftMs > 0);
    }
  }
}

async function turn(member: Member, { turnMs, pauseMs }: Pace, isAlone: boolean): Promise<void> {
  const { pid, cpuClock, turns, leftMs } = member;
  const [cpuBefore, machineBefore] = [cpuClock(), machineSeconds()];
  const from = now();
  if (!signal(pid, "SIGCONT")) member.leftMs = 0;
  else {
    await Bun.sleep(isAlone ? leftMs : Math.min(turnMs, leftMs));
    member.leftMs -= now() - from;
  }
  const to = now();
  const isLast = member.leftMs <= 0;
  if (!isAlone || isLast) signal(pid, "SIGSTOP");
  await Bun.sleep(pauseMs);
  const cpuSeconds = cpuClock() - cpuBefore;
  turns.push({ from, to, cpuSeconds, machineSeconds: machineSeconds() - machineBefore });
  if (isLast) member.done(turns);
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
