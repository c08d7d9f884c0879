/** The schema and loads of `--capacity`: short ORM statements, which cost most to parse and plan. */
import { range, transaction, type Workload } from "./workloads.ts";

export type CapacityLoad = Workload & { readonly serverCount: number };

export const CAPACITY_SCHEMA = `
  CREATE TABLE tenants AS SELECT n AS id, md5(n::text) AS name FROM generate_series(1, 50) n;
  CREATE TABLE users AS
    SELECT n AS id, n % 50 + 1 AS tenant, md5(n::text) AS email FROM generate_series(1, 10000) n;
  CREATE TABLE orders AS
    SELECT n AS id, n % 10000 + 1 AS owner, 0 AS total, now() AS created
    FROM generate_series(1, 50000) n;
  ALTER TABLE tenants ADD PRIMARY KEY (id);
  ALTER TABLE users ADD PRIMARY KEY (id);
  ALTER TABLE orders ADD PRIMARY KEY (id);
  CREATE INDEX ON orders (owner, created)`;

/** Matches the reads in pg_stat_statements. */
export const READ_PATTERN = "^SELECT [ou][.]id";

/** The alias makes each `n` a distinct statement. */
function read(n: number, alias = `c${n}`): string {
  const reads = [
    `SELECT u.id AS ${alias}, u.email, u.tenant FROM users u WHERE u.id = :id LIMIT 1;\n`,
    `SELECT o.id AS ${alias}, o.total, o.created FROM orders o WHERE o.owner = :id ORDER BY o.created DESC LIMIT 20;\n`,
    `SELECT o.id AS ${alias}, o.total, u.email, t.name FROM orders o JOIN users u ON u.id = o.owner LEFT JOIN tenants t ON t.id = u.tenant WHERE o.id = :id;\n`,
  ];
  return reads[n % reads.length] as string;
}

const write = "UPDATE orders SET total = total + 1 WHERE id = :id;\n";
const isWriting = (n: number) => n % 10 === 0;

const mixed = range(100).map((n) => (isWriting(n) ? transaction(read(n), write) : read(n)));
const blocks = range(100).map((n) => transaction(read(n), isWriting(n) ? write : read(n + 1)));
/** In a simple query, pgbench also substitutes a variable within an identifier. */
const unique = range(3).map((n) => `\\set tag random(1, 1000000000000)\n${read(n, "c:tag")}`);

const load = (
  protocol: Workload["protocol"],
  bodies: readonly string[],
  serverCount = 1,
): CapacityLoad => ({
  protocol,
  scripts: bodies.map((body) => `\\set id random(1, 10000)\n${body}`),
  serverCount,
});

export const capacityLoads: Readonly<Record<string, CapacityLoad>> = {
  literals: load("simple", mixed),
  unnamed: load("extended", mixed),
  "unnamed-blocks": load("extended", blocks),
  named: load("prepared", mixed),
  "literals-3": load("simple", mixed, 3),
  "unnamed-3": load("extended", mixed, 3),
  "named-3": load("prepared", mixed, 3),
  "never-repeated": load("simple", unique),
};
