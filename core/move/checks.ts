/** Finds the reasons why a move would lose data or disturb production. Each is one line for the operator. */

import { parseSyncNames } from "../failover/synchronous/synchronous.ts";
import {
  administrators,
  droppedRoles,
  isUnsharedRole,
  objectDifferences,
  roleDifferences,
} from "./differences.ts";
import type {
  Capacity,
  ClusterFacts,
  DatabaseFacts,
  DatabasePair,
  MoveFacts,
  TableFacts,
} from "./facts.ts";

/** From this version on, a replica identity must not contain unpublished generated columns. */
const GENERATED_IDENTITY_MAJOR = 18;

/** An extension may fill an empty table later, as pg_cron does, so it is replicated if possible. */
export const tablesToMove = ({ tables }: DatabaseFacts): readonly TableFacts[] =>
  tables.filter(
    (table) =>
      !table.isExtensionDefault ||
      (table.isEmptyExtensionTable && tableProblem(table, GENERATED_IDENTITY_MAJOR) === undefined),
  );

const byName = (database: DatabaseFacts | undefined) =>
  new Map(database?.tables.map((table) => [table.name, table]));

/** The tables that lack either the publication or the subscription. */
export function unreplicatedTables(source: DatabaseFacts, target: DatabaseFacts | undefined) {
  const copies = byName(target);
  return tablesToMove(source).filter(
    ({ name, isPublished }) =>
      !isPublished || (copies.get(name)?.subscription ?? "none") === "none",
  );
}

/** A fenced subscriber has only copies of the source's rows, which `copy` may replace. */
export const tablesToBeEmpty = (target: DatabaseFacts): readonly string[] =>
  target.isFenced && target.subscription !== "none"
    ? []
    : tablesToMove(target).map(({ name }) => name);

/** An existing schema is kept, so that the operator can load it beforehand. */
export const needsSchema = (target: DatabaseFacts | undefined): boolean =>
  target === undefined ||
  (!target.isPrepared && target.tables.every(({ isExtensionDefault }) => isExtensionDefault));

/** The new cluster's own roles are not needed to go back. */
export const missingRoles = (facts: MoveFacts): readonly string[] =>
  facts.source.roles.filter(
    (role) => !facts.target.roles.includes(role) && !isUnsharedRole(facts, role),
  );

const userTables = (database: DatabaseFacts | undefined) =>
  database?.tables.filter((table) => !table.isExtensionDefault).map(({ name }) => name) ?? [];

/** Reported alone, because other problems advise changes to a target that may be the cluster in use. */
function directionProblems(facts: MoveFacts): readonly string[] {
  if (facts.source.serverId === facts.target.serverId)
    return ["The source and the target are the same server."];
  const targetOnly = facts.targetOnly.map((each) => ({
    ...each,
    source: undefined,
    populated: [],
  }));
  return [...facts.databases, ...targetOnly].flatMap(({ name, source, target, populated }) => {
    if (target === undefined || target.isFenced) return [];
    const inUse = `Database "${name}": the target may be in use, because it accepts writes and has`;
    const hint = "Check the order of the URLs.";
    const [table] = userTables(target);
    if (table !== undefined && userTables(source).length === 0)
      return `${inUse} table ${table}, while the source has no tables. ${hint} If it is correct, use --exclude-database.`;
    return when(
      populated.length > 0,
      `${inUse} rows in table ${populated[0]}. ${hint} A move needs a target without rows.`,
    );
  });
}

/** What prevents `pgpool move copy`. */
export function copyProblems(facts: MoveFacts): readonly string[] {
  const { source, target, databases } = facts;
  const direction = directionProblems(facts);
  if (direction.length > 0) return direction;
  const isCopying = databases.some(
    (each) => unreplicatedTables(each.source, each.target).length > 0,
  );
  // The initial copy of a table needs a worker and a slot of its own.
  const forward = databases.length + Number(isCopying);
  const major = Math.max(source.major, target.major);
  return [
    ...clusterProblems("source", source, { publisher: forward, subscriber: databases.length }),
    ...clusterProblems("target", target, { publisher: databases.length, subscriber: forward }),
    ...roleDifferences(facts, "kept").map(capitalize),
    ...databases.flatMap((pair) => inDatabase(pair, databaseProblems(pair, target, major))),
  ];
}

/** What prevents `pgpool move switch`. */
export function switchProblems(facts: MoveFacts): readonly string[] {
  const direction = directionProblems(facts);
  if (direction.length > 0) return direction;
  const roles = missingRoles(facts).filter((role) => !administrators(facts).has(role));
  return [
    ...copyProblems(facts),
    ...roles.map((role) => `Role "${role}" does not exist on the target. ${RUN_COPY}`),
    ...[...droppedRoles(facts), ...roleDifferences(facts, "copied")].map(capitalize),
    ...facts.databases.flatMap((pair) =>
      inDatabase(pair, [...replicationProblems(pair), ...objectDifferences(facts, pair)]),
    ),
  ];
}

export const rowProblems = (pair: DatabasePair, differing: readonly TableFacts[]) =>
  inDatabase(
    pair,
    differing.map(
      ({ name }) =>
        `table ${name} was altered, and its rows differ on the target. Run "pgpool move copy" to copy it again.`,
    ),
  );

const RUN_COPY = 'Run "pgpool move copy".';
const AFTER_BYPASS = 'after "SET pgpool_move.bypass = on"';

const inDatabase = ({ name }: DatabasePair, problems: readonly string[]) =>
  problems.map((problem) => `Database "${name}": ${problem}`);

const capitalize = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

const when = (condition: boolean, problem: string): string[] => (condition ? [problem] : []);

/** Each cluster is a publisher and a subscriber, since the switch reverses the replication. */
function clusterProblems(
  side: string,
  cluster: ClusterFacts,
  needs: { readonly publisher: number; readonly subscriber: number },
): readonly string[] {
  const shortages = (capacities: readonly Capacity[], needed: number) =>
    capacities.map(({ parameter, free }) => ({ parameter, lack: needed - free }));
  const lacks = Map.groupBy(
    [
      ...shortages(cluster.publisherCapacity, needs.publisher),
      ...shortages(cluster.subscriberCapacity, needs.subscriber),
    ].filter(({ lack }) => lack > 0),
    ({ parameter }) => parameter,
  );
  const syncRule = cluster.inRecovery ? undefined : parseSyncNames(cluster.synchronousStandbyNames);
  return [
    ...when(cluster.inRecovery, `The ${side} is a standby. Specify the primary.`),
    ...when(cluster.walLevel !== "logical", `The ${side} needs wal_level = logical.`),
    ...when(
      cluster.synchronousStandbyNames.includes("*"),
      `On the ${side}, synchronous_standby_names contains *, so commits could wait for the subscriber instead of a standby. List the standbys by name.`,
    ),
    ...when(
      typeof syncRule === "object" && cluster.synchronousStandbys < syncRule.count,
      `On the ${side}, commits would wait for a synchronous standby that is not connected. Start it, or change synchronous_standby_names.`,
    ),
    ...[...lacks].map(
      ([parameter, found]) =>
        `Increase ${parameter} on the ${side} by at least ${Math.max(...found.map(({ lack }) => lack))}.`,
    ),
  ];
}

function databaseProblems(pair: DatabasePair, cluster: ClusterFacts, major: number): string[] {
  const { source, target, populated } = pair;
  const unavailable = source.extensions.filter(
    (name) => !cluster.availableExtensions.includes(name),
  );
  return [
    ...when(
      source.hasLargeObjects,
      "large objects are not replicated. Convert them to bytea, or use --exclude-database.",
    ),
    ...source.otherSubscriptions.map(
      (name) => `subscription "${name}" would keep writing to the source. Disable it.`,
    ),
    ...when(
      target?.subscription === "disabled",
      "subscription pgpool_move is disabled on the target. Complete the interrupted switch, or enable it.",
    ),
    ...when(
      target !== undefined &&
        target.subscription !== "none" &&
        target.subscribedOid !== source.publicationOid,
      'publication pgpool_move was dropped or replaced, so the target may lack changes. Run "pgpool move finish", and start again with an empty target.',
    ),
    ...unavailable.map((name) => `extension "${name}" is not available on the target. Install it.`),
    ...tablesToMove(source).flatMap((table) => aboutTable(table, tableProblem(table, major))),
    ...populated.map(
      (name) => `table ${name} has rows on the target that were not replicated. Truncate it there.`,
    ),
    ...(target === undefined || needsSchema(target) ? [] : schemaProblems(source, target, major)),
  ];
}

const aboutTable = ({ name }: TableFacts, problem: string | undefined, where = "") =>
  problem === undefined ? [] : [`table ${name}${where} ${problem}`];

/** Why the table cannot be replicated, or would reject UPDATE and DELETE once it is published. */
export function tableProblem(table: TableFacts, major: number): string | undefined {
  const { identity, key } = table;
  const fix = "Add a primary key, or set REPLICA IDENTITY to FULL or to a unique index.";
  if (table.isUnlogged) return "is unlogged, so it is not replicated. Run ALTER TABLE SET LOGGED.";
  if (table.replicaTrigger !== undefined)
    return `has trigger "${table.replicaTrigger}", which would fire again on the subscriber. Enable it without ALWAYS or REPLICA.`;
  if (identity === "nothing") return "has REPLICA IDENTITY NOTHING. Set it to DEFAULT or FULL.";
  if (key === "usable" && table.hasGeneratedKey)
    return "has a generated column in its replica identity. Use a unique index without one.";
  if (identity === "full") {
    if (table.hasGeneratedColumn && major >= GENERATED_IDENTITY_MAJOR)
      return `has REPLICA IDENTITY FULL and a generated column, which PostgreSQL ${major} rejects. Use a primary key or a unique index.`;
    return table.lacksEquality
      ? "has REPLICA IDENTITY FULL and a column type without an equality operator, such as json. Add a primary key."
      : undefined;
  }
  if (key === "usable") return undefined;
  if (identity === "index")
    return `has a replica identity index that was dropped or is invalid. ${fix}`;
  return key === "deferrable"
    ? "has a deferrable primary key, which cannot be its replica identity. Set REPLICA IDENTITY to FULL or to a unique index."
    : `has no replica identity. ${fix}`;
}

function schemaProblems(source: DatabaseFacts, target: DatabaseFacts, major: number): string[] {
  const copies = byName(target);
  const objects = new Set([...target.objects, ...(target.unshared ?? [])]);
  const missing = `does not exist on the target. Create it there, ${AFTER_BYPASS}.`;
  return [
    ...tablesToMove(source).flatMap((table) => {
      const copy = copies.get(table.name);
      if (copy === undefined) return aboutTable(table, missing);
      const differences = structureDifferences(table, copy);
      if (differences.length > 0)
        return aboutTable(
          table,
          `differs in ${differences.join(", ")}. Alter it on the target, ${AFTER_BYPASS}.`,
        );
      const problem = tableProblem(copy, major);
      return problem === tableProblem(table, major)
        ? []
        : aboutTable(copy, problem, " on the target");
    }),
    ...source.objects.filter((name) => !objects.has(name)).map((name) => `${name} ${missing}`),
  ];
}

function structureDifferences(table: TableFacts, copy: TableFacts): string[] {
  const partsOf = ({ columns, parents }: TableFacts) =>
    new Map([
      ...Object.entries(columns).map(([name, type]) => [`column "${name}"`, type] as const),
      ["parent table", parents],
    ]);
  const [from, to] = [partsOf(table), partsOf(copy)];
  return [...new Set([...from.keys(), ...to.keys()])]
    .filter((part) => from.get(part) !== to.get(part))
    .map(
      (part) => `${part} (source: ${from.get(part) || "none"}; target: ${to.get(part) || "none"})`,
    );
}

function replicationProblems({ source, target }: DatabasePair): readonly string[] {
  if (target === undefined || target.subscription === "none")
    return [`it is not replicated. ${RUN_COPY}`];
  return [
    ...when(!target.isFenced, `the target accepts writes. ${RUN_COPY}`),
    ...unreplicatedTables(source, target).map(
      ({ name }) => `table ${name} is not replicated. ${RUN_COPY}`,
    ),
    ...target.tables
      .filter(({ subscription }) => subscription === "copying")
      .map(({ name }) => `table ${name} is still being copied. ${RUN_COPY}`),
  ];
}
