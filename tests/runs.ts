/**
 * Selects a quarter of the generated cases and matrix rows. PGPOOL_TEST_RUNS is `1/4` to `4/4`, or
 * `full`. Without it, the first quarter of the generated cases runs, and every matrix row.
 */

const PARTS = 4;
const { PGPOOL_TEST_RUNS = "" } = process.env;
if (!/^(|full|[1-4]\/4)$/.test(PGPOOL_TEST_RUNS))
  throw new Error(`invalid PGPOOL_TEST_RUNS "${PGPOOL_TEST_RUNS}": use 1/4 to 4/4, or full`);

const isRotating = PGPOOL_TEST_RUNS.includes("/");
/** Zero-based. */
const part = isRotating ? Number.parseInt(PGPOOL_TEST_RUNS, 10) - 1 : 0;
const divisor = PGPOOL_TEST_RUNS === "full" ? 1 : PARTS;

/** The number of runs of a seeded property test or simulation. */
export const scaledRuns = (full: number): number => Math.ceil(full / divisor);

/** The index of the first of those runs. The last is always below `full`. */
export const firstRun = (full: number): number =>
  Math.min(part * scaledRuns(full), full - scaledRuns(full));

/** The same as parameters of fast-check. `override`, the value of FC_RUNS, runs exactly that many. */
export const propertyRuns = (full: number, override?: string) =>
  override === undefined
    ? { numRuns: scaledRuns(full), path: String(firstRun(full)) }
    : { numRuns: Number(override), path: "" };

/** The cases for one row of a test matrix. Any four consecutive rows cover all of them. */
export const casesForRow = <T>(cases: readonly T[], row: number): readonly T[] =>
  cases.filter((_, index) => (index + row + part) % divisor === 0);

/**
 * The rows of a test matrix for this part: every fourth, and at least one. Rows must not depend on
 * each other. With different offsets, the matrices of a file use different rows in the same run.
 */
export function rotatedRows<const T>(rows: readonly T[], offset = 0): T[] {
  const period = isRotating ? Math.min(rows.length, PARTS) : 1;
  return rows.filter((_, index) => index % period === (part + offset) % period);
}
