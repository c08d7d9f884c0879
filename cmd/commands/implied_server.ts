/**
 * Finds the server that `check`, `doctor`, `reload`, `stop` and `upgrade` mean without -f. Like
 * `pcp`, they leave scripts alone: nothing here applies if the default configuration has a server.
 */
import { existsSync } from "node:fs";
import { serverRule } from "../../core/config/checks.ts";
import { examineConfig } from "../../core/config/load.ts";
import { type LocalServer, listLocalServers, onlyServer } from "../cli/control_socket.ts";
import {
  type ConfigLocation,
  type ConfigOptions,
  configSource,
  locateConfig,
} from "../cli/load_config.ts";
import { findInitConfig, isSelected } from "../pcp/local_login.ts";

/** Adds -f for the pgpool.conf that `pgpool init` wrote to the current directory. */
export async function withInitConfig<V extends ConfigOptions>(values: V): Promise<V> {
  const file = namesServer(values) ? undefined : findInitConfig();
  return file !== undefined && (await isSelected(file))
    ? { ...values, "config-file": file }
    : values;
}

/** This user's pgpool that was started from URLs. @throws ConfigError if there are several */
export async function findUrlServer(values: ConfigOptions): Promise<LocalServer | undefined> {
  if (namesServer(values)) return undefined;
  return onlyServer(await listLocalServers(process.env, values.set));
}

function namesServer(values: ConfigOptions): boolean {
  if (values["config-file"] !== undefined) return true;
  const location = locateConfig(values);
  const hasPidFile = location.input.overrides.some(({ name }) => name === "pid_file_name");
  return hasPidFile || !isUnconfigured(location);
}

export function isUnconfigured({ configFile, input }: ConfigLocation): boolean {
  const { config, configErrors } = examineConfig(configSource(configFile, input));
  const isBroken = configErrors.length > 0 && existsSync(configFile);
  return !isBroken && serverRule(config, configFile) !== undefined;
}
