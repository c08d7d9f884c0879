/** pgbench scripts that resemble application traffic. */
import type { SchemaName } from "./schemas.ts";

export type Workload = {
  readonly protocol: "simple" | "extended" | "prepared";
  /** pgbench picks one at random for each transaction. */
  readonly scripts: readonly string[];
  /** Also the name of the database, which is `test` otherwise. */
  readonly schema?: SchemaName;
  /** How long clients stay connected, instead of `--seconds`. */
  readonly seconds?: number;
};

export const SCALE = 5;
export const CLIENTS = 32;

const variables = `\\set id random(1, ${SCALE * 100_000})\n\\set t random(1, 50)\n`;
const read = "SELECT abalance FROM pgbench_accounts WHERE aid = :id;\n";
const write = "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :id;\n";

export const createFunction = `CREATE FUNCTION deposit(id int) RETURNS void LANGUAGE plpgsql
  AS $$BEGIN ${write.replace(":id", "id")} END$$`;

export const range = (length: number) => Array.from({ length }, (_, n) => n);
export const transaction = (...statements: string[]) => `BEGIN;\n${statements.join("")}COMMIT;\n`;

/** The aliases make each `n` a distinct query. */
function ormSelect(n: number, comment = ""): string {
  const columns = range(3).flatMap((k) =>
    ["aid", "bid", "abalance"].map((column) => `"a"."${column}" AS "t${n}_${column}_${k}"`),
  );
  return (
    `SELECT ${columns.join(", ")}, "b"."bbalance" FROM "pgbench_accounts" "a" JOIN "pgbench_branches" "b" ` +
    `ON "b"."bid" = "a"."bid" WHERE "a"."aid" = :id LIMIT 1${comment};\n`
  );
}

const orm = range(100).map((n) => (n % 10 === 0 ? transaction(ormSelect(n), write) : ormSelect(n)));
/** Tracing libraries add a comment that differs in every statement. */
const traced = range(20).map((n) => ormSelect(n, " /*traceparent='00-:id-:t-01'*/"));
const inLists = range(100).map(
  (n) => `SELECT aid FROM pgbench_accounts WHERE aid IN (:id${", :id".repeat(4 * n)});\n`,
);

const workload = (protocol: Workload["protocol"], bodies: readonly string[]): Workload => ({
  protocol,
  scripts: bodies.map((body) => variables + body),
});

const withSchema = (schema: SchemaName, body: string): Workload => ({
  ...workload("extended", [body]),
  schema,
});

const item = "\\set id random(1, 50000)\n";
const order = "INSERT INTO orders (tenant, item) VALUES (:t, :id);\n";
const setTenant = "SELECT set_config('app.tenant', :t::text, true);\n";
const tenantJoins = range(5).map(
  (n) =>
    item +
    transaction(
      setTenant,
      `SELECT i.id AS i${n}, i.price, i.name, t.id FROM items i JOIN tenants t ON t.id = i.tenant ` +
        "WHERE i.id = :id LIMIT 1;\n",
    ),
);

export const workloads: Readonly<Record<string, Workload>> = {
  "point-simple": workload("simple", [read]),
  "point-extended": workload("extended", [read]),
  "point-prepared": workload("prepared", [read]),
  "orm-simple": workload("simple", orm),
  "orm-extended": workload("extended", orm),
  "orm-prepared": workload("prepared", orm),
  "orm-prepared-minute": { ...workload("prepared", orm), seconds: 60 },
  traced: workload("simple", traced),
  "in-lists": workload("simple", inLists),
  "tenant-local": workload("extended", [
    transaction("SELECT set_config('app.tenant', :t, true);\n", read),
  ]),
  "tenant-set": workload("simple", [transaction("SET search_path = tenant_:t, public;\n", read)]),
  "job-lock": workload("extended", [
    transaction("SELECT pg_advisory_lock(:id);\n", read, "SELECT pg_advisory_unlock(:id);\n"),
  ]),
  "work-mem": workload("simple", [`SET work_mem = '64MB';\n${read}RESET work_mem;\n`]),
  function: workload("extended", ["SELECT deposit(:id);\n"]),
  "trigger-unrelated": withSchema("triggers", write),
  "trigger-audit": withSchema(
    "triggers",
    "UPDATE prices SET price = :t WHERE id = :id % 10000 + 1;\n",
  ),
  "trigger-partition": withSchema("triggers", "INSERT INTO events VALUES (:id);\n"),
  plain: withSchema("shop", item + order),
  uuid: withSchema("uuid", item + order),
  "c-trigger": withSchema("moddatetime", `${item}UPDATE items SET price = :t WHERE id = :id;\n`),
  search: withSchema("search", `${item}SELECT * FROM find('id', :id);\n`),
  filter: withSchema("filter", `${item}SELECT * FROM find('id = $1', :id);\n`),
  "policy-write": withSchema("policy", item + transaction(setTenant, order)),
  "policy-prepared": { ...workload("prepared", tenantJoins), schema: "policy" },
};

export type DeployedWorkload = Workload & {
  readonly clients: number;
  /** Transactions per second; unlimited if absent. */
  readonly rate?: number;
  /** Each transaction opens a new connection. */
  readonly reconnects?: true;
  readonly hasStandby?: true;
  /** Network delay between the poolers and each server. */
  readonly roundTripMs?: number;
};

export const isReadOnly = (script: string): boolean => !script.includes(write);

const rangeSum =
  "SELECT sum(abalance) FROM pgbench_accounts WHERE aid BETWEEN :id AND :id + 2000;\n";
const report = range(10).map((n) => (n === 0 ? write : rangeSum));

const deployed = (
  bodies: readonly string[],
  options: Partial<DeployedWorkload> = {},
): DeployedWorkload => ({
  ...workload("extended", bodies),
  clients: CLIENTS,
  ...options,
});

export const deployedWorkloads: Readonly<Record<string, DeployedWorkload>> = {
  point: deployed([read]),
  orm: deployed(orm),
  connect: deployed([read], { clients: 8, reconnects: true }),
  "split-orm": deployed(orm, { hasStandby: true }),
  "split-report": deployed(report, { hasStandby: true, rate: 400 }),
  "far-split-orm": deployed(orm, { hasStandby: true, clients: 8, roundTripMs: 4 }),
  "split-single": deployed(orm, { hasStandby: true, clients: 1 }),
  "split-steady": deployed(orm, { hasStandby: true, rate: 500 }),
};
