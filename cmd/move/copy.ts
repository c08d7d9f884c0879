/** `pgpool move check` and `pgpool move copy`. */

import { setTimeout as delay } from "node:timers/promises";
import {
  copyProblems,
  missingRoles,
  needsSchema,
  rowProblems,
  switchProblems,
  unreplicatedTables,
} from "../../core/move/checks.ts";
import { unsharedObjects } from "../../core/move/differences.ts";
import type { DatabasePair, MoveFacts, TableFacts } from "../../core/move/facts.ts";
import { isWritable, phaseOf } from "../../core/move/phase.ts";
import { versionsOf } from "../../core/move/versions.ts";
import { MoveFailed, withHint } from "./errors.ts";
import { fence } from "./fence.ts";
import { OWN_SUBSCRIPTION } from "./inventory.ts";
import type { Job, Link } from "./job.ts";
import { catchUp, publish, SEE_SERVER_LOG, subscribe, updateRecord } from "./replication.ts";
import { findDumpPrograms, SchemaCopier } from "./schema.ts";
import type { Session } from "./session.ts";
import { findDifferingTables } from "./verify.ts";

const REFRESH = "ALTER SUBSCRIPTION pgpool_move REFRESH PUBLICATION";

export async function check(job: Job): Promise<string> {
  const facts = await job.readFacts();
  const phase = phaseOf(facts.databases);
  if (phase === "switched") return "the target is in use, and replicates to the source";
  requireWritableSource(facts);
  job.requireNone(phase === "replicating" ? switchProblems(facts) : copyProblems(facts));
  if (phase === "replicating") {
    const problems: string[] = [];
    for (const pair of facts.databases) {
      const { source, target } = await job.link(pair.name);
      await job.within(
        () => "waiting for the target to apply all changes",
        () => catchUp(source, target),
      );
      problems.push(...rowProblems(pair, await findDifferingTables(job, pair)));
    }
    job.requireNone(problems);
  }
  const names = facts.databases.map(({ name }) => name).join(", ");
  return `ready for "pgpool move ${phase === "replicating" ? "switch" : "copy"}": ${names}`;
}

export async function copy(job: Job, bindir: string | undefined): Promise<string> {
  await job.lockSource();
  let facts = await job.readFacts();
  requireWritableSource(facts);
  job.requireNone(copyProblems(facts));
  try {
    await copySchemas(job, facts, bindir);
    // The schema may have changed since the first check.
    facts = await job.readFacts();
    job.requireNone(copyProblems(facts));
    const links: Link[] = [];
    for (const pair of facts.databases) links.push(await replicate(job, facts, pair));
    for (const { target } of links) await waitForTables(job, target);
    facts = await job.readFacts();
    job.requireNone(switchProblems(facts));
    for (const pair of facts.databases) await repairAlteredTables(job, facts, pair);
  } catch (error) {
    throw withHint(
      error,
      'Clients still use the source. Run this command again, or "pgpool move finish" to stop any replication.',
    );
  }
  return 'all tables are replicated; edit the server addresses, then run "pgpool move switch"';
}

export function requireWritableSource({ databases }: MoveFacts): void {
  if (isWritable(databases.map(({ source }) => source))) return;
  throw new MoveFailed("the source is fenced", {
    hint: 'Check the order of the URLs. After an interrupted switch, run "pgpool move switch" again.',
  });
}

async function copySchemas(job: Job, facts: MoveFacts, bindir: string | undefined): Promise<void> {
  const { print, source } = job.options;
  const lacksRoles = missingRoles(facts).length > 0;
  const databases = facts.databases.filter(({ target }) => needsSchema(target));
  if (!lacksRoles && databases.length === 0) return;
  using copier = new SchemaCopier(job, findDumpPrograms(bindir, facts));
  // Before the first copy, even existing roles lack their memberships and settings.
  if (lacksRoles || databases.length === facts.databases.length) {
    print("copying the roles");
    await copier.withFallback(() => copier.copyRoles(facts.target.roles));
    if (Math.min(facts.source.major, facts.target.major) >= 16) await copier.mergeMemberships();
  }
  for (const { name } of databases) {
    print(`copying the schema of database "${name}"`);
    // The dump then contains the publication, which marks the copy as complete.
    await publish(await job.session(source, name), []);
    await copier.withFallback(() => copier.copyDatabase(name));
  }
}

async function replicate(
  job: Job,
  facts: MoveFacts,
  pair: DatabasePair,
  tables = unreplicatedTables(pair.source, pair.target),
): Promise<Link> {
  const link = await job.link(pair.name);
  const { source, target } = link;
  // A pgpool that restarts with the new addresses must not write before the switch.
  await fence(target);
  if (pair.target?.subscription === "enabled") {
    await resetTables(link, tables);
    await publish(source, tables);
    await target.rows(REFRESH);
  } else {
    await publish(
      source,
      tables.filter(({ isPublished }) => !isPublished),
    );
    await subscribe(target, source, { copiesData: true });
  }
  await updateRecord(target, {
    unshared: unsharedObjects(facts, pair),
    verified: versionsOf(pair, tables),
  });
  return link;
}

/** PostgreSQL copies a table only when it joins the subscription, and keeps its existing rows. */
async function resetTables({ source, target }: Link, tables: readonly TableFacts[]): Promise<void> {
  if (tables.length === 0) return;
  for (const { name } of tables.filter(({ isPublished }) => isPublished))
    await source.rows(`ALTER PUBLICATION pgpool_move DROP TABLE ONLY ${name}`);
  await target.rows(REFRESH);
  // The apply worker may still apply earlier changes to these tables.
  await catchUp(source, target);
  // Unlike TRUNCATE, this works on a referenced table. It fires no cascades or triggers.
  for (const { name } of tables)
    await target.rows(`SET LOCAL session_replication_role = replica; DELETE FROM ONLY ${name}`);
}

async function repairAlteredTables(job: Job, facts: MoveFacts, pair: DatabasePair): Promise<void> {
  const { source, target } = await job.link(pair.name);
  await catchUp(source, target);
  const differing = await findDifferingTables(job, pair);
  if (differing.length > 0) {
    for (const { name } of differing)
      job.options.print(`copying table ${name} again, because its rows differ`);
    await replicate(job, facts, pair, differing);
    await waitForTables(job, target);
  }
  await updateRecord(target, { verified: versionsOf(pair) });
}

/** PostgreSQL retries a failed copy forever, so its error counters are watched. */
async function waitForTables(job: Job, target: Session): Promise<void> {
  job.options.print(`copying the rows of database "${target.database}"`);
  const subscription = `(SELECT oid FROM ${OWN_SUBSCRIPTION})`;
  const hasCounters = await target.test("to_regclass('pg_stat_subscription_stats') IS NOT NULL");
  const errors = async () =>
    hasCounters &&
    (await target.value(`SELECT apply_error_count + sync_error_count
      FROM pg_stat_subscription_stats WHERE subid = ${subscription}`));
  const before = await errors();
  const isCopying = `EXISTS (SELECT FROM pg_subscription_rel WHERE srsubid = ${subscription} AND srsubstate <> 'r')`;
  while (await target.test(isCopying)) {
    if ((await errors()) !== before) {
      throw new MoveFailed(`replication of database "${target.database}" failed`, {
        hint: SEE_SERVER_LOG,
      });
    }
    await delay(200);
  }
  await target.rows("ANALYZE");
}
