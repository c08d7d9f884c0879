/**
 * The statement that precedes currval() or lastval() on a connection with other clients' values.
 * nextval() locks its sequence until the transaction ends, which shows that a value is the caller's own.
 */
import { EQUALS } from "../../catalog/lookups/catalog_sql.ts";

export const DISCARD_SEQUENCES = "DISCARD SEQUENCES";

const mention = /\b(?:currval|lastval)\b/gi;
/** Excludes a column alias. */
const anyCall = /\b(?:currval|lastval)"?\s*[(/-]/gi;
/** The same in any encoding and inside dollar quotes. */
const string = String.raw`'[ -#%&(-\[\]-~]*'`;
const serialSequence = String.raw`(?:pg_catalog\.)?pg_get_serial_sequence\s*\(\s*${string}\s*,\s*${string}\s*\)`;
const call = new RegExp(
  String.raw`\blastval\s*\(\s*\)|\bcurrval\s*\(\s*(${string}|${serialSequence}|\$1)(?:::(?:regclass|text|varchar))*\s*\)`,
  "gi",
);

const wholeString = new RegExp(`^${string}$`);

export const mentionsCurrval = (sql: string): boolean => sql.search(mention) >= 0;

/**
 * Discards the values unless the transaction has advanced each sequence that `sql` asks for.
 * Undefined if neither the SQL nor `boundName`, the value of $1, names those sequences.
 */
export function conditionalDiscardSql(sql: string, boundName?: string): string | undefined {
  const names = [...sql.matchAll(call)].map(([, name]) => name);
  if (names.length === 0 || names.length !== sql.match(anyCall)?.length) return undefined;
  const bound = `'${boundName}'`;
  if (names.includes("$1") && (boundName === undefined || !wholeString.test(bound)))
    return undefined;
  const conditions = new Set(names.map((name) => isLockedSql(name === "$1" ? bound : name)));
  return `DO $$BEGIN IF NOT (${[...conditions].join(" AND ")}) THEN ${DISCARD_SEQUENCES}; END IF; END$$`;
}

/** Without a name, any sequence will do. */
function isLockedSql(sequence: string | undefined): string {
  const matches =
    sequence === undefined
      ? `relkind ${EQUALS} 'S'`
      : `oid ${EQUALS} pg_catalog.to_regclass(${sequence})::pg_catalog.oid`;
  return `EXISTS (SELECT FROM pg_catalog.pg_locks, pg_catalog.pg_class WHERE oid ${EQUALS} relation
    AND pid ${EQUALS} pg_catalog.pg_backend_pid() AND mode ${EQUALS} 'RowExclusiveLock' AND ${matches})`;
}
