/** Logs client connections, disconnections and errors. */
import { PgpoolError } from "../../../core/base/errors.ts";
import type { Log, LogOwner, LogSettings, LogSource } from "../../../core/base/ports.ts";
import { sessionId } from "../../../core/log/log_prefix.ts";
import { decodeText } from "../../../core/wire/text.ts";
import type { PeerAddress } from "../../transport/conn.ts";

/** The application name of a client that has none. */
const NO_NAME = "child";

/** A client as a log source. Honors its PGPOOL SET overrides. */
export class ClientSource implements LogSource, LogOwner {
  readonly processName = "CHILD";
  applicationName = NO_NAME;
  /** Undefined until the session changes its application_name. */
  changedApplicationName: string | undefined;
  /** In a client slot, this is the slot's pid, which later clients get too. */
  pid: number;
  /** Identifies this client alone. 0 until it has a slot, or needs none. */
  id = 0;
  user: string | undefined;
  database: string | undefined;
  sessionLogSettings: LogSettings | undefined;
  readonly #startedAt: number;
  readonly #number: number;

  constructor(pid: number, startedAt: number, number: number) {
    this.pid = pid;
    this.#startedAt = startedAt;
    this.#number = number;
  }

  get session(): string {
    return sessionId(this.#startedAt, this.#number);
  }

  /** Tracks application_name as reported by the primary. */
  onParameterStatus(frame: Uint8Array): void {
    const [name, value] = decodeText(frame.subarray(5)).split("\0");
    if (name !== "application_name") return;
    this.applicationName = value || NO_NAME;
    this.changedApplicationName = value;
  }
}

type ClientIdentity = { readonly user: string; readonly database: string };

const hostOf = (peer: PeerAddress): string =>
  peer.kind === "unix" ? "host=[local]" : `host=${peer.host} port=${peer.port}`;

/** Describes the client in log messages. */
export const nameOf = (peer: PeerAddress): string =>
  peer.kind === "unix" ? "local client" : `client ${peer.host}(${peer.port})`;

/** For log_connections. */
export const logConnection = (log: Log, peer: PeerAddress): void =>
  log.write("LOG", "new connection received", { detail: `connecting ${hostOf(peer)}` });

/** For log_disconnections. */
export function logDisconnection(
  log: Log,
  client: ClientIdentity,
  peer: PeerAddress,
  ms: number,
): void {
  const pad = (value: number, width: number) => String(Math.floor(value)).padStart(width, "0");
  const time = `${Math.floor(ms / 3_600_000)}:${pad((ms / 60_000) % 60, 2)}:${pad((ms / 1000) % 60, 2)}.${pad(ms % 1000, 3)}`;
  const who = `user=${client.user} database=${client.database} ${hostOf(peer)}`;
  log.write("LOG", `frontend disconnection: session time: ${time} ${who}`);
}

/** Identifies a rejected client for log readers and filters, regardless of log_line_prefix. */
export function clientSuffix(peer: PeerAddress, client: ClientIdentity | undefined): string {
  const who = client && `, user "${client.user}", database "${client.database}"`;
  return ` from ${nameOf(peer)}${who ?? ""}`;
}

export function logError(log: Log, error: unknown, from = ""): void {
  if (error instanceof PgpoolError) {
    const { severity, message, detail, hint, cause } = error;
    log.write(severity, message + from, { detail, hint });
    if (cause instanceof PgpoolError) log.write("LOG", cause.message, { detail: cause.detail });
    return;
  }
  const stack = error instanceof Error ? (error.stack ?? error.message) : String(error);
  log.write("ERROR", "internal error", { detail: stack });
}

/** Logs the error if a bug in pgpool closed the connection. */
export function logInternalError(log: Log, error: Error | undefined): void {
  const internalErrors = [TypeError, RangeError, ReferenceError, SyntaxError];
  if (internalErrors.some((kind) => error instanceof kind)) logError(log, error);
}
