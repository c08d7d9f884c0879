export type ErrorSeverity = "ERROR" | "FATAL";

export type ErrorOptions = {
  readonly detail?: string | undefined;
  readonly hint?: string | undefined;
  readonly cause?: unknown;
};

/**
 * The base class of the errors that pgpool raises itself. The subclass says who can mend the cause.
 * `sqlstate` and `severity` are sent to the client.
 */
export class PgpoolError extends Error {
  readonly sqlstate: string = "XX000";
  readonly severity: ErrorSeverity = "ERROR";
  readonly detail: string | undefined;
  readonly hint: string | undefined;

  constructor(message: string, options: ErrorOptions = {}) {
    super(message, { cause: options.cause });
    this.name = new.target.name;
    this.detail = options.detail;
    this.hint = options.hint;
  }
}

/** The peer violated the protocol. The session ends, because its further messages cannot be trusted. */
export class ProtocolViolation extends PgpoolError {
  override readonly sqlstate = "08P01";
  override readonly severity = "FATAL";
}

/** A cancel request has hit a statement that no server had received. */
export class CanceledWhileWaiting extends PgpoolError {
  override readonly sqlstate = "57014";

  constructor(awaited: string) {
    super("canceling statement due to user request", { detail: `It was waiting for ${awaited}.` });
  }
}

/** The log-in is refused. The messages are those of Pgpool-II. */
export class AuthenticationFailed extends PgpoolError {
  override readonly sqlstate: string;
  override readonly severity: ErrorSeverity;

  constructor(
    message: string,
    options: ErrorOptions & { sqlstate?: string; severity?: ErrorSeverity } = {},
  ) {
    super(message, options);
    this.sqlstate = options.sqlstate ?? "XX000";
    this.severity = options.severity ?? "FATAL";
  }
}

/** There is no free slot for this client. */
export class TooManyClients extends PgpoolError {
  override readonly sqlstate = "53300";
  override readonly severity = "FATAL";
}

/** A PostgreSQL server that this session needs cannot be reached or went away. */
export class BackendUnavailable extends PgpoolError {
  override readonly sqlstate: string;
  override readonly severity: ErrorSeverity;

  constructor(
    message: string,
    options: ErrorOptions & { sqlstate?: string; severity?: ErrorSeverity } = {},
  ) {
    super(message, options);
    this.sqlstate = options.sqlstate ?? "08006";
    this.severity = options.severity ?? "FATAL";
  }
}

/**
 * No client can be served at the moment. pg_isready tells this SQLSTATE from other refusals, and
 * drivers know that they may try again, or try another host.
 */
export class NotAccepting extends BackendUnavailable {
  override readonly sqlstate = "57P03";
}

/** pgpool is shutting down. */
export class ShuttingDown extends PgpoolError {
  override readonly sqlstate = "57P01";
  override readonly severity = "FATAL";
}

/**
 * There is a mistake in a configuration file, or in the use of a command. It prevents a start. In a reload
 * the old values stay.
 */
export class ConfigError extends PgpoolError {
  override readonly sqlstate = "F0000";
  override readonly severity = "FATAL";
}
