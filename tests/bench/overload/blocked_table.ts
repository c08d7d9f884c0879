/** A migration locks one of ten tables, while clients keep using all of them. */
import { pause } from "../../cluster/harness/machine.ts";
import {
  type Clients,
  type Figures,
  inParallel,
  type Load,
  type LoadContext,
  scaled,
} from "./load.ts";

const TABLES = 10;
/** More than the pool's size, so that those of one table can take all of it. */
const CLIENTS_PER_TABLE = 30;
/** The pause for each statement. The clients of the blocked table thus leave no capacity to the others. */
const THINK_MS = 100;
const WARM_UP_MS = 2000;
const BASELINE_MS = 5000;
const BLOCKED_MS = 20_000;
const RECOVERY_MS = 5000;
/** After the lock, latency is normal below this. */
const NORMAL_MS = 250;

type Statement = (table: string, id: number, client: number) => string;

/** Several for each table, as from an ORM. */
const direct: readonly Statement[] = [
  (table, id) => `SELECT n FROM ${table} WHERE id = ${id}`,
  (table, id) => `SELECT count(*) FROM ${table} WHERE id < ${id}`,
  (table, id) => `SELECT id FROM ${table} WHERE id > ${id} ORDER BY id LIMIT 5`,
  (table, id) => `UPDATE ${table} SET n = n + 1 WHERE id = ${id}`,
];

/** None names the table, and each client of a table has its own. */
const indirect: readonly Statement[] = [
  (table, id, client) => `SELECT n AS n${client} FROM ${table}_view WHERE id = ${id}`,
  (table, id, client) => `UPDATE ${table}_parent AS t${client} SET n = n + 1 WHERE id = ${id}`,
  (table, id, client) => `INSERT INTO ${table}_child AS t${client} VALUES (${id})`,
];

const schemaOf = (table: string) => `
  DROP TABLE IF EXISTS ${table}_child, ${table}_parent CASCADE;
  CREATE TABLE ${table}_parent (id int, n int) PARTITION BY RANGE (id);
  CREATE TABLE ${table} (id int PRIMARY KEY, n int);
  INSERT INTO ${table} SELECT id, 0 FROM generate_series(1, 1000) AS id; ANALYZE ${table};
  ALTER TABLE ${table}_parent ATTACH PARTITION ${table} DEFAULT;
  CREATE VIEW ${table}_view AS TABLE ${table};
  CREATE TABLE ${table}_child (id int REFERENCES ${table})`;

/** With a `preamble`, each statement runs in a transaction block that begins with it. */
function loadOf(statements: readonly Statement[], preamble?: string): Load {
  const requestOf = (sql: string) => (preamble ? ["BEGIN", preamble, sql, "COMMIT"] : [sql]);
  return (context, clients) =>
    measure(context, clients, (table, n, client) =>
      requestOf(statements[n % statements.length]?.(table, 1 + (n % 1000), client) ?? ""),
    );
}

export const blockedTableLoads: Readonly<Record<string, Load>> = {
  "blocked-table": loadOf(direct),
  "blocked-indirect": loadOf(indirect),
  "blocked-set-local": loadOf(indirect, "SET LOCAL statement_timeout = '1min'"),
  "blocked-set-config": loadOf(direct, "SELECT set_config('app.tenant', '7', true)"),
  "blocked-savepoint": loadOf(direct, "SAVEPOINT autosave"),
  "blocked-lookup": Object.assign(loadOf(direct, "SELECT n FROM busy9 WHERE id = 1"), {
    conf: ["lazy_transactions = on"],
  }),
};

async function measure(
  { scale }: LoadContext,
  clients: Clients,
  requestOf: (table: string, n: number, client: number) => readonly string[],
): Promise<Figures> {
  const migration = await clients.login();
  for (let n = 0; n < TABLES; n++) await migration.rows(schemaOf(`busy${n}`));
  const all = await inParallel(TABLES * scaled(CLIENTS_PER_TABLE, scale), () => clients.login());
  const calls: { isOther: boolean; endedAt: number; ms: number }[] = [];
  let isRunning = true;
  const running = all.map(async (client, at) => {
    const table = at % TABLES;
    await pause((at * THINK_MS) / all.length);
    for (let n = at; isRunning; n += 7) {
      const startedAt = performance.now();
      const request = requestOf(`busy${table}`, n, Math.floor(at / TABLES));
      for (const sql of request) await client.rows(sql);
      const endedAt = performance.now();
      calls.push({ isOther: table > 0, endedAt, ms: endedAt - startedAt });
      await pause(THINK_MS * request.length);
    }
  });
  await pause(WARM_UP_MS + BASELINE_MS);
  await migration.rows("BEGIN; LOCK busy0");
  const lockedAt = performance.now();
  await pause(BLOCKED_MS);
  const releasedAt = performance.now();
  await migration.rows("COMMIT");
  await pause(RECOVERY_MS);
  isRunning = false;
  await Promise.all(running);

  const others = calls.filter(({ isOther }) => isOther);
  const rate = (from: number, to: number) =>
    others.filter(({ endedAt }) => endedAt >= from && endedAt < to).length / (to - from);
  const slow = calls.filter(({ ms }) => ms > NORMAL_MS);
  return {
    "Other tables × before": rate(lockedAt, releasedAt) / rate(lockedAt - BASELINE_MS, lockedAt),
    "Their longest wait, s": others.reduce((longest, { ms }) => Math.max(longest, ms), 0) / 1000,
    "Recovery, s":
      (slow.reduce((last, { endedAt }) => Math.max(last, endedAt), releasedAt) - releasedAt) / 1000,
  };
}
