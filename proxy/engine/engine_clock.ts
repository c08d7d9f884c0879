/** The engine's clock for idle times, lifetimes and waits. */
import type { Clock } from "../../core/base/ports.ts";

/**
 * Monotonic, starting at wall-clock time. A worker passes the main process's offset from the wall
 * clock, so timestamps are comparable across processes.
 */
export function engineClock(behindMs = 0): Clock {
  const origin = Date.now() - behindMs - performance.now();
  return () => Math.floor(origin + performance.now());
}
