/** Compares the roles and objects of two clusters, since DDL, GRANT and ALTER ROLE are not replicated. */

import type { DatabaseFacts, DatabasePair, MoveFacts, Property } from "./facts.ts";

const TYPE_NAME = String.raw`(?:"[^"]*"|\w+)(?:\.(?:"[^"]*"|\w+))?(?: varying| precision)?(?:\([-\d,]+\))?(?: with(?:out)? time zone)?(?:\[\])*`;
const NOISE = new RegExp(
  String.raw`('[^']*')|::${TYPE_NAME}| AS (?:"[^"]*"|\w+)| NO INDENT\b|"([^"]*)"|[\s()]`,
  "g",
);

/** A restore moves casts and parentheses, and aliases, quoting and the default NO INDENT vary by version. */
export const normalizeExpression = (text: string): string => text.replace(NOISE, "$1$2");

const ONLY_ON_TARGET = "exists only on the target. Drop it there, or create it on the source.";

const roleObject = (role: string) => `role ${role}`;

const objectsOf = ({ objects, properties }: DatabaseFacts) =>
  new Set([...objects, ...properties.map(({ object }) => object)]);

/** Each cluster keeps its own administrators. */
export const administrators = ({ source, target }: MoveFacts) =>
  new Set([source, target].flatMap((cluster) => [cluster.operator, cluster.bootstrapSuperuser]));

const sharedRoles = ({ source, target }: MoveFacts) =>
  new Set(source.roles).intersection(new Set(target.roles));

const rolesOnlyOnTarget = ({ source, target }: MoveFacts) => [
  ...new Set(target.roles).difference(new Set(source.roles)),
];

/** An additional index affects no result unless it is unique, and only then has properties. */
const objectsOnlyOnTarget = ({ source, target }: DatabasePair) => [
  ...new Set(target?.properties.map(({ object }) => object)).difference(objectsOf(source)),
];

/** Whether the role already existed on only one cluster when the replication started. */
export function isUnsharedRole({ databases }: MoveFacts, role: string): boolean {
  const records = databases.flatMap(({ target }) => (target?.unshared ? [target.unshared] : []));
  return records.length > 0 && records.every((names) => names.includes(roleObject(role)));
}

/** What a new subscription records, so that the target's own objects can be told from dropped ones. */
export function unsharedObjects(facts: MoveFacts, pair: DatabasePair): string[] {
  const isFirst = facts.databases.every(({ target }) => target?.unshared === undefined);
  const roles = rolesOnlyOnTarget(facts).filter((role) => isFirst || isUnsharedRole(facts, role));
  return [...roles.map(roleObject), ...objectsOnlyOnTarget(pair)];
}

/** The same for the reverse subscription. The checks have passed, so every difference is accepted. */
export function unsharedObjectsAtSwitch(facts: MoveFacts, pair: DatabasePair): string[] {
  const roles = new Set(facts.source.roles).symmetricDifference(new Set(facts.target.roles));
  const objects = objectsOf(pair.source).symmetricDifference(objectsOf(pair.target ?? pair.source));
  return [...[...roles].map(roleObject), ...objects];
}

/** `copy` adds memberships and settings to an existing role, but keeps its attributes and password. */
export function roleDifferences(facts: MoveFacts, part: "copied" | "kept"): string[] {
  const roles = new Set([...sharedRoles(facts).difference(administrators(facts))].map(roleObject));
  const isCompared = ({ object, name }: Property) =>
    roles.has(object) && (part === "copied") === /^(membership|setting) /.test(name);
  const { source, target } = facts;
  return compare(facts, source.properties.filter(isCompared), target.properties.filter(isCompared));
}

export function droppedRoles(facts: MoveFacts): string[] {
  if (facts.databases.every(({ target }) => (target?.subscription ?? "none") === "none")) return [];
  return rolesOnlyOnTarget(facts)
    .filter((role) => !isUnsharedRole(facts, role) && !administrators(facts).has(role))
    .map((role) => `role ${role} ${ONLY_ON_TARGET}`);
}

export function objectDifferences(facts: MoveFacts, pair: DatabasePair): string[] {
  const { source, target } = pair;
  if (target === undefined || target.subscription === "none") return [];
  const shared = objectsOf(source).intersection(objectsOf(target));
  const isCompared = ({ object }: Property) => shared.has(object);
  const dropped = new Set(objectsOnlyOnTarget(pair)).difference(new Set(target.unshared));
  return [
    ...[...dropped].map((object) => `${object} ${ONLY_ON_TARGET}`),
    ...compare(facts, source.properties.filter(isCompared), target.properties.filter(isCompared)),
  ];
}

function compare(
  facts: MoveFacts,
  source: readonly Property[],
  target: readonly Property[],
): string[] {
  const [roles, admins] = [sharedRoles(facts), administrators(facts)];
  // A role that one cluster lacks is reported once, not for each of its privileges.
  const isShared = (role: string) => roles.has(role) || role.startsWith("pg_");
  const index = (properties: readonly Property[]) =>
    new Map(
      properties
        .filter((property) => property.roles.every(isShared))
        .map((property) => [`${property.object}\0${property.name}`, property]),
    );
  const [from, to] = [index(source), index(target)];
  return [...new Map([...to, ...from])]
    .flatMap(([key, property]) => {
      const [wanted, found] = [from.get(key)?.value, to.get(key)?.value];
      const isIgnored =
        hasTwoDefinitions(property, wanted, found) &&
        facts.ignoredDefinitions.includes(property.object);
      return isIgnored || isEqual(property, wanted, found, admins)
        ? []
        : [describe(property, wanted, found)];
    })
    .toSorted();
}

/** Two versions may deparse the same definition differently. */
const hasTwoDefinitions = ({ kind }: Property, ...values: (string | undefined)[]) =>
  kind === "expression" && !values.includes(undefined);

function isEqual(
  { kind }: Property,
  wanted: string | undefined,
  found: string | undefined,
  admins: ReadonlySet<string>,
): boolean {
  if (wanted === found) return true;
  if (wanted === undefined || found === undefined) return false;
  if (kind === "role") return admins.has(wanted) && admins.has(found);
  return kind === "expression" && normalizeExpression(wanted) === normalizeExpression(found);
}

function describe(
  property: Property,
  wanted: string | undefined,
  found: string | undefined,
): string {
  const { object, name, kind } = property;
  const [from, to] = [wanted, found].map((value) =>
    value === undefined ? "none" : kind === "digest" ? "set" : value.replace(/\s*\n\s*/g, " "),
  );
  const values = from === to ? "" : ` (source: ${from}; target: ${to})`;
  // The same password gets another salt on each cluster.
  const action =
    name === "password" && wanted !== undefined
      ? "Set it on the target to the source's pg_authid.rolpassword."
      : "Change it on the target.";
  const alternative = hasTwoDefinitions(property, wanted, found)
    ? ` If both are equivalent, add --ignore-definition '${object.replaceAll("'", "'\\''")}'.`
    : "";
  return `${object} differs in ${name}${values}. ${action}${alternative}`;
}
