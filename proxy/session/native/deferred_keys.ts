/**
 * Checks deferred constraints on the main node before a commit, and looks up whether the database
 * has any.
 */
import { closeAndRun } from "../../protocol/internal_messages.ts";
import { Exchange } from "./exchange.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup, Row } from "./replica_group.ts";
import type { ReplicaGroupHost, Script } from "./scripts.ts";

/** PostgreSQL does not apply statement_timeout to the checks at a commit. */
const noTimeout = closeAndRun("SET LOCAL statement_timeout = '0'");

/** A separate query, since `HAS_KEYS` would abort the transaction without the privilege. */
const CAN_READ_CONSTRAINTS =
  "SELECT pg_catalog.has_table_privilege('public', 'pg_catalog.pg_constraint', 'SELECT')";

/**
 * Whether the database has deferrable keys and no deferrable user triggers. SET CONSTRAINTS would
 * run such triggers differently from COMMIT, as it does not defer checks of their statements. The
 * OID condition allows an index scan; otherwise `enable_seqscan = off` causes seconds of JIT
 * compilation.
 */
const HAS_KEYS =
  "SELECT pg_catalog.bool_and(k.contype OPERATOR(pg_catalog.<>) 't') FROM pg_catalog.pg_constraint AS k " +
  "WHERE k.condeferrable AND k.oid OPERATOR(pg_catalog.>=) 16384::pg_catalog.oid";

const isTrue = (row: Row | undefined): boolean => row?.values?.[0] === "t";

/** Returns the error that aborted the transaction on the main node, if any. */
export function* checkDeferredKeys(
  { router }: ReplicaGroupHost,
  group: ReplicaGroup,
  main: Replica,
): Script<Uint8Array | undefined> {
  const { catalog, lookups } = router;
  let hasKeys = catalog.deferredKeys.exist;
  const setting = group.sendBefore(main, new Exchange("nothing"), noTimeout);
  const errorOf = (row: Row | undefined) => row?.error && (setting.error ?? row.error);
  if (hasKeys === undefined) {
    const { generation } = catalog.database;
    let row = yield* group.queryRow(main, CAN_READ_CONSTRAINTS);
    if (isTrue(row) && row?.error === undefined) row = yield* group.queryRow(main, HAS_KEYS);
    if (row === undefined || row.error !== undefined) return errorOf(row);
    hasKeys = isTrue(row);
    catalog.deferredKeys.record(hasKeys, generation, lookups.snapshotIsOld);
  }
  if (!hasKeys) return undefined;
  return errorOf(yield* group.queryRow(main, "SET CONSTRAINTS ALL IMMEDIATE"));
}
