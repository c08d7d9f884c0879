/** Session state that pgpool can neither replay nor find with its usual queries, so that it pins the client. */

/** Kinds of state whose presence the server reports on request. */
export type StateCheck = "dblink" | "replication_origin" | "temporary_slot" | "prepared_statement";

export type UntrackedState = {
  readonly reason:
    | ("computed_setting_name" | "non_ascii_setting_name" | "too_many_settings")
    | ("loaded_library" | "memory_state" | "prepared_statement" | `${string}()`);
  /** The name of the setting, or the known prefix of a computed name. */
  readonly setting?: string;
  /** Without a check, the state is assumed to exist until disconnect. */
  readonly check?: StateCheck;
};

export const keyOfState = ({ reason, setting, check }: UntrackedState): string =>
  `${reason} ${setting} ${check}`;

export const randomSeed: UntrackedState = { reason: "setseed()" };
export const loadedLibrary: UntrackedState = { reason: "loaded_library" };
export const memoryState: UntrackedState = { reason: "memory_state" };
export const preparedStatement: UntrackedState = {
  reason: "prepared_statement",
  check: "prepared_statement",
};
export const namedDblink: UntrackedState = { reason: "dblink_connect()", check: "dblink" };
/** dblink_get_connections() omits the unnamed connection. */
export const unnamedDblink: UntrackedState = { reason: "dblink_connect()" };

export const opensDblink = (name: string): boolean =>
  name === "dblink_connect" || name === "dblink_connect_u";

/** The state that a call of this built-in function may create. */
export function stateOfCall(name: string): UntrackedState | undefined {
  if (name === "setseed" || name === "pg_backup_start" || name === "pg_start_backup")
    return { reason: `${name}()` };
  if (name === "pg_replication_origin_session_setup")
    return { reason: `${name}()`, check: "replication_origin" };
  const createsSlot = /^pg_(?:create|copy)_(?:physical|logical)_replication_slot$/.test(name);
  return createsSlot ? { reason: `${name}()`, check: "temporary_slot" } : undefined;
}

/** The state that a session-level assignment creates. `name` is undefined if it is computed. */
export function stateOfSetting(name: string | undefined, prefix = ""): UntrackedState | undefined {
  if (name === undefined) return { reason: "computed_setting_name", setting: prefix };
  if (name === "seed") return { ...randomSeed, setting: name };
  // pgpool would have to convert the name from the client's encoding.
  return /[^ -~]/.test(name) ? { reason: "non_ascii_setting_name", setting: name } : undefined;
}
