/** What each reason for isolation work means, and how to avoid it. */
import type { IsolationCount } from "./counts.ts";

type ReasonText = {
  /** The subject is the function or statement. */
  readonly description: string;
  readonly fix: string;
  /** Also occurs in bursts, during a migration or warm-up. */
  readonly isBursty?: true;
};

export const isolationReasons: Readonly<Record<IsolationCount["reason"], ReasonText>> = {
  session_setting: {
    description: "changes a setting beyond its transaction",
    fix: "Use SET LOCAL or set_config(..., true) in a transaction, or a SET clause on the function.",
  },
  parser_setting: {
    description: "locally changes a setting that prepared statements retain, such as TimeZone",
    fix: "Set it once, at login or with ALTER ROLE ... SET.",
  },
  session_object: {
    description: "may leave a temporary object, advisory lock, cursor, LISTEN or PREPARE",
    fix: "Use pg_advisory_xact_lock(), a CTE instead of a temporary table, and cursors without HOLD.",
  },
  dynamic_fragment: {
    description: "builds a query from a free fragment, such as a condition",
    fix: "Use format() with %I for names, and pass values with USING or %L.",
  },
  dynamic_statement: {
    description: "executes a statement that its source does not show",
    fix: "Write the statement in the function: use format() with %I for names, and USING for values.",
  },
  opaque_code: {
    description: "is written in a language that pgpool does not analyze",
    fix: "Rewrite it in SQL or PL/pgSQL. A C function without side effects can be declared STABLE instead.",
  },
  utility_statement: {
    description: "is DDL, a DO block or SQL that pgpool cannot parse",
    fix: "Replace a DO block with a function, and run frequent DDL in a pool with pool_mode = session.",
    isBursty: true,
  },
  code_not_scanned: {
    description: "may run stored code that pgpool has not scanned yet, or cannot read",
    fix: "Avoid frequent DDL, and grant any privileges that the log reports as missing.",
    isBursty: true,
  },
  immutable_reads_setting: {
    description: "is declared IMMUTABLE but depends on a setting",
    fix: "Declare it STABLE with ALTER FUNCTION.",
  },
  format_setting: {
    description: "is IMMUTABLE, and its result may depend on TimeZone or another format setting",
    fix: "Give all clients of a pool the same TimeZone, DateStyle and extra_float_digits.",
  },
  date_literal: {
    description: "has a date or time literal, whose value depends on settings",
    fix: "Pass the value as a parameter, or give all clients the same TimeZone and DateStyle.",
  },
  relative_time: {
    description: "has a literal such as 'now' or 'today', whose value its cached plans keep",
    fix: "Write now() or current_date without quotes. If the literal is a string, cast it to text.",
  },
  restricted_function: {
    description: "can be inlined into plans, but not every role may execute it",
    fix: "Grant EXECUTE to PUBLIC, or write it in PL/pgSQL and declare it STABLE or VOLATILE.",
  },
  session_tenant: {
    description: "runs with another session-level custom setting or role than other clients",
    fix: "Set the tenant in each transaction, with SET LOCAL or set_config(..., true).",
  },
  client_change: {
    description:
      "may have advanced a sequence or run a function before the connection changed clients",
    fix: "None is needed: this reset is cheap.",
  },
  statement_not_cached: {
    description: "was not prepared on the server connection",
    fix: "Raise max_prepared_statements above the number of statements that the application reuses.",
    isBursty: true,
  },
  statement_outdated: {
    description: "had expired, or was prepared with other settings or columns",
    fix: "Give the clients of a pool the same search_path, TimeZone and DateStyle, and avoid frequent DDL.",
    isBursty: true,
  },
  unknown: {
    description: "was not identified",
    fix: "Check the most frequent statements for SET and dynamic SQL, and the clients for differing settings.",
    isBursty: true,
  },
};
