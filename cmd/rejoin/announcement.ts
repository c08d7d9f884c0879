/**
 * Two stopped servers cannot query each other. One that waits for its start therefore keeps a query
 * running on the standbys, where the other reads its timeline from pg_stat_activity.
 */
import { setTimeout as delay } from "node:timers/promises";
import type { WaitingServer } from "../../core/failover/recovery/rejoin_start.ts";
import type { Conninfo } from "../../core/failover/servers/conninfo.ts";
import type { Programs } from "./programs.ts";

const PREFIX = "SELECT pg_catalog.pg_sleep(1) -- pgpool rejoin is waiting: ";
const RETRY_DELAY_MS = 500;
/** Half the duration of the query. */
const OFFSET_MS = 500;

/** Other users' sessions do not count, since any user can run such a query. */
const waitingSql = `SELECT pg_catalog.substr(query, ${PREFIX.length + 1}) FROM pg_catalog.pg_stat_activity
  WHERE usename = SESSION_USER AND state = 'active' AND pg_catalog.starts_with(query, '${PREFIX}')`;

export async function queryWaitingServers(
  programs: Programs,
  standby: Conninfo,
): Promise<WaitingServer[]> {
  const rows = await programs.query(standby, waitingSql);
  return rows.map(([text = ""]) => {
    const [systemIdentifier = "", timeline, name = ""] = text.split(" ");
    return { systemIdentifier, timeline: Number(timeline), name: decodeURIComponent(name) };
  });
}

export class Announcement {
  readonly #programs: Programs;
  readonly #sql: string;
  /** By the name of the standby. */
  readonly #loops = new Map<string, Promise<unknown>>();
  #isStopped = false;

  constructor(programs: Programs, { systemIdentifier, timeline, name }: WaitingServer) {
    this.#programs = programs;
    this.#sql = `${PREFIX}${systemIdentifier} ${timeline} ${encodeURIComponent(name)}`;
  }

  startOn(name: string, standby: Conninfo): void {
    if (this.#loops.has(name)) return;
    // The second loop covers the gaps in which the first restarts psql.
    const loops = [this.#repeat(standby), delay(OFFSET_MS).then(() => this.#repeat(standby))];
    this.#loops.set(name, Promise.all(loops));
  }

  /** Resolves when no standby shows the announcement. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#isStopped = true;
    await Promise.all(this.#loops.values());
  }

  async #repeat(standby: Conninfo): Promise<void> {
    while (!this.#isStopped)
      await this.#programs.query(standby, this.#sql).catch(() => delay(RETRY_DELAY_MS));
  }
}
