/**
 * Interfaces for the clock, random numbers, the log and process control. `core` uses nothing else of the
 * system, and tests replace them.
 */

/** Returns epoch milliseconds. Injected for tests and simulations. */
export type Clock = () => number;

/** Returns a random number in [0, 1). Tests choose the numbers. */
export type Random = () => number;

/**
 * PostgreSQL's severities in the order of Pgpool-II, the least serious first. FRONTEND_ERROR is an error
 * that only the client gets.
 */
export type LogSeverity =
  | "DEBUG5"
  | "DEBUG4"
  | "DEBUG3"
  | "DEBUG2"
  | "DEBUG1"
  | "LOG"
  | "INFO"
  | "NOTICE"
  | "WARNING"
  | "ERROR"
  | "FRONTEND_ERROR"
  | "FATAL"
  | "PANIC";

export type LogFields = {
  readonly detail?: string | undefined;
  readonly hint?: string | undefined;
  readonly context?: string | undefined;
};

/**
 * The source of log messages, for `log_line_prefix` and the JSON format. Some fields change during a
 * session.
 */
export type LogSource = {
  /** `%P`, such as `MAIN` or `CHILD`. */
  readonly processName: string;
  /** `%a`: the client's application_name in a session, else a fixed name such as `main`. */
  applicationName: string;
  /** `%p`: the process id, or for a client the number of its slot, which SHOW pool_processes shows. */
  pid: number;
  /** `%c`: the session id, only for clients. */
  readonly session?: string | undefined;
  /** `%u` and `%d`: undefined outside a session. */
  user?: string | undefined;
  database?: string | undefined;
};

export type StopMode = "smart" | "fast" | "immediate";

/** Actions of an operator on the server process. cmd/ implements them, and none of them throws. */
export interface ProcessControl {
  /** Starts shutdown without waiting. A second call can escalate the mode. */
  stop(mode: StopMode): void;
  /** Reloads the configuration. On error, logs and returns it and changes nothing. */
  reload(): Promise<Error | undefined>;
  /** Begins a new log file. False when logging_collector is off. */
  rotateLog(): boolean;
}

export type MessageLevel =
  | "debug5"
  | "debug4"
  | "debug3"
  | "debug2"
  | "debug1"
  | "info"
  | "notice"
  | "warning"
  | "error"
  | "log"
  | "fatal"
  | "panic";

/** The logging parameters of Config. */
export type LogSettings = {
  readonly log_line_prefix: string;
  readonly log_min_messages: MessageLevel;
  readonly log_error_verbosity: "terse" | "default" | "verbose";
  readonly log_format: "text" | "json";
};

export interface Log {
  /** Whether a message of this severity would be written. Call this before building a costly text. */
  enabled(severity: LogSeverity): boolean;
  write(severity: LogSeverity, message: string, fields?: LogFields): void;
  /**
   * Returns a log with another source and the same destinations. `owner` is a session that may have other
   * settings.
   */
  as(source: LogSource, owner?: LogOwner): Log;
}

export interface LogOwner {
  /** Undefined while the session has not changed them by PGPOOL SET. */
  readonly sessionLogSettings: LogSettings | undefined;
}
