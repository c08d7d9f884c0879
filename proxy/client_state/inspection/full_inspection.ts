/** Queries all session state of a connection, which takes milliseconds. */
import { CatalogReader } from "../code/catalog_reader.ts";
import type { ConnectionState } from "../connection_state.ts";
import { internalQuery, isPermissionDenied } from "../internal_query.ts";
import type { PoolContext } from "../pool_context.ts";
import type { Assignments } from "../settings/assignments.ts";
import { customNamesOf } from "../settings/session_settings.ts";
import {
  type InspectOptions,
  parseSessionState,
  type SessionState,
  sessionStateSql,
} from "./session_state.ts";

export type InspectedClient = {
  /** Custom settings that the client's startup packet or SQL names. */
  readonly own: ReadonlySet<string>;
  readonly assignments: Assignments | undefined;
  readonly isPrimary: boolean;
};

/** Also refreshes the function cache. Only the primary is sure to have the latest views. */
export async function inspectClient(
  connection: ConnectionState,
  { implicitCode, user }: PoolContext,
  { own, assignments, isPrimary }: InspectedClient,
): Promise<SessionState> {
  const cache = implicitCode.functionsOn(connection.backend.node);
  const reader = new CatalogReader(connection.backend);
  const initial = customNamesOf(connection.settings.values);
  const query = (hidden: boolean, functions: boolean) => {
    const suspected = [...new Set([...initial, ...cache.settings])].filter(
      (name) => !own.has(name),
    );
    return inspect(connection, { own: [...own], suspected, hidden, functions }, user, assignments);
  };
  const { generation } = implicitCode;
  const { settings, needsVersion, generation: ofFunctions } = cache;
  const checksViews = isPrimary && !implicitCode.isKnown;
  const sessionState = await query(checksViews, needsVersion);
  if (checksViews) implicitCode.markChecked(generation);
  implicitCode.isInReads = sessionState.hiddenInReads ?? implicitCode.isInReads;
  if (needsVersion) {
    if (isPrimary && cache.isExternalChange(sessionState.functionsVersion))
      implicitCode.onExternalDdl?.();
    await cache.updateVersion(sessionState.functionsVersion, ofFunctions, reader);
    implicitCode.summaries.update(cache, isPrimary);
  }
  await cache.loadEffects(reader);
  return cache.settings.every((name) => settings.includes(name))
    ? sessionState
    : query(false, false);
}

export async function inspect(
  connection: ConnectionState,
  query: InspectOptions,
  user: string,
  assignments?: Assignments,
): Promise<SessionState> {
  const { hidden, functions, suspected } = query;
  const result = await internalQuery(connection.backend, sessionStateSql(query)).catch(
    (error: unknown) => {
      if (!isPermissionDenied(error) || !(hidden || functions || suspected.length > 0)) throw error;
      return undefined;
    },
  );
  if (result === undefined) {
    // The user cannot read function source, or an extension hides a setting.
    const less = hidden || functions ? { hidden: false, functions: false } : { suspected: [] };
    return inspect(connection, { ...query, ...less }, user, assignments);
  }
  const { row, timeout } = result;
  const { values } = connection.settings;
  const isChosen = (name: string, value: string) =>
    assignments?.hasChosen(name, value) === true || values.get(name) === value;
  const isAssigned = (name: string) => assignments?.has(name) === true || values.has(name);
  const sessionState = parseSessionState(row?.[0], { user, isChosen, isAssigned, timeout });
  connection.onInspected(sessionState);
  return sessionState;
}
