/** The clock by which an engine measures idle times, life times and waits. */
import type { Clock } from "../../core/base/ports.ts";

/**
 * Begins at the time of day, and goes on steadily when the machine's clock is set. A worker passes how far the time of
 * day is ahead of the main process's clock, so that all processes can compare their times.
 */
export function engineClock(behindMs = 0): Clock {
  const origin = Date.now() - behindMs - performance.now();
  return () => Math.floor(origin + performance.now());
}
