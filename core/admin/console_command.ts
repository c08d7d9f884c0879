/** Parses the PgBouncer-compatible admin console commands. */

import { PgpoolError } from "../base/errors.ts";

export const consoleShows = [
  ...["clients", "servers", "pools", "stats", "stats_totals", "stats_averages", "totals"],
  ...["databases", "users", "lists", "config", "version", "state", "mem", "dns_hosts"],
  ...["peers", "help"],
] as const;
export type ConsoleShow = (typeof consoleShows)[number];

/** Actions on one database, or on all databases where that makes sense. */
export const databaseActions = [
  ...(["pause", "resume", "disable", "enable", "kill", "reconnect", "wait_close"] as const),
] as const;
/** `withdraw_pause` is internal. It lifts the global pause but not per-database pauses. */
export type DatabaseAction = (typeof databaseActions)[number] | "withdraw_pause";
const needsDatabase: readonly DatabaseAction[] = ["disable", "enable", "kill"];

export type ConsoleCommand =
  | { readonly kind: "show"; readonly what: ConsoleShow }
  | {
      readonly kind: "database";
      readonly action: DatabaseAction;
      /** Undefined for all databases. */
      readonly database: string | undefined;
    }
  /** `client` is the `id` column of SHOW CLIENTS. */
  | { readonly kind: "kill_client"; readonly client: number }
  | { readonly kind: "reload" }
  | { readonly kind: "shutdown"; readonly waits: boolean };

/** The command is unknown, or lacks an argument. SQLSTATE 08P01, as in PgBouncer. */
export class ConsoleError extends PgpoolError {
  override readonly sqlstate = "08P01";
}

const COMMAND_PATTERN = /^\s*(\w+)(?:\s+("(?:[^"]|"")+"|[^\s;"]+))?\s*(?:;\s*)?$/;

/** @throws ConsoleError */
export function parseConsoleCommand(text: string): ConsoleCommand {
  const [, verb = "", rawArgument] = COMMAND_PATTERN.exec(text) ?? [];
  const name = verb.toLowerCase();
  const argument = rawArgument?.startsWith('"')
    ? rawArgument.slice(1, -1).replaceAll('""', '"')
    : rawArgument;
  const action = databaseActions.find((each) => each === name);
  if (action !== undefined) {
    if (argument === undefined && needsDatabase.includes(action)) {
      throw new ConsoleError("a database is required");
    }
    return { kind: "database", action, database: argument };
  }
  const command = parseOtherCommand(name, argument?.toLowerCase());
  if (command !== undefined) return command;
  if (name === "set") {
    throw new ConsoleError("parameters cannot be changed from the console", {
      hint: "Edit pgpool.conf and run RELOAD.",
    });
  }
  throw new ConsoleError(`invalid command '${text}', use SHOW HELP;`);
}

function parseOtherCommand(name: string, argument: string | undefined): ConsoleCommand | undefined {
  switch (name) {
    case "show": {
      const what = consoleShows.find((each) => each === argument);
      return what && { kind: "show", what };
    }
    case "reload":
      return argument === undefined ? { kind: "reload" } : undefined;
    case "shutdown":
      if (argument === undefined) return { kind: "shutdown", waits: false };
      return argument === "wait_for_clients" || argument === "wait_for_servers"
        ? { kind: "shutdown", waits: true }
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
\tRELOAD
\tPAUSE [<db>]
\tRESUME [<db>]
\tDISABLE <db>
\tENABLE <db>
\tRECONNECT [<db>]
\tKILL <db>
\tKILL_CLIENT <id>
\tWAIT_CLOSE [<db>]
\tSHUTDOWN [WAIT_FOR_CLIENTS]`;
