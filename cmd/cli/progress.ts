/** Shows the progress of long work: a bar on a terminal, elsewhere a line for each step. */

type ProgressScreen = {
  readonly write: (text: string) => void;
  readonly isTerminal: boolean;
  /** Columns. */
  readonly width?: number | undefined;
};

const BAR_WIDTH = 24;
const CLEAR_LINE = "\r\x1b[K";

export class Progress {
  readonly #screen: ProgressScreen;
  #step: string | undefined;

  constructor(screen: ProgressScreen) {
    this.#screen = screen;
  }

  /** `fraction` is from 0 to 1, or undefined if unknown. */
  show(step: string, fraction: number | undefined): void {
    const { write, isTerminal, width } = this.#screen;
    const columns = width || 80; // some terminals report 0
    if (isTerminal) write(`${CLEAR_LINE}${barText(step, fraction).slice(0, columns - 1)}`);
    else if (step !== this.#step) write(`${step}\n`);
    this.#step = step;
  }

  /** Removes the bar, so that the next output begins a line. */
  end(): void {
    if (this.#screen.isTerminal && this.#step !== undefined) this.#screen.write(CLEAR_LINE);
    this.#step = undefined;
  }
}

export function barText(step: string, fraction: number | undefined): string {
  if (fraction === undefined) return `[${"·".repeat(BAR_WIDTH)}]       ${step}`;
  const filled = Math.round(Math.min(1, Math.max(0, fraction)) * BAR_WIDTH);
  const bar = "#".repeat(filled) + "-".repeat(BAR_WIDTH - filled);
  return `[${bar}] ${`${Math.floor(fraction * 100)}`.padStart(3)} %  ${step}`;
}
