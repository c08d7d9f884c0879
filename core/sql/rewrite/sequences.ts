/**
 * Synchronizes a table's sequences between servers. A failed statement consumes values only where
 * it ran, so later rows would get different values. Requires PostgreSQL 10.
 */

import { literal, quoteName } from "../syntax/quoting.ts";
import { type InsertLock, regclassOf } from "./insert_lock.ts";

type SequenceValue = {
  /** Quoted, with its schema. */
  readonly name: string;
  /** Its last value, in decimal digits. */
  readonly last: string;
};

type SequenceValues = {
  readonly values: readonly SequenceValue[];
  /** The sequences whose last value cannot be read, with the reason. */
  readonly unreadable: readonly string[];
};

/**
 * Queries all sequences of the locked tables, for `parseSequenceValues`. A user without USAGE can
 * insert into an identity column but cannot read its last value.
 */
export function sequenceValuesSql(locks: readonly InsertLock[]): string {
  const oids = `ARRAY[${locks.map(regclassOf).join(", ")}]::pg_catalog.oid[]`;
  const classOf = (name: string) => `'pg_catalog.${name}'::pg_catalog.regclass`;
  // A column default depends on its sequence, but the sequence of an identity column depends on the table.
  const used =
    "SELECT d.refobjid AS id FROM pg_catalog.pg_attrdef AS a JOIN pg_catalog.pg_depend AS d " +
    `ON d.classid OPERATOR(pg_catalog.=) ${classOf("pg_attrdef")} AND d.objid OPERATOR(pg_catalog.=) a.oid ` +
    `AND d.refclassid OPERATOR(pg_catalog.=) ${classOf("pg_class")} ` +
    `WHERE a.adrelid OPERATOR(pg_catalog.=) ANY (${oids}) ` +
    "UNION SELECT d.objid FROM pg_catalog.pg_depend AS d " +
    `WHERE d.classid OPERATOR(pg_catalog.=) ${classOf("pg_class")} ` +
    `AND d.refclassid OPERATOR(pg_catalog.=) ${classOf("pg_class")} AND d.deptype OPERATOR(pg_catalog.=) 'i' ` +
    `AND d.refobjid OPERATOR(pg_catalog.=) ANY (${oids})`;
  return (
    "SELECT pg_catalog.json_agg(pg_catalog.json_build_array(n.nspname, c.relname, s.seqcache, p.may, " +
    "CASE WHEN p.may THEN pg_catalog.pg_sequence_last_value(c.oid::pg_catalog.regclass)::pg_catalog.text END) " +
    `ORDER BY c.oid) FROM (${used}) AS u ` +
    "JOIN pg_catalog.pg_sequence AS s ON s.seqrelid OPERATOR(pg_catalog.=) u.id " +
    "JOIN pg_catalog.pg_class AS c ON c.oid OPERATOR(pg_catalog.=) u.id " +
    "JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) c.relnamespace " +
    "CROSS JOIN LATERAL (SELECT pg_catalog.has_sequence_privilege(c.oid, 'USAGE')) AS p (may)"
  );
}

/** Reads the value of `sequenceValuesSql`. */
export function parseSequenceValues(value: string | null | undefined): SequenceValues {
  const found: unknown = JSON.parse(value ?? "null");
  const values: SequenceValue[] = [];
  const unreadable: string[] = [];
  for (const row of Array.isArray(found) ? found : []) {
    const [schema, sequence, cached, hasUsage, last] = row as readonly unknown[];
    const name = `${quoteName(String(schema))}.${quoteName(String(sequence))}`;
    if (hasUsage !== true) unreadable.push(`permission denied for sequence ${name}`);
    else if (Number(cached) > 1)
      unreadable.push(`sequence ${name} caches ${cached} values per session`);
    else if (typeof last === "string") values.push({ name, last });
  }
  return { values, unreadable };
}

/**
 * Calls nextval() until the sequences have these values, which needs only USAGE. No other session may use
 * them meanwhile.
 */
export function catchUpSql(values: readonly SequenceValue[]): string {
  const rows = values.map(
    ({ name, last }) => `(pg_catalog.to_regclass(${literal(name)}), '${last}'::pg_catalog.int8)`,
  );
  // An unused sequence may begin with any number, so its first value is needed.
  const localValue =
    "(SELECT COALESCE(pg_catalog.pg_sequence_last_value(v.id), pg_catalog.nextval(v.id)) OFFSET 0)";
  const lag = "(v.last OPERATOR(pg_catalog.-) o.last) OPERATOR(pg_catalog./) s.seqincrement";
  return (
    `SELECT pg_catalog.count(pg_catalog.nextval(v.id)) FROM (VALUES ${rows.join(", ")}) AS v (id, last) ` +
    "JOIN pg_catalog.pg_sequence AS s ON s.seqrelid OPERATOR(pg_catalog.=) v.id::pg_catalog.oid " +
    `CROSS JOIN LATERAL ${localValue} AS o (last) ` +
    `CROSS JOIN LATERAL pg_catalog.generate_series('1'::pg_catalog.int8, ${lag})`
  );
}
