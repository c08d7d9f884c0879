/**
 * Detects that a statement runs much slower with a shared plan than without. Durations alone cannot
 * tell a bad plan from a lock or a busy server. So after several slow executions, it alternates
 * prepared and unprepared ones, which those affect alike.
 */

/** `outlier`: one execution was slow. `slower`: the comparison has shown that preparing harms. */
export type Finding = "outlier" | "slower" | undefined;

const SLOW_FACTOR = 5;
const SLOW_MARGIN_MS = 1;
/** A slow execution adds 1, and any other subtracts a quarter. */
const SCORE_MAX = 5;
const FAST_SCORE = 0.25;
/** Of each kind, in a comparison. */
const SAMPLES = 8;
const SLOWER_FACTOR = 3;

type Comparison = {
  turns: number;
  readonly prepared: number[];
  readonly unprepared: number[];
};

const sum = (values: readonly number[]): number => values.reduce((a, b) => a + b, 0);
const mean = (values: readonly number[]): number => sum(values) / values.length;
/** One wait for a lock must not decide. */
const meanWithoutSlowest = (values: readonly number[]): number =>
  (sum(values) - Math.max(...values)) / (values.length - 1);

export class SlowdownDetector {
  /** Moving averages. The second omits slow executions, and corrects a first that is out of date. */
  #unpreparedMs: number | undefined;
  #preparedMs: number | undefined;
  #score = 0;
  #lastSlowAt = Number.NEGATIVE_INFINITY;
  #comparison: Comparison | undefined;

  get isComparing(): boolean {
    return this.#comparison !== undefined;
  }

  /** Whether the next execution must not be prepared. */
  takeControlTurn(): boolean {
    if (this.#comparison === undefined) return false;
    // The Thue–Morse sequence has no period that a client's requests could share.
    let parity = 1;
    for (let bits = this.#comparison.turns++; bits > 0; bits &= bits - 1) parity ^= 1;
    return parity === 1;
  }

  record(isPrepared: boolean, startedAt: number, endedAt: number): Finding {
    const ms = endedAt - startedAt;
    if (this.#comparison !== undefined) return this.#compare(this.#comparison, isPrepared, ms);
    if (!isPrepared) {
      this.#unpreparedMs = averaged(this.#unpreparedMs, ms, 4);
      return undefined;
    }
    // A connection's first executions have custom plans.
    this.#unpreparedMs ??= ms;
    const usualMs = Math.min(this.#unpreparedMs, 2 * (this.#preparedMs ?? this.#unpreparedMs));
    if (ms <= SLOW_FACTOR * usualMs + SLOW_MARGIN_MS) {
      this.#preparedMs = averaged(this.#preparedMs ?? usualMs, ms, 32);
      this.#score = Math.max(0, this.#score - FAST_SCORE);
      return undefined;
    }
    // Executions that waited for the same lock count once.
    if (startedAt >= this.#lastSlowAt) this.#score++;
    this.#lastSlowAt = endedAt;
    if (this.#score >= SCORE_MAX) this.#comparison = { turns: 0, prepared: [], unprepared: [] };
    return "outlier";
  }

  #compare({ prepared, unprepared }: Comparison, isPrepared: boolean, ms: number): Finding {
    const samples = isPrepared ? prepared : unprepared;
    if (samples.push(ms) > SAMPLES) samples.shift();
    if (prepared.length < SAMPLES || unprepared.length < SAMPLES) return undefined;
    this.#comparison = this.#preparedMs = undefined;
    this.#score = 0;
    this.#unpreparedMs = mean(unprepared);
    const limitMs = SLOWER_FACTOR * this.#unpreparedMs + SLOW_MARGIN_MS;
    return meanWithoutSlowest(prepared) > limitMs ? "slower" : undefined;
  }
}

const averaged = (average: number | undefined, value: number, window: number): number =>
  average === undefined ? value : average + (value - average) / window;
