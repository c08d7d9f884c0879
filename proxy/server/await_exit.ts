/** Closes a connection to make room on a full server, which counts it until its process has ended. */
import { withTimeoutOr } from "../../core/base/timer.ts";
import type { Backend } from "./backend.ts";

const EXIT_TIMEOUT_MS = 1000;

export async function terminateAndAwaitExit(backend: Backend): Promise<void> {
  const exited = new Promise((resolve) => backend.terminate(resolve));
  await withTimeoutOr(exited, EXIT_TIMEOUT_MS, undefined);
}
