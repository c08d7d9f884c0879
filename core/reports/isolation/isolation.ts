/** The work that pgpool does on a server to isolate the clients of a shared pool, and its causes. */

export const isolationWork = [
  /** The full query for session state, which reads pg_settings. */
  "inspection",
  /** A short query for session state. */
  "probe",
  /** RESET ALL, DEALLOCATE ALL or DISCARD SEQUENCES. */
  "reset",
  /** DISCARD PLANS. */
  "plan_discard",
  /** A client's prepared statement was parsed again. */
  "reparse",
] as const;
export type IsolationWork = (typeof isolationWork)[number];

export type IsolationReason =
  /** Changes a setting beyond its transaction. */
  | "session_setting"
  /** Changes a setting locally that prepared statements retain, such as TimeZone. */
  | "parser_setting"
  /** Leaves a temporary object, advisory lock, cursor, LISTEN or SQL-level prepared statement. */
  | "session_object"
  /** Runs a dynamic query with a free fragment, such as a condition. */
  | "dynamic_fragment"
  /** Runs a statement that its source does not show. */
  | "dynamic_statement"
  /** Is written in a language that pgpool does not analyze. */
  | "opaque_code"
  /** DDL, a DO block or SQL that pgpool cannot parse. */
  | "utility_statement"
  /** The stored code has not been scanned yet, or cannot be read. */
  | "code_not_scanned"
  /** Is declared IMMUTABLE but reaches a setting. */
  | "immutable_reads_setting"
  /** Is IMMUTABLE, and the clients differ in a setting that built-in functions read. */
  | "format_setting"
  /** Has a date or time literal, whose value depends on settings. */
  | "date_literal"
  /** Has a literal such as 'now', whose value depends on the clock. */
  | "relative_time"
  /** Can be inlined, and not every role may execute it. */
  | "restricted_function"
  /** The clients differ in a session-level custom setting or role. */
  | "session_tenant"
  /** Another client follows one that may have advanced a sequence or run a function. */
  | "client_change"
  /** The connection had no copy of the statement. */
  | "statement_not_cached"
  /** The connection's copy had expired, or was parsed with other settings or columns. */
  | "statement_outdated";

export type IsolationCause = {
  readonly reason: IsolationReason;
  /** The function whose own code has this property, with its schema. */
  readonly function?: string;
  /** What runs that code implicitly, such as `trigger audit on items`. */
  readonly via?: string;
  /** The client's SQL, if no stored code is the cause. May contain constants. */
  readonly sql?: string;
};
