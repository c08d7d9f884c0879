/** Parses the PgBouncer-compatible admin console commands. */

import { PgpoolError } from "../../base/errors.ts";
import { resolvePool } from "../../config/pools/resolve.ts";
import type { Config } from "../../config/schema.ts";
import { parseDuration } from "./duration.ts";
import { type BlockCommand, parseBlockCommand } from "./statement_blocks.ts";

export const consoleShows = [
  ...["clients", "servers", "pools", "stats", "stats_totals", "stats_averages", "totals"],
  ...["databases", "users", "lists", "config", "version", "state", "mem", "dns_hosts"],
  ...[
    "peers",
    "pool_statements",
    "pool_isolation",
    "pool_isolation_causes",
    "pool_holders",
    "pool_locks",
    "blocked_statements",
    "help",
  ],
] as const;
export type ConsoleShow = (typeof consoleShows)[number];

/** Actions on one database, or on all databases where that makes sense. */
export const databaseActions = [
  ...(["pause", "resume", "disable", "enable", "kill", "reconnect", "wait_close"] as const),
] as const;
/**
 * `withdraw_pause` lifts the global pause but not per-database pauses. `release_servers`
 * disconnects each client once it holds no server connection.
 */
export const internalActions = ["withdraw_pause", "release_servers"] as const;
export type DatabaseAction = (typeof databaseActions | typeof internalActions)[number];
const needsDatabase: readonly DatabaseAction[] = ["disable", "enable", "kill"];

/** A command with ON PEERS, which runs on this pgpool too. */
export type PeerCommand = {
  readonly kind: "peers";
  readonly action: "pause" | "resume" | "reload";
  readonly database: string | undefined;
  readonly durationMs: number | undefined;
};

export type ConsoleCommand =
  | PeerCommand
  | { readonly kind: "show"; readonly what: ConsoleShow }
  | {
      readonly kind: "database";
      readonly action: DatabaseAction;
      /** Undefined for all databases. */
      readonly database: string | undefined;
      /** The time from the start of a PAUSE to its deadline. */
      readonly durationMs?: number | undefined;
    }
  /** `client` is the `id` column of SHOW CLIENTS. */
  | { readonly kind: "kill_client"; readonly client: number }
  | BlockCommand
  | { readonly kind: "reload" }
  /** For `pgpool move`: a dry run of a reload. The arguments are server IDs. */
  | { readonly kind: "check_move"; readonly from: string; readonly to: string }
  /** Resets the statement statistics. */
  | { readonly kind: "reset" }
  | { readonly kind: "set"; readonly name: string; readonly value: string }
  | { readonly kind: "shutdown"; readonly waitsFor?: "clients" | "servers" };

/** The command is unknown, or lacks an argument. SQLSTATE 08P01, as in PgBouncer. */
export class ConsoleError extends PgpoolError {
  override readonly sqlstate = "08P01";
}

const COMMAND_PATTERN = /^\s*(\w+)(?:\s+("(?:[^"]|"")+"|[^\s;"]+))?\s*(?:;\s*)?$/;
const CLAUSES_PATTERN =
  /^\s*(pause|resume|reload)(?:\s+("(?:[^"]|"")+"|[^\s;"]+))??(?:\s+for\s+('[^']*'|"(?:[^"]|"")*"|[^\s;'"]+))?(\s+on\s+peers)?\s*(?:;\s*)?$/i;
const CHECK_MOVE_PATTERN = /^CHECK_MOVE (\w+) (\w+)$/;
const SET_PATTERN =
  /^\s*set\s+(\w+)(?:\s*=|\s+to\b)\s*('(?:[^']|'')*'|"(?:[^"]|"")*"|[^\s;'"]+)\s*(?:;\s*)?$/i;

const unquote = (text: string, mark: string): string =>
  text.startsWith(mark) ? text.slice(1, -1).replaceAll(mark + mark, mark) : text;

/** @throws PgpoolError */
export function parseConsoleCommand(text: string): ConsoleCommand {
  const extended = parseBlockCommand(text) ?? parseClauses(text);
  if (extended !== undefined) return extended;
  const [, from, to = ""] = CHECK_MOVE_PATTERN.exec(text) ?? [];
  if (from !== undefined) return { kind: "check_move", from, to };
  const [, key, value = ""] = SET_PATTERN.exec(text) ?? [];
  if (key !== undefined)
    return {
      kind: "set",
      name: key.toLowerCase(),
      value: unquote(value, value[0] === "'" ? "'" : '"'),
    };
  const [, verb = "", rawArgument] = COMMAND_PATTERN.exec(text) ?? [];
  const name = verb.toLowerCase();
  const argument = rawArgument && unquote(rawArgument, '"');
  const action = databaseActions.find((each) => each === name);
  if (action !== undefined) {
    if (argument === undefined && needsDatabase.includes(action)) {
      throw new ConsoleError("a database is required");
    }
    return { kind: "database", action, database: argument };
  }
  const command = parseOtherCommand(name, argument?.toLowerCase());
  if (command !== undefined) return command;
  throw new ConsoleError(`invalid command '${text}', use SHOW HELP;`);
}

/** Undefined unless the command has a valid FOR or ON PEERS clause. */
function parseClauses(text: string): ConsoleCommand | undefined {
  const [, verb = "", name, duration, onPeers] = CLAUSES_PATTERN.exec(text) ?? [];
  const action = verb.toLowerCase() as PeerCommand["action"];
  if (duration === undefined ? onPeers === undefined : action !== "pause") return undefined;
  if (action === "reload" && name !== undefined) return undefined;
  const database = name && unquote(name, '"');
  const durationMs =
    duration === undefined ? undefined : parseDuration(unquote(unquote(duration, "'"), '"'));
  return onPeers === undefined
    ? { kind: "database", action: "pause", database, durationMs }
    : { kind: "peers", action, database, durationMs };
}

export type CommandArguments = {
  readonly database?: string | undefined;
  readonly duration?: string | undefined;
  readonly peers?: boolean | undefined;
};

/** The inverse of `parseConsoleCommand`, for PCP and HTTP. */
export function commandText(verb: string, { database, duration, peers }: CommandArguments): string {
  const quote = (value: string) => `"${value.replaceAll('"', '""')}"`;
  return [
    verb,
    ...(database === undefined ? [] : [quote(database)]),
    ...(duration === undefined ? [] : ["FOR", quote(duration)]),
    ...(peers ? ["ON PEERS"] : []),
  ].join(" ");
}

export const describeDatabase = (database: string | undefined): string =>
  database === undefined ? "all databases" : `database "${database}"`;

/** @throws ConsoleError if no client can connect to a database of this name */
export function requireListed(config: Config, database: string | undefined): void {
  if (database !== undefined && !resolvePool(config, { database, user: "" }))
    throw new ConsoleError(`no such database: ${database}`);
}

function parseOtherCommand(name: string, argument: string | undefined): ConsoleCommand | undefined {
  switch (name) {
    case "show": {
      const what = consoleShows.find((each) => each === argument);
      return what && { kind: "show", what };
    }
    case "reload":
      return argument === undefined ? { kind: "reload" } : undefined;
    case "reset":
      return argument === "pool_statements" ? { kind: "reset" } : undefined;
    case "shutdown":
      if (argument === undefined) return { kind: "shutdown" };
      if (argument === "wait_for_clients") return { kind: "shutdown", waitsFor: "clients" };
      return argument === "wait_for_servers"
        ? { kind: "shutdown", waitsFor: "servers" }
        : undefined;
    case "kill_client":
      return /^\d+$/.test(argument ?? "")
        ? { kind: "kill_client", client: Number(argument) }
        : undefined;
    default:
      return undefined;
  }
}

export const CONSOLE_HELP = `
\tSHOW HELP|CONFIG|DATABASES|POOLS|CLIENTS|SERVERS|USERS|VERSION
\tSHOW LISTS|MEM|STATE|DNS_HOSTS|PEERS
\tSHOW STATS|STATS_TOTALS|STATS_AVERAGES|TOTALS
\tSHOW POOL_STATEMENTS|POOL_ISOLATION|POOL_ISOLATION_CAUSES
\tSHOW POOL_HOLDERS|POOL_LOCKS
\tSHOW BLOCKED_STATEMENTS
\tRESET POOL_STATEMENTS
\tBLOCK_STATEMENT <query_id> [FOR <duration>] [FORCE] [SHORTEN]
\tUNBLOCK_STATEMENT <query_id>
\tSET <key> = <value>
\tRELOAD [ON PEERS]
\tPAUSE [<db>] [FOR <duration>] [ON PEERS]
\tRESUME [<db>] [ON PEERS]
\tDISABLE <db>
\tENABLE <db>
\tRECONNECT [<db>]
\tKILL <db>
\tKILL_CLIENT <id>
\tWAIT_CLOSE [<db>]
\tSHUTDOWN [WAIT_FOR_CLIENTS|WAIT_FOR_SERVERS]`;
