/**
 * Replaces pgpool_primary for a start from URLs. Each server that was a primary has a file, named by
 * its address. So the order of the URLs does not matter, and all pgpools of a user can share the
 * directory: one that has missed a failover cannot overwrite the record of the new primary.
 */
import { rmSync } from "node:fs";
import { join } from "node:path";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { supersedes } from "../../../core/failover/primary/primary.ts";
import {
  formatPrimaryRecord,
  parsePrimaryRecord,
} from "../../../core/failover/primary/primary_record.ts";
import {
  isStale,
  type ServerTimeline,
  type StartupEvidence,
  startupRecord,
} from "../../../core/failover/primary/startup_record.ts";
import type { StatusStore } from "../../../proxy/failover/controller.ts";
import { readText, statusStore } from "./status_store.ts";

/** The result of the test logins. Servers are `host:port`. */
export type ObservedCluster = Omit<StartupEvidence, "saved"> & {
  readonly servers: readonly string[];
};

export class TimelineStore implements StatusStore {
  readonly path: string;
  readonly #directory: string | undefined;
  readonly #cluster: ObservedCluster;
  #current: ServerTimeline | undefined;

  /** Without a directory, the record comes from the standbys and is kept in memory. */
  constructor(directory: string | undefined, cluster: ObservedCluster) {
    this.path = directory ?? "(none)";
    this.#directory = directory;
    this.#cluster = cluster;
    const saved = this.#saved();
    this.#current = startupRecord({ ...cluster, saved });
    for (const record of saved) if (isStale(record, cluster.responding)) this.#delete(record);
  }

  /**
   * Without a record, a former primary looks like a primary whose standby is down. A first start
   * accepts that, but a pgpool that can never have a record does not.
   *
   * @throws ConfigError
   */
  checkAtStartup(log: Log): void {
    const record = this.#current;
    const primaries = this.#cluster.responding.filter(({ isPrimary }) => isPrimary);
    if (this.#directory === undefined) {
      log.write("WARNING", "could not create a directory for the record of the primary", {
        detail: "After a failover and a restart, a former primary could receive writes.",
        hint: "Set XDG_STATE_HOME to a writable, persistent directory.",
      });
    }
    if (primaries.length === 0) return;
    if (record === undefined && this.#cluster.isAnyDown) {
      const message = "could not verify that the writable server is the latest primary";
      const detail = "A server is down, and there is no record of this cluster's primary.";
      if (this.#directory === undefined) {
        const hint =
          "Start the other servers. If there has been no failover, use --discard-status.";
        throw new ConfigError(message, { detail, hint });
      }
      const hint = "If there has been a failover, stop the former primary.";
      log.write("WARNING", message, { detail, hint });
    }
    if (record && primaries.every(({ lineage }) => supersedes(record.lineage, lineage))) {
      log.write("WARNING", "only a former primary is writable, so pgpool accepts no writes", {
        detail: `Server ${record.server} was last seen on timeline ${record.lineage.timeline}.`,
        hint: "Start the latest primary. If the cluster was restored on purpose, restart pgpool with --discard-status.",
      });
    }
  }

  read(): Uint8Array | undefined {
    return this.#current && Buffer.from(format(this.#current));
  }

  /** Keeps only the timeline: a WAL position would refuse a primary that was restored on purpose. */
  write(text: string): void {
    const { server, lineage } = parsePrimaryRecord(text);
    // Only an operator's attach returns to an older timeline.
    if (supersedes(this.#current?.lineage, lineage)) this.remove();
    this.#current = { server, lineage };
    const [path, content] = [this.#pathOf(server), format(this.#current)];
    if (path !== undefined && readText(path) !== content)
      statusStore(path, `${path}.${process.pid}`).write(content);
  }

  remove(): void {
    this.#current = undefined;
    for (const record of this.#saved()) this.#delete(record);
  }

  #saved(): readonly ServerTimeline[] {
    return this.#cluster.servers.flatMap((server) => {
      const path = this.#pathOf(server);
      try {
        return path === undefined ? [] : parsePrimaryRecord(readText(path) ?? "");
      } catch {
        return []; // missing or invalid
      }
    });
  }

  #delete({ server }: ServerTimeline): void {
    const path = this.#pathOf(server);
    if (path !== undefined) rmSync(path, { force: true });
  }

  #pathOf(server: string): string | undefined {
    if (this.#directory === undefined) return undefined;
    return join(this.#directory, `primary_${encodeURIComponent(server).replaceAll("%3A", ":")}`);
  }
}

const format = ({ server, lineage }: ServerTimeline): string =>
  formatPrimaryRecord({ server, lineage, lsn: undefined });
