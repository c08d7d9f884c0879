/** A migration locks one of ten tables, while clients keep using all of them. */
import { pause } from "../../cluster/harness/machine.ts";
import { inParallel, type Load, scaled } from "./load.ts";

const TABLES = 10;
/** More than the pool's size, so that those of one table can take all of it. */
const CLIENTS_PER_TABLE = 30;
/** Between a client's statements. The clients of the blocked table thus leave no capacity to the others. */
const THINK_MS = 100;
const WARM_UP_MS = 2000;
const BASELINE_MS = 5000;
const BLOCKED_MS = 20_000;
const RECOVERY_MS = 5000;
/** After the lock, latency is normal below this. */
const NORMAL_MS = 250;

/** Several kinds, as from an ORM. */
const statements = [
  (table: string, id: number) => `SELECT n FROM ${table} WHERE id = ${id}`,
  (table: string, id: number) => `SELECT count(*) FROM ${table} WHERE id < ${id}`,
  (table: string, id: number) => `SELECT id FROM ${table} WHERE id > ${id} ORDER BY id LIMIT 5`,
  (table: string, id: number) => `UPDATE ${table} SET n = n + 1 WHERE id = ${id}`,
];

export const blockedTable: Load = async ({ scale }, clients) => {
  const migration = await clients.login();
  for (let n = 0; n < TABLES; n++)
    await migration.rows(`DROP TABLE IF EXISTS busy${n}; CREATE TABLE busy${n} (id int PRIMARY KEY, n int);
      INSERT INTO busy${n} SELECT id, 0 FROM generate_series(1, 1000) AS id; ANALYZE busy${n}`);
  const all = await inParallel(TABLES * scaled(CLIENTS_PER_TABLE, scale), () => clients.login());
  const calls: { isOther: boolean; endedAt: number; ms: number }[] = [];
  let isRunning = true;
  const running = all.map(async (client, at) => {
    const table = at % TABLES;
    await pause((at * THINK_MS) / all.length);
    for (let n = at; isRunning; n += 7) {
      const startedAt = performance.now();
      await client.rows(statements[n % statements.length]?.(`busy${table}`, 1 + (n % 1000)) ?? "");
      const endedAt = performance.now();
      calls.push({ isOther: table > 0, endedAt, ms: endedAt - startedAt });
      await pause(THINK_MS);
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
};
