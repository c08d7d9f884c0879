/** Limits how often one server's `PlanChecksum` is read, since that takes about 60 ms with 10,000 tables. */
import type { PlanChecksum } from "./plan_checksum.ts";

const ROWS_PER_INTERVAL_MS = 25;
/** Up to this interval, every check for migrations reads the checksum. */
const NEGLIGIBLE_INTERVAL_MS = 100;
/** How far the extra reads after DDL may be ahead of one per interval. */
const BURST_MS = 15_000;

export class PlanChecksumCache {
  #checksum: PlanChecksum | undefined;
  #readAt = Number.NEGATIVE_INFINITY;
  #nextExtraReadAt = Number.NEGATIVE_INFINITY;

  get hasObjects(): boolean {
    return this.#checksum?.hasObjects === true;
  }

  /** Returns whether a check that starts now reads the checksum. */
  begin(now: number, isAfterDdl: boolean): boolean {
    const interval = (this.#checksum?.size ?? 0) / ROWS_PER_INTERVAL_MS;
    if (interval <= NEGLIGIBLE_INTERVAL_MS || now - this.#readAt >= interval) return true;
    if (!isAfterDdl || this.#nextExtraReadAt - now > BURST_MS) return false;
    this.#nextExtraReadAt = Math.max(this.#nextExtraReadAt, now) + interval;
    return true;
  }

  /** Returns whether plans must be discarded. `readAt` is when the read started. */
  install(checksum: PlanChecksum | undefined, readAt: number): boolean {
    if (checksum === undefined || readAt < this.#readAt) return false;
    const hasChanged = this.#checksum !== undefined && checksum.value !== this.#checksum.value;
    this.#checksum = checksum;
    this.#readAt = readAt;
    return hasChanged;
  }
}
