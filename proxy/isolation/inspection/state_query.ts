/** Reads a connection's session state with the cheapest queries that suffice. */
import type { IsolationCause } from "../../../core/reports/isolation/isolation.ts";
import type { UnreadableCode } from "../../catalog/unreadable_code.ts";
import { customNamesOf } from "../../server/session_settings.ts";
import type { ConnectionState } from "../connection_state.ts";
import type { PinReason } from "../pin_reason.ts";
import type { PoolContext } from "../pool_context.ts";
import type { NamedChanges } from "../settings/named_changes.ts";
import { type InspectedClient, inspectClient } from "./full_inspection.ts";
import type { LockCount } from "./lock_count.ts";
import type { ProbeResult } from "./probe.ts";
import { pinReasonOf } from "./session_objects.ts";
import { listedSettings, type SessionState } from "./session_state.ts";

/** What the client's statements may have changed since the last query. */
export type StateQuery = InspectedClient & {
  readonly pool: PoolContext;
  readonly connection: ConnectionState;
  readonly hasUnnamed: boolean;
  readonly needsProbe: boolean;
  readonly needsFullProbe: boolean;
  readonly usesLocks: boolean;
  readonly locks: LockCount;
  readonly pinReason: PinReason | undefined;
  readonly cause: IsolationCause | undefined;
};

export type FoundState = Pick<SessionState, "settings" | "pinReason"> & {
  /** Whether a full inspection found it. */
  readonly isComplete?: true;
  /** The code whose custom settings the query could not name. */
  readonly unreadable?: UnreadableCode | undefined;
};

export async function queryState(query: StateQuery): Promise<FoundState> {
  const { connection, hasUnnamed, needsProbe } = query;
  const { changes } = connection;
  connection.changes = undefined;
  if (hasUnnamed) return await inspectFully(query);
  if (changes !== undefined) {
    const found = await queryNamed(query, changes);
    if (found === undefined) return await inspectFully(query);
    if (!needsProbe) return found;
  } else if (!needsProbe || connection.hasParameterDrift) return await inspectFully(query);
  return await probe(query);
}

async function queryNamed(
  query: StateQuery,
  changes: NamedChanges,
): Promise<FoundState | undefined> {
  const { pool, connection, usesLocks, needsProbe, locks, cause } = query;
  if (!needsProbe) pool.isolation.record("probe", cause);
  const after = await connection.inspectNamed(changes, usesLocks);
  if (after === undefined) return undefined;
  const { settings, hasLocks } = after;
  let { pinReason } = query;
  if (usesLocks) locks.onInspected(hasLocks);
  if (usesLocks && pinReason === "only_locks") pinReason = undefined;
  if (hasLocks && pinReason === "only_channels") pinReason = "channels_and_locks";
  return { settings, pinReason: pinReason ?? (hasLocks ? "only_locks" : undefined) };
}

async function probe(query: StateQuery): Promise<FoundState> {
  const { pool, connection, own, locks, cause, needsFullProbe, usesLocks, pinReason } = query;
  const { settings } = connection;
  pool.isolation.record("probe", cause);
  connection.suspectUnlisted();
  const { implicitCode } = pool;
  const custom = new Set([
    ...own,
    ...customNamesOf(settings.values),
    ...implicitCode.catalog.settings,
    ...(needsFullProbe ? implicitCode.readSettingsOn(connection.backend.node) : []),
    ...listedSettings(pool.engine.config),
  ]);
  const { unreadable } = implicitCode.catalog.sourceOn(connection.backend.node);
  const allBuiltin = needsFullProbe && implicitCode.mayChangeBuiltin(connection.backend.node);
  const readsLocks = needsFullProbe || usesLocks || pinReason !== undefined;
  const result = await connection.probe.run(connection, { custom, allBuiltin, readsLocks });
  if (result === undefined || !connection.probe.confirms(result, settings))
    return await inspectFully(query, result);
  connection.onProbed(result);
  locks.onInspected(result.locks);
  return { settings, pinReason: pinReasonOf(result), unreadable };
}

async function inspectFully(query: StateQuery, probed?: ProbeResult): Promise<FoundState> {
  const { pool, connection, locks, cause } = query;
  pool.isolation.record("inspection", cause);
  connection.suspectUnlisted();
  locks.invalidate();
  const { settings, pinReason, nonTransferable, unreadable } = await inspectClient(
    connection,
    pool,
    query,
  );
  if (pinReason === undefined) locks.onInspected(false);
  if (probed !== undefined && nonTransferable.size === 0) connection.probe.learn(probed, settings);
  return { settings, pinReason, isComplete: true, unreadable };
}
