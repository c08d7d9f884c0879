/** The PCP login that `pgpool init` saves beside pgpool.conf. */
import { accessSync, constants, existsSync, readFileSync } from "node:fs";
import { dirname, join, resolve } from "node:path";
import { examineConfig } from "../../core/config/load.ts";
import { defaultConfigDir } from "../cli/default_paths.ts";
import { configSource, unreadableFile } from "../cli/load_config.ts";
import type { ConnectionValues } from "./connect.ts";

const passfileOf = (configFile: string): string => join(dirname(configFile), "pcppass");

function isReadable(path: string): boolean {
  try {
    accessSync(path, constants.R_OK);
    return true;
  } catch {
    return false;
  }
}

/**
 * The pgpool.conf of the current or the default directory, if `pgpool init` wrote a login there.
 * Another user's files are skipped, so that ~/.pcppass still applies.
 */
export const findInitConfig = (): string | undefined =>
  [".", defaultConfigDir()]
    .map((directory) => resolve(directory, "pgpool.conf"))
    .find((file) => isReadable(file) && isReadable(passfileOf(file)));

/** @throws ConfigError if `configFile` is unreadable */
export function localLogin(configFile: string): {
  readonly values: ConnectionValues;
  readonly passfile: string | undefined;
} {
  const unreadable = unreadableFile(configFile);
  if (unreadable !== undefined) throw unreadable;
  const { pcp_socket_dir, pcp_port } = examineConfig(configSource(configFile)).config;
  const address = { host: pcp_socket_dir[0] ?? "localhost", port: String(pcp_port) };
  const passfile = passfileOf(configFile);
  if (!existsSync(passfile)) return { values: address, passfile: undefined };
  const [, , username] = readFileSync(passfile, "utf8").split(":");
  return { values: { ...address, ...(username && { username }) }, passfile };
}
