/**
 * Finds what a client has left in the session of a shared server connection. The statements show whether
 * there may be anything, and then the server is asked: for settings, which follow the client to its next
 * connection, and for objects of this server process, which cannot be moved.
 */
import type { NodeId } from "../../core/cluster/state.ts";
import { PgpoolError } from "../../core/errors.ts";
import type { StatementFacts } from "../../core/sql/facts.ts";
import { hiddenCodeSql } from "./hidden_code.ts";
import {
  AUTHORIZATION,
  literal,
  PLAINLY,
  ROLE,
  type SessionSettings,
  settingsOf,
} from "./session_settings.ts";

/** The answer of the server. */
export type Remains = {
  readonly settings: SessionSettings;
  /** Why the client must keep this connection, in a word; undefined when it need not. */
  readonly bond: string | undefined;
  /** How many prepared statements it has. */
  readonly statements: number;
  /** Whether writes may have hidden effects; undefined when this was not in the query. */
  readonly hidden: boolean | undefined;
};

/** The client cannot go on, as no connection has what it may have left on this node. */
export class SessionStateLost extends PgpoolError {
  override readonly sqlstate = "57P01";
  override readonly severity = "FATAL";

  constructor(node: NodeId) {
    super(`unable to restore the state of the session from DB node ${node}`, {
      detail: "Its last transaction may have changed settings or made temporary objects there.",
      hint: "Connect again.",
    });
  }
}

/**
 * Whether a statement may change the server's session: it changes a setting, creates a temporary object,
 * takes a lock, or runs a user's code.
 */
export function mayLeave(facts: StatementFacts, sql: string): boolean {
  const { statement, leaves, setsHere, runs, redefines } = facts;
  if (statement.kind === "unparsable" || runs.length > 0 || redefines !== "nothing") return true;
  if (leaves === "nothing") return false;
  return setsHere !== "transaction" || lastingCall.test(sql);
}

const lastingCall = /advisory_lock|setseed/i;

/** Whether the reason for keeping a connection may have ended after this statement. */
export function mayLoosen({ statement }: StatementFacts, sql: string): boolean {
  switch (statement.kind) {
    case "write":
    case "transaction":
    case "show":
    case "copy":
    case "empty":
      return false;
    case "select":
      return /advisory_unlock/i.test(sql);
    default:
      return true;
  }
}

/** Whether a statement may deallocate all prepared statements. */
export const mayForgetAll = ({ statement, deallocates }: StatementFacts): boolean =>
  statement.kind === "discard" ||
  (statement.kind === "deallocate" && statement.name === undefined) ||
  deallocates.includes("");

/**
 * The reason why a client must keep its connection until it disconnects, such as a loaded library. No query
 * would show it.
 */
export function lastingBond({ statement }: StatementFacts, sql: string): string | undefined {
  if (statement.kind === "other" && statement.tag === "LoadStmt") return "loaded library";
  if (/\bsetseed\s*\(/i.test(sql)) return "setseed()";
  if (/\bset_config\s*\(\s*(?!E?')/i.test(sql) && !/\btrue\s*\)/i.test(sql)) {
    return "set_config() of a computed name";
  }
  return undefined;
}

/**
 * The names of the application's own settings, such as `app.user`, in a text. A server does not list these.
 */
export function ownSettingsIn(sql: string): readonly string[] {
  const names: string[] = [];
  for (const [, plain, quoted] of sql.matchAll(ownSetting)) {
    names.push((plain ?? quoted ?? "").replaceAll('"', "").toLowerCase());
  }
  return names;
}

const part = '(?:"[^"]+"|[\\w$\\x80-\\uffff]+)';
const ownSetting = new RegExp(
  `\\bset\\s+(?:session\\s+)?(${part}(?:\\.${part})+)|\\bset_config\\s*\\(\\s*E?'([^'.]+\\.[^']+)'`,
  "gi",
);

/**
 * A query that returns one row with one column. `own` are settings to read by name, `hidden` whether to
 * check triggers too.
 */
export function remainsSql(own: Iterable<string>, hidden: boolean): string {
  const named = [...own].flatMap((name) => [
    literal(name),
    `pg_catalog.current_setting(${literal(name)}, true)`,
  ]);
  const columns = [
    `'set', (SELECT pg_catalog.json_object_agg(name, setting) FROM pg_catalog.pg_settings
              WHERE source = 'session')`,
    "'role', pg_catalog.current_setting('role')",
    "'user', session_user",
    `'own', pg_catalog.json_build_object(${named.join(", ")})`,
    `'temporary', pg_catalog.pg_my_temp_schema() <> 0 AND EXISTS (SELECT FROM pg_catalog.pg_depend
       WHERE refclassid = 2615 AND refobjid = pg_catalog.pg_my_temp_schema())`,
    "'channels', EXISTS (SELECT pg_catalog.pg_listening_channels())",
    `'locks', EXISTS (SELECT FROM pg_catalog.pg_locks
       WHERE locktype = 'advisory' AND pid = pg_catalog.pg_backend_pid())`,
    "'cursors', EXISTS (SELECT FROM pg_catalog.pg_cursors WHERE is_holdable)",
    "'statements', (SELECT count(*) FROM pg_catalog.pg_prepared_statements)",
  ];
  if (hidden) columns.push(`'hidden', ${hiddenCodeSql}`);
  const answer = `pg_catalog.json_build_object(${columns.join(", ")})::pg_catalog.text`;
  return `${PLAINLY}; SELECT pg_catalog.encode(pg_catalog.convert_to(${answer}, 'UTF8'), 'hex')`;
}

type Told = {
  readonly set: { readonly [name: string]: string } | null;
  readonly role: string;
  readonly user: string;
  readonly own: { readonly [name: string]: string | null };
  readonly temporary: boolean;
  readonly channels: boolean;
  readonly locks: boolean;
  readonly cursors: boolean;
  readonly statements: number;
  readonly hidden?: boolean;
};

/**
 * Reads the column of `remainsSql`, on a connection of this user. `timeout` is the client's statement_timeout, if
 * the query ran with another one.
 */
export function remainsIn(column: string | undefined, user: string, timeout?: string): Remains {
  const told = JSON.parse(Buffer.from(column ?? "", "hex").toString()) as Told;
  const values = new Map<string, string>();
  for (const [name, value] of Object.entries(told.set ?? {})) {
    // Settings of the query's own transaction do not count.
    if (!name.startsWith("transaction_")) values.set(name.toLowerCase(), value);
  }
  for (const [name, value] of Object.entries(told.own)) {
    if (value !== null && value !== "") values.set(name, value);
  }
  if (timeout !== undefined) values.set("statement_timeout", timeout);
  if (told.user !== user) values.set(AUTHORIZATION, told.user);
  if (told.role !== "none") values.set(ROLE, told.role);
  const { statements, hidden } = told;
  return { settings: settingsOf(values), bond: bondOf(told), statements, hidden };
}

function bondOf({ temporary, channels, locks, cursors }: Told): string | undefined {
  if (temporary) return "temporary table";
  if (channels) return "LISTEN";
  if (locks) return "advisory lock";
  return cursors ? "cursor WITH HOLD" : undefined;
}
