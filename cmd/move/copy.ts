/** `pgpool move check` and `pgpool move copy`. */

import { setTimeout as delay } from "node:timers/promises";
import {
  copyProblems,
  missingRoles,
  needsSchema,
  switchProblems,
  tablesToMove,
} from "../../core/move/checks.ts";
import { unsharedObjects } from "../../core/move/differences.ts";
import type { DatabasePair, MoveFacts } from "../../core/move/facts.ts";
import { isWritable, phaseOf } from "../../core/move/phase.ts";
import { MoveFailed, withHint } from "./errors.ts";
import { fence } from "./fence.ts";
import { OWN_SUBSCRIPTION } from "./inventory.ts";
import type { Job, Link } from "./job.ts";
import { publish, recordUnshared, subscribe } from "./replication.ts";
import { findDumpPrograms, SchemaCopier } from "./schema.ts";
import type { Session } from "./session.ts";

export async function check(job: Job): Promise<string> {
  const facts = await job.readFacts();
  const phase = phaseOf(facts.databases);
  if (phase === "switched") return "the target is in use, and replicates to the source";
  requireWritableSource(facts);
  job.requireNone(phase === "replicating" ? switchProblems(facts) : copyProblems(facts));
  const names = facts.databases.map(({ name }) => name).join(", ");
  return `ready for "pgpool move ${phase === "replicating" ? "switch" : "copy"}": ${names}`;
}

export async function copy(job: Job, bindir: string | undefined): Promise<string> {
  await job.lockSource();
  let facts = await job.readFacts();
  requireWritableSource(facts);
  try {
    job.requireNone(copyProblems(facts));
    await copySchemas(job, facts, bindir);
    // The schema may have changed since the first check.
    facts = await job.readFacts();
    job.requireNone(copyProblems(facts));
    const links: Link[] = [];
    for (const pair of facts.databases) links.push(await replicate(job, facts, pair));
    for (const { target } of links) {
      job.options.print(`copying the rows of database "${target.database}"`);
      await waitForTables(target);
      await target.rows("ANALYZE");
    }
    job.requireNone(switchProblems(await job.readFacts()));
  } catch (error) {
    throw withHint(
      error,
      'Clients still use the source. Run this command again, or "pgpool move finish" to stop any replication.',
    );
  }
  return 'all tables are replicated; edit the server addresses, then run "pgpool move switch"';
}

function requireWritableSource({ databases }: MoveFacts): void {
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

async function replicate(job: Job, facts: MoveFacts, pair: DatabasePair): Promise<Link> {
  const link = await job.link(pair.name);
  const { source, target } = link;
  const tables = tablesToMove(pair.source);
  // A pgpool that restarts with the new addresses must not write before the switch.
  await fence(target);
  const isSubscribed = pair.target?.subscription === "enabled";
  const refresh = () => target.rows("ALTER SUBSCRIPTION pgpool_move REFRESH PUBLICATION");
  // A table that was dropped and created again must leave the subscription, to be copied again.
  if (isSubscribed) await refresh();
  await publish(
    source,
    tables.filter(({ isPublished }) => !isPublished),
  );
  await (isSubscribed ? refresh() : subscribe(target, source, { copiesData: true, tables }));
  if (pair.target?.unshared === undefined)
    await recordUnshared(target, unsharedObjects(facts, pair));
  return link;
}

/** PostgreSQL retries a failed copy forever, so its error counters are watched. */
async function waitForTables(target: Session): Promise<void> {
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
        hint: "The target's server log shows the cause.",
      });
    }
    await delay(200);
  }
}
