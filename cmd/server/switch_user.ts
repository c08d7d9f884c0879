/** Switches to run_as_user at startup, and handles the files that only root can read. */
import { directoryOf, resolvePath } from "../../core/config/path.ts";
import type { Config } from "../../core/config/schema.ts";
import { findAccountByName } from "../cli/account.ts";
import { type ConfigLocation, configSource, unreadableFile } from "../cli/load_config.ts";
import { type PreloadedTls, preloadTls } from "./auth/preloaded_tls.ts";
import { transferOwnership } from "./process/file_owner.ts";
import { logFilePath } from "./process/log_destination.ts";
import { dropPrivileges } from "./process/privileges.ts";

/**
 * Does nothing unless the process runs as root.
 *
 * @throws ConfigError if the user cannot read a configuration file, which reloads and workers need
 */
export function switchUser(
  config: Config,
  { configFile, input }: ConfigLocation,
): PreloadedTls | undefined {
  if (config.run_as_user === "" || process.geteuid?.() !== 0) return undefined;
  const tls = preloadTls(config, (name) => resolvePath(directoryOf(configFile), name));
  const texts = configSource(configFile, input).converted?.texts ?? [];
  const readAsRoot = [...texts].flatMap(([path, text]) => (text === undefined ? [] : path));
  const account = findAccountByName(config.run_as_user);
  if (config.logging_collector && account !== undefined)
    transferOwnership(logFilePath(config, directoryOf(configFile), Date.now()), account);
  dropPrivileges(config.run_as_user);
  for (const path of [configFile, ...readAsRoot]) {
    const error = tls.has(path) ? undefined : unreadableFile(path, input);
    if (error !== undefined) throw error;
  }
  return tls;
}
