/**
 * The admin console: a virtual database that accepts PgBouncer's commands. It needs no client slot,
 * so it works when all are in use.
 */

import { CanceledWhileWaiting, PgpoolError } from "../../core/base/errors.ts";
import { pgbouncerVersion } from "../../core/base/version.ts";
import { CONSOLE_LOOKUP } from "../../core/config/auth_query.ts";
import type { Config } from "../../core/config/schema.ts";
import { hasPgbouncerColumns } from "../../core/reports/console/columns.ts";
import { ConsoleError } from "../../core/reports/console/command.ts";
import {
  authenticationOk,
  backendKeyData,
  encodeBackend,
  readyForQuery,
  toErrorResponse,
} from "../../core/wire/backend.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import type { CommandMessage } from "../../core/wire/peer_commands.ts";
import { decodeText } from "../../core/wire/text.ts";
import { Authenticator, type ClientStartup, type LoginDeps } from "../auth/startup.ts";
import type { CancelKeys, Cancellable } from "../server/cancel_keys.ts";
import { hasOwnIdentity } from "../server/own_identity.ts";
import { Channel } from "../transport/channel.ts";

export type Operator = {
  readonly user: string;
  /** The operator may use SHOW only. */
  readonly isReadOnly: boolean;
  /** Aborted when the operator has disconnected, or has cancelled the command. */
  readonly signal: AbortSignal;
};

/** Returns a command's response without ReadyForQuery. Rejects with a PgpoolError. */
export type ConsoleHandler = (text: string, operator: Operator) => Promise<Uint8Array>;

/** Returns the response to a message of a command with ON PEERS. */
export type PeerCommandHandler = (message: CommandMessage) => Promise<Uint8Array>;

type ConsoleDeps = {
  readonly config: Config;
  readonly auth: { readonly login: LoginDeps };
  readonly process: {
    readonly console: ConsoleHandler | undefined;
    readonly cancelKeys: CancelKeys<Cancellable>;
  };
};

const names: readonly string[] = ["pgbouncer", "pgpool"];

/**
 * Whether the client asks for the console and is one of its users. For all other users the name is
 * an ordinary database, except in PgBouncer mode.
 */
export function isForConsole(
  request: ClientStartup,
  { config, process: { console } }: ConsoleDeps,
): boolean {
  if (console === undefined || !names.includes(request.database)) return false;
  // A `replication` rule in pool_hba.conf must not grant access to the console.
  if (request.physicalReplication) return false;
  return config.pgbouncer ? request.database === "pgbouncer" : isConsoleUser(request.user, config);
}

const isConsoleUser = (user: string, config: Config): boolean =>
  config.admin_users.includes(user) || config.stats_users.includes(user);

/** In PgBouncer mode, the process owner is an administrator on the Unix socket, without a password. */
function isProcessOwner({ conn }: Channel, user: string, config: Config): boolean {
  if (config.pgbouncer === undefined || user !== "pgbouncer" || conn.peer.kind !== "unix")
    return false;
  const { peerUid } = conn;
  return peerUid !== undefined && peerUid === process.getuid?.();
}

/** No server checks a console login. It needs no password only if pgpool has no credential either. */
async function isAnonymous(
  user: string,
  { auth: { login }, config }: ConsoleDeps,
): Promise<boolean> {
  if (login.credentialOf(user) !== undefined || login.hasPasswordSource === true) return false;
  return config.sr_check_password === "" && !(await hasOwnIdentity(config));
}

/** Parameters that drivers expect before they send a statement. */
const parametersOf = (config: Config) => ({
  server_version: `${hasPgbouncerColumns(config) ? pgbouncerVersion : "1.18.0"}/pgpool`,
  client_encoding: "UTF8",
  server_encoding: "UTF8",
  standard_conforming_strings: "on",
  DateStyle: "ISO",
  TimeZone: "GMT",
  integer_datetimes: "on",
  is_superuser: "on",
});

/** No server has this database, so auth_query runs in another one. */
function loginDepsOf({ auth: { login } }: ConsoleDeps): LoginDeps {
  const { serverPasswords } = login;
  if (serverPasswords === undefined) return login;
  const elsewhere = ({ user }: { readonly user: string }) => ({ user, database: CONSOLE_LOOKUP });
  return {
    ...login,
    serverPasswords: {
      find: (client) => serverPasswords.find(elsewhere(client)),
      rolesOf: (client) => serverPasswords.rolesOf(elsewhere(client)),
      validatorFor: (client, secret) => serverPasswords.validatorFor(elsewhere(client), secret),
      invalidate: (user) => serverPasswords.invalidate(user),
    },
  };
}

type ConsoleLogin = {
  readonly pid: number;
  readonly signal: AbortSignal;
  /** Called after authentication. */
  readonly admit: () => void;
  /** Called after authentication and for each message. */
  readonly onActivity: () => void;
};

/** Serves the console until disconnect. Rejects on login failure or protocol violation. */
export async function serveConsole(
  channel: Channel,
  request: ClientStartup,
  deps: ConsoleDeps,
  { pid, signal, admit, onActivity }: ConsoleLogin,
): Promise<void> {
  const { user } = request;
  const isOwner = isProcessOwner(channel, user, deps.config);
  if (!isOwner) {
    const authenticator = await Authenticator.begin(loginDepsOf(deps), channel, request);
    if (!(authenticator.reliesOnServerTrust && (await isAnonymous(user, deps))))
      await authenticator.authenticateLocally();
    if (!isConsoleUser(user, deps.config)) {
      const hint = "The console is for admin_users and stats_users.";
      throw new ConsoleError("not allowed", { hint });
    }
  }
  admit();
  onActivity();
  const { conn } = channel;
  const commands = commandsOf(channel, signal);
  const statuses = Object.entries(parametersOf(deps.config)).map(([name, value]) =>
    encodeBackend({ kind: "ParameterStatus", name, value }),
  );
  const isReadOnly = !isOwner && !deps.config.admin_users.includes(user);
  let command: AbortController | undefined;
  signal.addEventListener("abort", () => command?.abort(signal.reason));
  const key = deps.process.cancelKeys.issue(
    { processId: pid, secretKey: new Uint8Array(SECRET_SIZE) },
    { cancel: async () => command?.abort(new CanceledWhileWaiting("clients")) },
  );
  try {
    const keyData = backendKeyData(pid, key.secretKey);
    conn.send(Buffer.concat([authenticationOk(), ...statuses, keyData, ready()]));
    for (;;) {
      const { type, body } = await commands.frame();
      onActivity();
      if (type === FRONTEND.Terminate) return;
      if (type === FRONTEND.Query) {
        const text = decodeText(body.subarray(0, -1));
        command = new AbortController();
        if (signal.aborted) command.abort(signal.reason);
        const response = await execute(text, { user, isReadOnly, signal: command.signal }, deps);
        await commands.send(Buffer.concat([response, ready()]));
      } else if (type === FRONTEND.Sync) {
        await commands.send(Buffer.concat([toErrorResponse(simpleQueryOnly()), ready()]));
      }
    }
  } finally {
    deps.process.cancelKeys.revoke(key);
  }
}
/** The length of a cancel key that all versions of the protocol allow. */
const SECRET_SIZE = 4;

/** A channel for commands after login, with a size limit. */
function commandsOf(authenticator: Channel, signal: AbortSignal): Channel {
  const rest = authenticator.takeRest();
  const commands = new Channel(authenticator.conn, { bodySizeMax: () => COMMAND_SIZE_MAX });
  commands.onClosed = authenticator.onClosed;
  signal.addEventListener("abort", () => commands.abort(signal.reason as Error));
  for (const chunk of rest) commands.onData(chunk);
  return commands;
}
const COMMAND_SIZE_MAX = 10_000;

const ready = () => readyForQuery("I");

async function execute(
  text: string,
  operator: Operator,
  { process: { console } }: ConsoleDeps,
): Promise<Uint8Array> {
  try {
    return (await console?.(text, operator)) ?? new Uint8Array();
  } catch (thrown) {
    // The main process does not know why a worker aborted the command.
    const error: unknown = operator.signal.aborted ? operator.signal.reason : thrown;
    if (error instanceof PgpoolError) return toErrorResponse(error);
    throw error;
  }
}

const simpleQueryOnly = () =>
  new PgpoolError("the console supports only the simple query protocol", {
    hint: "Disable prepared statements in the driver.",
  });
