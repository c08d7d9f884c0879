/** Queries all session state of a connection, which takes milliseconds. */

import { BackendRefused } from "../../../core/auth/client.ts";
import { type CatalogQuery, inOwnTransaction } from "../../catalog/catalog_read.ts";
import type { UnreadableCode } from "../../catalog/unreadable_code.ts";
import type { Backend } from "../../server/backend.ts";
import {
  internalQuery,
  isPermissionDenied,
  QUERY_TIMEOUT_MS,
} from "../../server/internal_query.ts";
import { customNamesOf } from "../../server/session_settings.ts";
import type { ConnectionState } from "../connection_state.ts";
import type { PoolContext } from "../pool_context.ts";
import type { Assignments } from "../settings/assignments.ts";
import {
  type InspectOptions,
  listedSettings,
  parseSessionState,
  type SessionState,
  sessionStateSql,
} from "./session_state.ts";

export type InspectedClient = {
  /** Custom settings that the client's startup packet or SQL names. */
  readonly own: ReadonlySet<string>;
  readonly assignments: Assignments | undefined;
};

/** The server must time out before pgpool does, or the connection is lost. */
export const catalogQueryOn =
  (backend: Backend): CatalogQuery =>
  async (sql) =>
    (await internalQuery(backend, inOwnTransaction(sql, QUERY_TIMEOUT_MS / 2))).row?.[0] ?? "";

/** Also reads the custom settings that stored code may have set, except the `unreadable` code. */
export async function inspectClient(
  connection: ConnectionState,
  { implicitCode, user, engine }: Pick<PoolContext, "implicitCode" | "user" | "engine">,
  { own, assignments }: InspectedClient,
): Promise<SessionState & { readonly unreadable: UnreadableCode | undefined }> {
  const { backend, settings } = connection;
  const source = implicitCode.catalog.sourceOn(backend.node);
  await source.checkChanges(catalogQueryOn(backend));
  const { unreadable } = source;
  const suspected = [
    ...new Set([
      ...customNamesOf(settings.values).filter((name) => !own.has(name)),
      ...implicitCode.catalog.settings,
      ...listedSettings(engine.config),
    ]),
  ];
  const known = new Set([...own, ...suspected]);
  const read = new Set(implicitCode.readSettingsOn(backend.node)).difference(known);
  const query = { own: [...own], suspected, read: [...read] };
  const state = await inspect(connection, query, user, assignments, (error) =>
    implicitCode.onSettingRefused(error),
  );
  return { ...state, unreadable };
}

export async function inspect(
  connection: ConnectionState,
  query: InspectOptions,
  user: string,
  assignments?: Assignments,
  onRefused?: (error: BackendRefused) => void,
): Promise<SessionState> {
  const { read = [] } = query;
  const result = await internalQuery(connection.backend, sessionStateSql(query)).catch(
    (error: unknown) => {
      if (error instanceof BackendRefused && read.length > 0) onRefused?.(error);
      else if (!isPermissionDenied(error) || query.suspected.length === 0) throw error;
      return undefined;
    },
  );
  // An extension may hide a setting from this user.
  if (result === undefined) {
    const suspected = read.length > 0 ? query.suspected : [];
    return inspect(connection, { own: query.own, suspected }, user, assignments);
  }
  const { row, timeout } = result;
  const { values } = connection.settings;
  const isChosen = (name: string, value: string) =>
    assignments?.hasChosen(name, value) === true || values.get(name) === value;
  const isAssigned = (name: string) => assignments?.has(name) === true || values.has(name);
  const sessionState = parseSessionState(row?.[0], { user, isChosen, isAssigned, timeout });
  connection.planOrigin.onSettings(sessionState.settings);
  connection.onInspected(sessionState);
  return sessionState;
}
