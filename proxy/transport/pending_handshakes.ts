/**
 * Keeps Bun's event loop running during a burst of TLS handshakes. Bun advances five handshakes per
 * iteration and defers the rest, but does not wake up for them.
 */
import { preciseSleep } from "./precise_timer.ts";

const HANDSHAKES_PER_ITERATION = 5;
const WAKE_INTERVAL_MS = 1;

let pendingCount = 0;
let isWaking = false;

export function trackHandshake(handshake: Promise<void>): Promise<void> {
  const onSettled = () => pendingCount--;
  handshake.then(onSettled, onSettled);
  if (++pendingCount > HANDSHAKES_PER_ITERATION && !isWaking) void wakeUntilSettled();
  return handshake;
}

async function wakeUntilSettled(): Promise<void> {
  isWaking = true;
  while (pendingCount > 0) await preciseSleep(WAKE_INTERVAL_MS);
  isWaking = false;
}
