/** Sets the number of runs of seeded property tests and simulations. */

const { PGPOOL_TEST_RUNS } = process.env;

/** `full` in CI and `npm run test:all`. Otherwise a quarter, so that `npm test` stays quick. */
export const scaledRuns = (full: number): number =>
  PGPOOL_TEST_RUNS === "full" ? full : Math.ceil(full / 4);
