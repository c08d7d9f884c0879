/** SIGINT handling that accounts for the npm launcher, bin/pgpool.js. */

const DUPLICATE_WITHIN_MS = 500;
const LAUNCHER_POLL_MS = 1000;

const { PGPOOL_LAUNCHER_PID } = process.env;
const isChildOfLauncher = (): boolean => process.ppid === Number(PGPOOL_LAUNCHER_PID);

/** Calls `handler` once per Ctrl-C, and when the launcher is killed. */
export function onInterrupt(handler: () => void): void {
  if (!isChildOfLauncher()) {
    process.on("SIGINT", handler);
    return;
  }
  let handledAt: number | undefined;
  // Ctrl-C arrives twice: from the terminal, and forwarded by the launcher.
  process.on("SIGINT", () => {
    if (handledAt !== undefined && performance.now() - handledAt < DUPLICATE_WITHIN_MS) return;
    handler();
    handledAt = performance.now();
  });
  const timer = setInterval(() => {
    if (isChildOfLauncher()) return;
    clearInterval(timer);
    if (handledAt === undefined) handler();
  }, LAUNCHER_POLL_MS).unref();
}
