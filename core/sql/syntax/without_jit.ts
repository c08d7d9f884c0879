/**
 * A one-row SELECT of these expressions that PostgreSQL does not JIT-compile. Compiling a catalog query takes
 * seconds, and `SET LOCAL jit` would affect the rest of the client's transaction.
 *
 * JIT depends only on the total estimated cost, which LIMIT 1 divides by the estimated row count. The first branch
 * inflates that count, but is never scanned. OFFSET 0 keeps the cost of subqueries below the LIMIT.
 */
export const selectWithoutJit = (columns: readonly string[]): string =>
  `SELECT ${columns.map(() => "NULL").join(", ")} ` +
  "FROM pg_catalog.generate_series(1, 1000000000000000000) WHERE (SELECT false) " +
  `UNION ALL (SELECT ${columns.join(", ")} OFFSET 0) LIMIT 1`;
