/** Owns the record of the last primary and its file, pgpool_primary. */

import type { Clock, Log } from "../../../core/base/ports.ts";
import type { BackendNode, Lineage } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import { whyIneligible } from "../../../core/failover/primary/primary.ts";
import {
  differsOnlyInPosition,
  formatPrimaryRecord,
  isSamePrimary,
  type PrimaryRecord,
  parsePrimaryRecord,
  serverOf,
} from "../../../core/failover/primary/primary_record.ts";
import type { StatusStore } from "../controller.ts";

export type LastPrimaryPorts = {
  /** Undefined if the record is kept in memory only. */
  readonly store: StatusStore | undefined;
  readonly config: () => Pick<Config, "backends" | "cluster_source" | "failover_method">;
  readonly onChange: (lineage: Lineage | undefined) => void;
  readonly log: Log;
  readonly clock: Clock;
};

/** A new position alone is saved rarely, because fsync blocks the event loop. */
const SAVE_INTERVAL_MS = 60_000;
const UNCHECKED_HINT = "A former primary cannot be detected until the current one has been found.";

const messageOf = (error: unknown) => (error instanceof Error ? error.message : String(error));

export class LastPrimary {
  readonly #ports: LastPrimaryPorts;
  #record: PrimaryRecord | undefined;
  /** No primary has been found since startup. */
  #isFromFile = false;
  #saved: PrimaryRecord | undefined;
  #savedAt = 0;
  #isClosed = false;
  #lastWarning: string | undefined;
  /** The file names a server that is no longer configured. */
  hasMoved = false;

  constructor(ports: LastPrimaryPorts) {
    this.#ports = ports;
  }

  get record(): PrimaryRecord | undefined {
    return this.#record;
  }

  /** Undefined unless this server was the last primary. */
  recordOf(address: Pick<BackendNode, "hostname" | "port">): PrimaryRecord | undefined {
    return this.#record?.server === serverOf(address) ? this.#record : undefined;
  }

  /** An unusable file does not prevent startup, like an unusable pgpool_status. */
  load(): void {
    const { store, config, log, onChange } = this.#ports;
    if (store === undefined) return;
    const record = this.#read(store);
    if (record === undefined) return;
    const { backends, cluster_source } = config();
    if (cluster_source === "static" && !backends.map(serverOf).includes(record.server)) {
      const detail = `Its server ${record.server} is not configured.`;
      log.write("LOG", `primary file ${store.path} is ignored`, { detail });
      this.hasMoved = true;
      return;
    }
    this.#record = record;
    this.#saved = record;
    this.#isFromFile = true;
    onChange(record.lineage);
  }

  #read(store: StatusStore): PrimaryRecord | undefined {
    const { log } = this.#ports;
    try {
      const content = store.read();
      if (content !== undefined) return parsePrimaryRecord(new TextDecoder().decode(content));
      log.write("LOG", `primary file ${store.path} does not exist`);
    } catch (error) {
      const fields = { detail: messageOf(error), hint: UNCHECKED_HINT };
      log.write("WARNING", `could not read primary file ${store.path}`, fields);
    }
    return undefined;
  }

  discard(): void {
    this.#record = undefined;
    this.#ports.onChange(undefined);
    this.#save();
  }

  /** Records a probe of the primary. */
  update(record: PrimaryRecord): void {
    const { config, log, onChange } = this.#ports;
    const before = this.#record;
    const [from, to] = [before?.lineage.systemIdentifier, record.lineage.systemIdentifier];
    if (from !== undefined && from !== to)
      log.write("WARNING", `the primary ${record.server} belongs to a different database cluster`, {
        detail: `The system identifier changed from ${from} to ${to}.`,
      });
    // Only built-in promotion keeps the replication settings current.
    const isSampled = isSamePrimary(record, before) && config().failover_method === "promote";
    this.#isFromFile = false;
    this.#set({ ...record, replication: isSampled ? before?.replication : undefined });
    if (!isSamePrimary(record, before)) onChange(record.lineage);
  }

  /** Records a sample of built-in promotion. Only `update` changes which server is the primary. */
  updateSample(record: PrimaryRecord): void {
    if (isSamePrimary(record, this.#record)) this.#set(record);
  }

  #set(record: PrimaryRecord): void {
    this.#record = record;
    const isDue =
      record.lsn !== this.#saved?.lsn && this.#ports.clock() - this.#savedAt >= SAVE_INTERVAL_MS;
    if (isDue || !differsOnlyInPosition(record, this.#saved)) this.#save();
  }

  /** From now on, the file belongs to another cluster's primary. */
  close(): void {
    this.#isClosed = true;
  }

  /** Saves a position that `update` has deferred. */
  flush(): void {
    if (this.#record?.lsn !== this.#saved?.lsn) this.#save();
  }

  /** Why a writable server must not become the primary; undefined if it may. */
  whyIneligible(server: string, lineage: Lineage | undefined): string | undefined {
    // pg_upgrade and initdb change the system identifier, in place or while pgpool is stopped.
    const mayBeRebuilt = this.#isFromFile || server === this.#record?.server;
    const isExternal = this.#ports.config().failover_method === "external";
    return whyIneligible(lineage, this.#record?.lineage, isExternal && !mayBeRebuilt);
  }

  /** After a failure, the next `update` retries. */
  #save(): void {
    const { store, log, clock } = this.#ports;
    if (store === undefined || this.#isClosed) return;
    try {
      if (this.#record === undefined) store.remove();
      else store.write(formatPrimaryRecord(this.#record));
      this.#saved = this.#record;
      this.#savedAt = clock();
      this.#lastWarning = undefined;
    } catch (error) {
      const detail = messageOf(error);
      if (detail !== this.#lastWarning)
        log.write("WARNING", `could not update primary file ${store.path}`, { detail });
      this.#lastWarning = detail;
    }
  }
}
