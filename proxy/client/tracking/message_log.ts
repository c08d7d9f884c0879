/**
 * Implements log_client_messages, log_backend_messages, and log_per_node_statement for internal
 * queries. Attached to a session only while one of them is on.
 */

import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  BackendMessageLines,
  clientMessageLine,
  copyDataLine,
  type MessageLine,
} from "../../../core/log/message_lines.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import type { Observer } from "../../session/handler/ports.ts";

type MessageLogOptions = {
  readonly log: Log;
  /** Returns the session's configuration. It is called for each message. */
  readonly config: () => Config;
  readonly pidOf: (node: NodeId) => number;
  /** Removes passwords for logging. */
  readonly redact: (text: string) => string;
};

/** Whether the session needs a `MessageLog`. */
export const logsMessages = (config: Config): boolean =>
  config.log_client_messages ||
  config.log_per_node_statement ||
  config.log_backend_messages !== "none";

export class MessageLog implements Observer {
  readonly #options: MessageLogOptions;
  readonly #backend = new BackendMessageLines();
  #copyData = 0;

  constructor(options: MessageLogOptions) {
    this.#options = options;
  }

  fromClient(bytes: Uint8Array, at: number, end: number): void {
    if (!this.#options.config().log_client_messages) return;
    if (bytes[at] === FRONTEND.CopyData) {
      this.#copyData++;
      return;
    }
    this.#logCopyData();
    this.#write(clientMessageLine(bytes, at, end, this.#options.redact));
  }

  fromNode(node: NodeId, type: number): void {
    const { log, config } = this.#options;
    const { log_backend_messages } = config();
    if (log_backend_messages === "none") return;
    if (log_backend_messages === "terse") {
      for (const line of this.#backend.terse(node, type)) log.write("LOG", line);
      return;
    }
    const line = this.#backend.verbose(node, type);
    if (line !== undefined) log.write("LOG", line);
  }

  toNode(node: NodeId, statement: string): void {
    const { log, config, pidOf, redact } = this.#options;
    if (config().log_per_node_statement)
      log.write("LOG", nodeLine(node, pidOf(node), redact(statement)));
  }

  /** Logs the remaining counts at the end of the session. */
  end(): void {
    this.#logCopyData();
    for (const line of this.#backend.flush()) this.#options.log.write("LOG", line);
  }

  #logCopyData(): void {
    if (this.#copyData === 0) return;
    this.#write(copyDataLine(this.#copyData));
    this.#copyData = 0;
  }

  #write(line: MessageLine | undefined): void {
    if (line === undefined) return;
    this.#options.log.write("LOG", line.message, { detail: line.detail });
  }
}

/** The line of log_per_node_statement. */
export const nodeLine = (node: NodeId, pid: number, statement: string): string =>
  `DB node id: ${node} backend pid: ${pid} statement: ${statement}`;
