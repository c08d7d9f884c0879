/**
 * The log of a session. Messages of level LOG and below are also sent to the client if its
 * `client_min_messages` allows that. Higher ones are sent by the code that raises them.
 */

import type {
  Log,
  LogFields,
  LogOwner,
  LogSeverity,
  LogSource,
  MessageLevel,
} from "../../../core/base/ports.ts";
import { isSentToClient } from "../../../core/log/log.ts";
import { noticeResponse } from "../../../core/wire/backend.ts";

export interface NoticeRecipient {
  /** Read for each message. */
  readonly config: { readonly client_min_messages: MessageLevel };
  /** Ignored if there is no active session. */
  notice(notice: Uint8Array): void;
}

export class SessionLog implements Log {
  readonly #log: Log;
  readonly #client: NoticeRecipient;

  constructor(log: Log, client: NoticeRecipient) {
    this.#log = log;
    this.#client = client;
  }

  enabled(severity: LogSeverity): boolean {
    return this.#log.enabled(severity) || this.#isSentToClient(severity);
  }

  write(severity: LogSeverity, message: string, fields: LogFields = {}): void {
    this.#log.write(severity, message, fields);
    if (!this.#isSentToClient(severity)) return;
    const { detail, hint } = fields;
    const level = severity === "LOG" ? "LOG" : "DEBUG";
    this.#client.notice(noticeResponse({ severity: level, code: "00000", message, detail, hint }));
  }

  as(source: LogSource, owner?: LogOwner): Log {
    return this.#log.as(source, owner);
  }

  #isSentToClient(severity: LogSeverity): boolean {
    const isOrdinary = severity === "LOG" || severity.startsWith("DEBUG");
    return isOrdinary && isSentToClient(severity, this.#client.config.client_min_messages);
  }
}
