/** Reads and caches the server settings that apply to a lazy transaction block. */

import type { Clock } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import { withTimeoutOr } from "../../../core/base/timer.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import type { SessionSettings } from "../../server/session_settings.ts";
/** The server settings that apply to a block, which pgpool must know before it keeps one off the servers. */
import type { BlockDefaults } from "../../session/handler/ports.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";

/** Acquires a pooled connection with these settings for the duration of `work`. */
type WithConnection = (
  node: NodeId,
  settings: SessionSettings,
  work: (backend: Backend) => Promise<void>,
) => Promise<void>;

type Entry = {
  defaults: BlockDefaults | undefined;
  readAt: number;
  requestedAt: number;
  pending: Promise<void> | undefined;
};

const names = [
  "default_transaction_isolation",
  "idle_in_transaction_session_timeout",
  "transaction_timeout",
];
const [isolation, ...timeouts] = names.map((name) => `pg_catalog.current_setting('${name}', true)`);
const inSeconds = (value: string) => `pg_catalog.date_part('epoch', ${value}::pg_catalog.interval)`;
/** A DEFERRABLE default would make it wait. */
const SQL = `SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SELECT ${isolation}, ${timeouts.map(inSeconds).join(", ")}`;

/** A reload changes them without notice. */
const REFRESH_INTERVAL_MS = 1000;
const AGE_MAX_MS = 5000;
/** In a full pool, the statement must enter the queue, where it can be canceled or time out. */
const REFRESH_WAIT_MS = 100;
const QUERY_TIMEOUT_MS = 1000;
const KEYS_MAX = 100;

/** One per pool. */
export class BlockDefaultsCache {
  readonly #clock: Clock;
  readonly #withConnection: WithConnection;
  /** By the client's own values of these settings. */
  readonly #entries = new GenerationalCache<Entry>({ countMax: KEYS_MAX });

  constructor(clock: Clock, withConnection: WithConnection) {
    this.#clock = clock;
    this.#withConnection = withConnection;
  }

  /** A promise while old values are refreshed. Undefined if they have never been read. */
  of(
    node: NodeId,
    settings: SessionSettings,
  ): BlockDefaults | Promise<BlockDefaults | undefined> | undefined {
    const key = names.map((name) => settings.values.get(name)).join("\0");
    const never = Number.NEGATIVE_INFINITY;
    let entry = this.#entries.get(key);
    if (entry === undefined) {
      entry = { defaults: undefined, readAt: never, requestedAt: never, pending: undefined };
      this.#entries.set(key, entry);
    }
    if (this.#clock() - entry.requestedAt >= REFRESH_INTERVAL_MS)
      entry.pending ??= this.#refresh(entry, node, settings);
    if (entry.pending === undefined || this.#clock() - entry.readAt < AGE_MAX_MS)
      return entry.defaults;
    const waitMs = entry.defaults === undefined ? QUERY_TIMEOUT_MS : REFRESH_WAIT_MS;
    return withTimeoutOr(entry.pending, waitMs, undefined).then(() => entry.defaults);
  }

  async #refresh(entry: Entry, node: NodeId, settings: SessionSettings): Promise<void> {
    entry.requestedAt = this.#clock();
    const read = async (backend: Backend) => {
      const [[level, idle = 0, total = 0] = []] = await queryRows(backend, SQL, QUERY_TIMEOUT_MS);
      entry.readAt = this.#clock();
      entry.defaults = {
        isReadCommitted: level === "read committed",
        idleTimeoutMs: 1000 * Number(idle),
        totalTimeoutMs: 1000 * Number(total),
      };
    };
    // Clients report a lost or full server.
    await this.#withConnection(node, settings, read).catch(() => {});
    entry.pending = undefined;
  }
}
