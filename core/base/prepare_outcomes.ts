/** Whether `auto_prepare` lets a call reuse a plan, or why not, as statement statistics show it. */

/** Reasons that hold for every execution of a statement. */
const statementReasons = {
  unsupported: "It is not one plain SELECT, INSERT, UPDATE or DELETE on a table.",
  too_long: "Its text or its values are too long.",
  relative_time:
    "It has a literal such as 'now', 'today' or a time of day, which PostgreSQL evaluates at parse time.",
  constant_folding:
    "A parameter decides whether an expression that can fail, such as a cast, is evaluated.",
  audited:
    "pgaudit may log it, or log_statement would log it without its literals, or its check would put values into the log.",
  user_function:
    "It calls a function other than the common built-in ones, or its plan could embed the result of one.",
  user_type:
    "It has an enum label or an object name as a constant, omits a column of a domain, or its table has a composite column.",
  literal_required: "A parameter could change the meaning of one of its literals.",
  search_path: "A new table in an earlier schema of search_path could hide one of its tables.",
  inexact_index:
    "It could use an index of an extension's access method, such as hnsw, so its rows may depend on its plan.",
  plan_not_bounded: "Its generic plan could be much slower than a custom plan for some values.",
  slower: "It ran much slower prepared than unprepared.",
  check_failed: "The server did not prepare or explain it without an error or a notice.",
} as const;

export const prepareOutcomes = {
  prepared: "It runs as a shared prepared statement.",
  prepared_by_client: "The client executes it as its own named statement.",
  ...statementReasons,
  not_repeated: "It has not repeated often enough, or its plan is being checked or timed.",
  session_state:
    "Its transaction may have changed temporary objects, the schema, or a setting that affects the meaning of SQL.",
  pipelined: "It arrived together with other messages, in parts, or with a named portal.",
  not_sent_alone: "pgpool sent it together with an internal query, or to several servers.",
  rejected:
    "It failed before it could be prepared: in an aborted transaction, or while it waited for a connection.",
  cached: "The query cache answered it. This reason does not replace another.",
  cache_full: "max_prepared_statements is reached, and the other statements are more frequent.",
  disabled: "auto_prepare is off, or the client uses session pooling.",
} as const;

export type PrepareOutcome = keyof typeof prepareOutcomes;
export type NotPreparable = keyof typeof statementReasons;
