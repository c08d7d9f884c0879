/** Loads configurations from texts: `/etc/pgpool.conf` and other files that a test adds. */

import { ConfigError } from "../../../core/base/errors.ts";
import { type Loaded, loadConfig } from "../../../core/config/load.ts";

export const FILE = "/etc/pgpool.conf";

export const source = (text: string | undefined, others: Record<string, string> = {}) => ({
  file: FILE,
  readFile: (path: string) => (path === FILE ? text : others[path]),
  osHostname: "here",
  socketDirectory: "/run/postgresql",
});

export const load = (text: string | undefined, others: Record<string, string> = {}): Loaded =>
  loadConfig(source(text, others));

/** Returns the exception of `run`, which must be a ConfigError. */
export function errorOf(run: () => unknown): ConfigError {
  try {
    run();
  } catch (error) {
    if (error instanceof ConfigError) return error;
    throw error;
  }
  throw new Error("nothing was thrown");
}
