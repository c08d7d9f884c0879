/** postgres.js, which prepares and pipelines its statements. Runs on Node.js. See driver.ts. */
import { createInterface } from "node:readline";
import postgres from "postgres";

type Transaction = postgres.TransactionSql;
type Handler = (member: number, n: number) => Promise<unknown>;

const { CLIENTS } = process.env;
const sql = postgres({ max: Number(CLIENTS) });

async function tenantOf(member: number): Promise<string | undefined> {
  const [row] = await sql<{ tenant: string }[]>`SELECT tenant FROM members WHERE id = ${member}`;
  return row?.tenant;
}

const setTenant = (tx: Transaction, tenant: string) =>
  tx`SELECT set_config('app.tenant', ${tenant}, true)`;
const latest = (tx: Transaction) =>
  tx`SELECT number, amount FROM invoices ORDER BY number DESC LIMIT 3`;
const insert = (tx: Transaction, tenant: string, number: number) =>
  tx`INSERT INTO invoices ${tx({ tenant, number, amount: number % 7 })} RETURNING number, amount`;

/** Sends the setting and the queries in one pipeline. */
async function asMember(
  member: number,
  queries: (tx: Transaction, tenant: string) => PromiseLike<unknown>[],
): Promise<unknown> {
  const tenant = await tenantOf(member);
  return sql.begin((tx) =>
    tenant === undefined ? queries(tx, "") : [setTenant(tx, tenant), ...queries(tx, tenant)],
  );
}

const handlers: Readonly<Record<string, Handler>> = {
  list: (member) => asMember(member, (tx) => [latest(tx)]),
  create: (member, n) => asMember(member, (tx, tenant) => [insert(tx, tenant, n), latest(tx)]),
  update: (member, n) =>
    asMember(member, (tx) => [
      tx`UPDATE invoices SET amount = amount + ${n} WHERE number = 1 RETURNING amount`,
    ]),
  anonymous: () => asMember(0, (tx) => [latest(tx)]),
  duplicate: async (member, n) => {
    const tenant = (await tenantOf(member)) ?? "";
    await sql.begin(async (tx) => {
      await setTenant(tx, tenant);
      await insert(tx, tenant, n);
      await tx.savepoint((inner) => insert(inner, tenant, 1));
    });
  },
  forbidden: (member, n) => asMember(member, (tx) => [insert(tx, "other", n)]),
  report: (member, n) =>
    // Alternately with and without a snapshot.
    sql.begin(
      n % 2 === 0 ? "ISOLATION LEVEL REPEATABLE READ READ ONLY" : "READ ONLY",
      async (tx) => {
        await tx`SELECT set_config('app.tenant', tenant, true) FROM members WHERE id = ${member}`;
        await tx`SET LOCAL search_path = reporting, public`;
        const batches = await Array.fromAsync(
          tx`SELECT rate * amount AS due FROM invoices, rates ORDER BY number`.cursor(5),
        );
        await tx`SELECT pg_advisory_xact_lock_shared(${member})`;
        return batches;
      },
    ),
  migrate: async () => {
    await sql.begin((tx) => [
      tx`SELECT pg_advisory_xact_lock(1000)`,
      tx`ALTER TABLE invoices ADD COLUMN note text`,
    ]);
    await sql`CREATE INDEX CONCURRENTLY ON invoices (amount)`;
    return sql`SELECT count(note) FROM invoices`;
  },
};

createInterface(process.stdin)
  .on("line", async (line) => {
    const [member, name = "", n] = line.split(" ");
    const result = await handlers[name]?.(Number(member), Number(n)).then(
      (value) => JSON.stringify(value),
      ({ code, message }: postgres.PostgresError) => `error ${code} ${message}`,
    );
    console.log(member, result);
  })
  .on("close", () => sql.end());
