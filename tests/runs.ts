/** Sizes generated tests: in full for CI and `npm run test:all`, and a quarter for `npm test`. */

const { PGPOOL_TEST_RUNS } = process.env;
const divisor = PGPOOL_TEST_RUNS === "full" ? 1 : 4;

/** The number of runs of a seeded property test or simulation. */
export const scaledRuns = (full: number): number => Math.ceil(full / divisor);

/** The cases for one row of a test matrix. Any four consecutive rows cover all of them. */
export const casesForRow = <T>(cases: readonly T[], row: number): readonly T[] =>
  cases.filter((_, index) => (index + row) % divisor === 0);
