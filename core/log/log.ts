/**
 * Formats log messages: levels, prefixes and lines. The caller passes `write`, which sends them to their
 * destination.
 */

import type {
  Clock,
  Log,
  LogFields,
  LogOwner,
  LogSettings,
  LogSeverity,
  LogSource,
  MessageLevel,
} from "../base/ports.ts";
import { asDecoded, forDisplay } from "../wire/encodings.ts";
import { escapeLogMessage } from "./log_escape.ts";
import { renderPrefix } from "./log_prefix.ts";

export type { LogSettings, MessageLevel } from "../base/ports.ts";

/**
 * The numbers of the levels in Pgpool-II, which SHOW pool_status prints. They also decide which messages a
 * client gets.
 */
export const LEVEL_NUMBER: { readonly [L in MessageLevel]: number } = {
  debug5: 10,
  debug4: 11,
  debug3: 12,
  debug2: 13,
  debug1: 14,
  log: 15,
  info: 17,
  notice: 18,
  warning: 19,
  error: 20,
  fatal: 21,
  panic: 22,
};

const LEVEL_OF: { readonly [S in LogSeverity]: MessageLevel } = {
  DEBUG5: "debug5",
  DEBUG4: "debug4",
  DEBUG3: "debug3",
  DEBUG2: "debug2",
  DEBUG1: "debug1",
  LOG: "log",
  INFO: "info",
  NOTICE: "notice",
  WARNING: "warning",
  ERROR: "error",
  FRONTEND_ERROR: "error",
  FATAL: "fatal",
  PANIC: "panic",
};

/** Whether the message is logged. For the log, LOG is between ERROR and FATAL. */
export function isLogged(severity: LogSeverity, minMessages: MessageLevel): boolean {
  return logRank(LEVEL_OF[severity]) >= logRank(minMessages);
}

export const logRank = (level: MessageLevel): number =>
  level === "log" ? LEVEL_NUMBER.error + 0.5 : LEVEL_NUMBER[level];

/**
 * Whether the client gets the message (`client_min_messages`). For clients LOG is below INFO. INFO, and
 * errors for the client only, are always sent.
 */
export function isSentToClient(severity: LogSeverity, minMessages: MessageLevel): boolean {
  if (severity === "INFO" || severity === "FRONTEND_ERROR") return true;
  return LEVEL_NUMBER[LEVEL_OF[severity]] >= LEVEL_NUMBER[minMessages];
}

type LogOptions = {
  /** Called for every message, so that a reload takes effect at once. */
  readonly settings: () => LogSettings;
  /** Receives the lines of one message, each with its newline. */
  readonly write: (lines: string, severity: LogSeverity) => void;
  readonly clock: Clock;
};

/** `debug` logs at least the level debug1, whatever the configuration says. */
export function logSettingsOf(settings: LogSettings, debug: boolean): LogSettings {
  const wantsMore = debug && !isLogged("DEBUG1", settings.log_min_messages);
  return wantsMore ? { ...settings, log_min_messages: "debug1" } : settings;
}

export function createLog(options: LogOptions, source: LogSource): Log {
  return new TextLog(options, source);
}

class TextLog implements Log {
  readonly #options: LogOptions;
  readonly #source: LogSource;
  readonly #owner: LogOwner | undefined;
  #linesWritten = 0;

  constructor(options: LogOptions, source: LogSource, owner?: LogOwner) {
    this.#options = options;
    this.#source = source;
    this.#owner = owner;
  }

  get #settings(): LogSettings {
    return this.#owner?.sessionLogSettings ?? this.#options.settings();
  }

  enabled(severity: LogSeverity): boolean {
    return isLogged(severity, this.#settings.log_min_messages);
  }

  write(severity: LogSeverity, message: string, fields: LogFields = {}): void {
    const settings = this.#settings;
    if (!isLogged(severity, settings.log_min_messages)) return;
    const now = this.#options.clock();
    const lines =
      settings.log_format === "json"
        ? jsonLine(now, this.#source, severity, message, fields)
        : this.#textLines(settings, now, severity, message, fields);
    this.#options.write(lines, severity);
  }

  as(source: LogSource, owner?: LogOwner): Log {
    return new TextLog(this.#options, source, owner);
  }

  #textLines(
    settings: LogSettings,
    now: number,
    severity: LogSeverity,
    message: string,
    { detail, hint, context }: LogFields,
  ): string {
    const line = (word: string, text: string) => {
      this.#linesWritten += 1;
      const prefix = renderPrefix(settings.log_line_prefix, this.#source, now, this.#linesWritten);
      return `${prefix}${word}:  ${escapeLogMessage(asDecoded(text))}\n`;
    };
    let lines = line(severity.startsWith("DEBUG") ? "DEBUG" : severity, message);
    if (settings.log_error_verbosity === "terse") return lines;
    if (detail !== undefined) lines += line("DETAIL", detail);
    if (hint !== undefined) lines += line("HINT", hint);
    if (context !== undefined) lines += line("CONTEXT", context);
    return lines;
  }
}

/** The JSON format of pgpool: an object for each message, without empty fields, with the time in UTC. */
function jsonLine(
  now: number,
  source: LogSource,
  severity: LogSeverity,
  message: string,
  fields: LogFields,
): string {
  const { pid, session, processName, applicationName, user, database } = source;
  const { detail, hint, context } = fields;
  const entry = {
    time: new Date(now).toISOString(),
    severity,
    pid,
    session,
    process: processName || undefined,
    application: applicationName,
    user,
    database,
    message,
    detail,
    hint,
    context,
  };
  return `${JSON.stringify(entry, wellFormed)}\n`;
}

/** Invalid UTF-8 bytes are stored as lone surrogates, which strict JSON parsers reject. */
const wellFormed = (_key: string, value: unknown): unknown =>
  typeof value === "string" ? forDisplay(value) : value;

/** For messages that are logged elsewhere. */
export const silentLog: Log = { enabled: () => false, write() {}, as: () => silentLog };
