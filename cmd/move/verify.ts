/** Compares the rows of altered tables while clients use the source. */

import { setTimeout as delay } from "node:timers/promises";
import type { DatabasePair, TableFacts } from "../../core/move/facts.ts";
import { alteredTables } from "../../core/move/versions.ts";
import { quoteName } from "../../core/sql/syntax/quoting.ts";
import { SET_OUTPUT_FORMAT, sha256 } from "./catalog.ts";
import type { Job, Link } from "./job.ts";
import { catchUp, catchUpWithin } from "./replication.ts";
import type { Session } from "./session.ts";

/** How long writers wait for the target to catch up. */
const LOCK_MS = 1000;
const BEGIN = "BEGIN ISOLATION LEVEL REPEATABLE READ";

/** The target must have caught up since `pair` was read. */
export async function findDifferingTables(job: Job, pair: DatabasePair): Promise<TableFacts[]> {
  const tables = alteredTables(pair);
  if (tables.length === 0) return [];
  const link = await job.link(pair.name);
  using source = await link.source.duplicate();
  using target = await link.target.duplicate();
  // A lock timeout would abort the transaction of a checksum, whose lock blocks no reader or writer.
  for (const session of [source, target])
    await session.rows(`${SET_OUTPUT_FORMAT}; SET lock_timeout = 0`);
  const isEqual = async (table: TableFacts) => {
    const [from, to] = await Promise.all([checksum(source, table), checksum(target, table)]);
    return from === to;
  };
  const differing: TableFacts[] = [];
  for (const table of tables) {
    const step = `comparing the rows of altered table ${table.name} in database "${pair.name}"`;
    job.options.print(step);
    // A table without concurrent writes needs no lock.
    if (await isEqual(table)) continue;
    await job.within(
      () => step,
      () => beginAtSameCommit(link, { source, target }, table),
    );
    if (!(await isEqual(table))) differing.push(table);
    for (const session of [source, target]) await session.rows("COMMIT");
  }
  return differing;
}

/** Independent of the order of rows and columns. */
async function checksum(session: Session, { name, columns }: TableFacts): Promise<string> {
  const hash = sha256(`ROW(${Object.keys(columns).map(quoteName)})::text`);
  return await session.value(
    `SELECT sum(('x' || left(${hash}, 16))::bit(64)::int8) FROM ONLY ${name}`,
  );
}

/** Writers are blocked only until both readers have their snapshots. */
async function beginAtSameCommit(link: Link, readers: Link, { name }: TableFacts): Promise<void> {
  while (true) {
    await catchUp(link.source, link.target);
    // The idle timeout releases the lock if this process is suspended.
    await readers.source.rows(`${BEGIN}; SAVEPOINT unlocked; SET LOCAL lock_timeout = ${LOCK_MS};
      SET LOCAL idle_in_transaction_session_timeout = ${5 * LOCK_MS};
      LOCK TABLE ONLY ${name} IN SHARE MODE`);
    if (await catchUpWithin(link.source, link.target, LOCK_MS)) break;
    await readers.source.rows("ROLLBACK");
    await delay(LOCK_MS);
  }
  await readers.target.rows(BEGIN);
  // The first query takes the snapshot.
  for (const session of [readers.source, readers.target]) await session.rows("SELECT 1");
  await readers.source.rows("ROLLBACK TO unlocked");
}
