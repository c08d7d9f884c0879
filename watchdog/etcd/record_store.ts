/**
 * A `RecordStore` in etcd. A restored etcd may name standbys that lack later commits, so each pgpool
 * saves the newest version that it has seen, and invalidates an older one. All other writes are the leader's.
 */

import type { Log } from "../../core/base/ports.ts";
import {
  type RecordStore,
  type StoredValue,
  writeConflict,
} from "../../core/failover/synchronous/record_store.ts";
import type { ReplicaFile } from "../network/majority_store.ts";
import type { EtcdClient } from "./client.ts";
import {
  isNewer,
  isOlder,
  type RecordVersion,
  versionSchema,
  withoutStandbys,
  withSerial,
} from "./record_versions.ts";
import { type Change, type Condition, type Contents, KEYS } from "./store.ts";

type EtcdRecordOptions = {
  readonly client: Pick<EtcdClient, "send">;
  /** The revision of the leader key while this pgpool holds it. */
  readonly leaderRevision: () => number | undefined;
  /** Undefined if the newest version is kept in memory only. */
  readonly file: ReplicaFile | undefined;
  readonly log: Pick<Log, "write">;
};

const key = KEYS.synchronous;
const entryOf = ({ entries }: Contents) => entries.find((each) => each.key === key);

export class EtcdRecordStore implements RecordStore {
  readonly #options: EtcdRecordOptions;
  #newest: RecordVersion | undefined;

  constructor(options: EtcdRecordOptions) {
    this.#options = options;
    this.#useFile((file) => {
      const content = file.read();
      this.#newest = content && versionSchema.parse(JSON.parse(new TextDecoder().decode(content)));
    });
  }

  async read(): Promise<StoredValue> {
    const leader = { key: KEYS.leader, modified: this.#options.leaderRevision() ?? -1 };
    // A version that arrives during the request does not prove a restore.
    const newest = this.#newest;
    const entry = await this.#transact([], []);
    const isOutdated = entry !== undefined && newest !== undefined && isOlder(entry, newest);
    return {
      text: isOutdated ? withoutStandbys(newest) : (entry?.value ?? ""),
      replace: (text) => this.#replace(entry, text, [leader]),
    };
  }

  /** Checks a response from etcd. Never rejects. */
  async observe(contents: Contents): Promise<void> {
    const entry = entryOf(contents);
    if (entry === undefined) return;
    this.#remember(entry);
    const newest = this.#newest;
    if (newest === undefined || !isOlder(entry, newest)) return;
    try {
      await this.#replace(entry, withoutStandbys(newest), []);
    } catch {
      return; // the response was merely late, or the next one causes a retry
    }
    this.#options.log.write("WARNING", "etcd had an outdated record of synchronous standbys", {
      detail: "No standby is promoted until the leader has checked the standbys on the primary.",
    });
  }

  async #replace(entry: RecordVersion | undefined, text: string, conditions: readonly Condition[]) {
    const unchanged = { key, modified: entry?.modified ?? 0 };
    const newest = this.#newest;
    const value = withSerial(text, newest, Date.now());
    const put = { kind: "put", key, value, lease: undefined } as const;
    const written = await this.#transact([...conditions, unchanged], [put]);
    // After a restore, its revision would make it seem older than a version without a serial.
    if (written !== undefined && this.#newest === newest) this.#save(written);
  }

  async #transact(conditions: readonly Condition[], changes: readonly Change[]) {
    const response = await this.#options.client.send({ kind: "write", conditions, changes });
    if (response.kind === "failed") throw new Error(`etcd request failed: ${response.why}`);
    if (response.kind !== "written" || !response.isDone) throw writeConflict();
    const entry = entryOf(response.contents);
    if (entry !== undefined) this.#remember(entry);
    return entry;
  }

  #remember(entry: RecordVersion): void {
    if (this.#newest === undefined || isNewer(entry, this.#newest)) this.#save(entry);
  }

  #save({ value, modified }: RecordVersion): void {
    this.#newest = { value, modified };
    this.#useFile((file) => file.write(`${JSON.stringify(this.#newest)}\n`));
  }

  /** An unusable file only limits the protection to the life of this process. */
  #useFile(use: (file: ReplicaFile) => void): void {
    const { file, log } = this.#options;
    if (file === undefined) return;
    try {
      use(file);
    } catch (error) {
      const detail = error instanceof Error ? error.message : String(error);
      log.write("WARNING", `could not use ${file.path}`, { detail });
    }
  }
}
