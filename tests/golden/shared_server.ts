/**
 * A model server for shared connections. It supports the pool's internal queries and has a table
 * and a sequence per client, so results do not depend on other clients' writes.
 */

import { authenticationOk, backendKeyData, encodeBackend } from "../../core/wire/backend.ts";
import { type Frame, FrameDecoder } from "../../core/wire/frame.ts";
import { decodeFrontend } from "../../core/wire/frontend.ts";
import { encodeText } from "../../core/wire/text.ts";
import { channelsSql } from "../../proxy/pool/shared/listen/notifications.ts";
import { parseOf } from "../../proxy/protocol/internal_messages.ts";
import { noCodeRow } from "../proxy/isolation/code/no_code.ts";
import { ModelPostgres } from "./model/model_postgres.ts";
import { query } from "./model/model_scripts.ts";
import { ModelStore } from "./model/model_sql.ts";

export const greeting = Buffer.concat([
  authenticationOk(),
  encodeBackend({ kind: "ParameterStatus", name: "application_name", value: "" }),
  encodeBackend({ kind: "ParameterStatus", name: "server_version", value: "15.0" }),
  backendKeyData(1, new Uint8Array(4)),
  encodeBackend({ kind: "ReadyForQuery", status: "I" }),
]);

export const GUARD_SQL = "SELECT n FROM t";

const setConfig = /pg_catalog\.set_config\(E'(\w+)', (?:NULL|E'(\w*)'), false\)/g;
const setName = /\b(?:RE)?SET (application_name)(?: TO E'(\w*)'|;|$)/g;

export class SharedServer {
  readonly #model: ModelPostgres;
  readonly #defaults: ReadonlyMap<string, string>;
  readonly #decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
  readonly #waiting: { readonly frame: Frame; readonly store: ModelStore }[] = [];
  #store = new ModelStore();
  readonly #refuses: () => boolean;

  /** `refuses` decides whether a setting or guard that pgpool sends before a request fails. */
  constructor(standby: boolean, refuses = () => false) {
    this.#refuses = refuses;
    const store = new Proxy(this.#store, {
      get: (_, name) => Reflect.get(this.#store, name),
      set: (_, name, value) => Reflect.set(this.#store, name, value),
    });
    this.#model = new ModelPostgres({ store, standby });
    this.#defaults = new Map(this.#model.sql.settings);
  }

  get hasWork(): boolean {
    return this.#waiting.length > 0;
  }

  /** `store` belongs to the client that holds the connection. */
  feed(bytes: Uint8Array, store: ModelStore): void {
    for (const frame of this.#decoder.push(bytes)) this.#waiting.push({ frame, store });
  }

  /** Processes one message and returns the responses. */
  work(): readonly Uint8Array[] {
    const next = this.#waiting.shift();
    if (next === undefined) return [];
    this.#store = next.store;
    const message = decodeFrontend(next.frame);
    const setting = message.kind === "Parse" ? this.#toModelSql(message.sql) : undefined;
    if (setting !== undefined) {
      this.#model.feed(parseOf("", this.#refuses() ? "SELECT FROM missing" : setting));
      return this.#model.run();
    }
    if (message.kind === "Describe" && message.name === "pgpool_0" && this.#refuses()) {
      this.#model.feed(parseOf("pgpool_refused", "SELECT FROM missing"));
      return this.#model.run();
    }
    // The model has no notifications for a LISTEN handover. After this error the listener stays pinned.
    if (message.kind === "Query" && message.sql === channelsSql) {
      this.#model.feed(query("SELECT FROM missing"));
      return this.#model.run();
    }
    const isQuery = message.kind === "Query" && !this.#model.isSkipping;
    const own = isQuery ? this.#internalResponse(message.sql) : undefined;
    // An empty query has the other effects of any query: it drops the unnamed statement, and reports settings.
    this.#model.feed(own === undefined ? next.frame.raw : query(""));
    const output = this.#model.run();
    return own === undefined ? output : [...own, ...output.slice(1)];
  }

  #toModelSql(text: string): string | undefined {
    if (text === "RESET ROLE") return "RESET ALL"; // the model has no roles, and RESET ALL follows
    const [[, name, value] = []] = [...text.matchAll(setName), ...text.matchAll(setConfig)];
    return name && `SET ${name} = '${value ?? this.#defaults.get(name)}'`;
  }

  #internalResponse(text: string): readonly Uint8Array[] | undefined {
    const { sql } = this.#model;
    const done = encodeBackend({ kind: "CommandComplete", tag: "SELECT 1" });
    // The database has no user-defined code.
    const codeRow = noCodeRow(text);
    if (codeRow !== undefined) {
      const rows = [codeRow.map(encodeText)];
      return [...rows.map((values) => encodeBackend({ kind: "DataRow", values })), done];
    }
    const calls = [...text.matchAll(setName), ...text.matchAll(setConfig)];
    const queriesSessionState = text.includes("pg_listening_channels");
    const resetsAll = /^(?:RESET ROLE; )?RESET ALL/.test(text);
    const onlyResets = /^(?:RESET ROLE; )?RESET ALL$/.test(text);
    if (calls.length === 0 && !queriesSessionState && !onlyResets) return undefined;
    if (sql.status !== "I") throw new Error(`pgpool says within a transaction: ${text}`);
    if (queriesSessionState) {
      const hex = Buffer.from(JSON.stringify(this.#sessionState())).toString("hex");
      return [encodeBackend({ kind: "DataRow", values: [encodeText(hex)] }), done];
    }
    if (resetsAll) sql.settings = new Map(this.#defaults);
    for (const [, name = "", value] of calls)
      sql.settings.set(name, value ?? this.#defaults.get(name) ?? "");
    return [done];
  }

  #sessionState() {
    const { settings, statements, isListening } = this.#model.sql;
    const set = [...settings].filter(([name, value]) => value !== this.#defaults.get(name));
    return {
      ...{
        set: set.map((each) => [...each, "user"]),
        own: {},
      },
      ...{ role: "none", firstRole: "none", user: "alice" },
      ...{ temporary: false, channels: isListening, locks: false, cursors: false },
      statements: [...statements.keys()].filter((name) => name !== "").length,
      bySql: [...statements.values()].some(({ isFromSql }) => isFromSql),
    };
  }
}
