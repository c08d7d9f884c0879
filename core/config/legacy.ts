/**
 * Translates obsolete Pgpool-II parameter names (4.1 and some later releases) before validation.
 * See legacy_watchdog.ts for the watchdog.
 */

import { ConfigError } from "../base/errors.ts";
import type { ClusteringMode } from "../base/state.ts";
import { ConfigFileError, type ConfigMessage, type Setting } from "./conf_file.ts";
import type { EnumParam } from "./parameters/param.ts";
import { parseBool, parseValue, tryParseBool } from "./value.ts";

/** `since` is the first release with the new name. */
export const RENAMED: {
  readonly [old: string]: {
    readonly to: string;
    readonly since: "4.0" | "4.2" | "4.3.1" | "4.4" | "4.7";
  };
} = {
  fail_over_on_backend_error: { to: "failover_on_backend_error", since: "4.0" },
  black_function_list: { to: "write_function_list", since: "4.2" },
  white_function_list: { to: "read_only_function_list", since: "4.2" },
  black_query_pattern_list: { to: "primary_routing_query_pattern_list", since: "4.2" },
  black_memqcache_table_list: { to: "cache_unsafe_memqcache_table_list", since: "4.2" },
  white_memqcache_table_list: { to: "cache_safe_memqcache_table_list", since: "4.2" },
  follow_master_command: { to: "follow_primary_command", since: "4.2" },
  wd_initial_node_showup_time: { to: "wd_no_show_node_removal_timeout", since: "4.3.1" },
  delegate_IP: { to: "delegate_ip", since: "4.4" },
  socket_dir: { to: "unix_socket_directories", since: "4.4" },
  logdir: { to: "work_dir", since: "4.7" },
};

/** The switches that backend_clustering_mode replaced. */
export const MODE_SWITCHES = ["replication_mode", "master_slave_mode", "master_slave_sub_mode"];

export type Translation = {
  readonly settings: readonly Setting[];
  readonly messages: readonly ConfigMessage[];
};

/**
 * Renames parameters and derives the clustering mode. The new name wins if both are set. The legacy
 * mode switches are removed, and `errors` reports problems with them.
 */
export function translateNames(
  settings: readonly Setting[],
): Translation & { readonly configErrors: readonly ConfigFileError[] } {
  const given = new Set(settings.map((setting) => setting.name));
  const messages: ConfigMessage[] = [];
  const translated: Setting[] = [];
  for (const setting of settings) {
    const renamed = Object.hasOwn(RENAMED, setting.name) ? RENAMED[setting.name] : undefined;
    if (renamed === undefined) {
      if (!MODE_SWITCHES.includes(setting.name)) translated.push(setting);
      continue;
    }
    messages.push({
      severity: "WARNING",
      message: `${setting.name} is changed to ${renamed.to}`,
      hint: `use ${renamed.to} instead`,
    });
    if (!given.has(renamed.to)) translated.push({ ...setting, name: renamed.to });
  }
  try {
    return {
      settings: [...translated, ...(clusteringMode(settings, given) ?? [])],
      messages,
      configErrors: [],
    };
  } catch (error) {
    if (!(error instanceof ConfigFileError)) throw error;
    return { settings: translated, messages, configErrors: [error] };
  }
}

/** The current equivalent of the 4.1 mode switches. */
function clusteringMode(
  settings: readonly Setting[],
  given: ReadonlySet<string>,
): readonly Setting[] | undefined {
  if (given.has("backend_clustering_mode")) return undefined;
  const switches = settings.filter((setting) => MODE_SWITCHES.includes(setting.name));
  const last = switches.at(-1);
  if (last === undefined) {
    // With no switch, a 4.1 file means raw mode and a newer file uses the current default.
    const legacySetting = settings.find((setting) => RENAMED[setting.name]?.since === "4.2");
    return legacySetting && [{ ...legacySetting, name: "backend_clustering_mode", value: "raw" }];
  }
  const mode: Setting = { ...last, name: "backend_clustering_mode", value: modeOf(switches, last) };
  if (mode.value !== "native_replication") return [mode];
  const quorum = settings.findLast(({ name }) => name === "failover_when_quorum_exists");
  if (quorum !== undefined && tryParseBool(quorum.value) === true) {
    throw new ConfigFileError(
      "invalid configuration, failover_when_quorum_exists is not allowed in native replication mode",
      { file: quorum.file, line: quorum.line, parameter: quorum.name },
    );
  }
  // It defaulted to off under replication_mode.
  return [mode, { ...last, name: "failover_when_quorum_exists", value: "off" }];
}

const SUB_MODE: EnumParam = {
  type: "enum",
  initial: "stream",
  values: ["slony", "stream", "logical"],
  context: "restart",
  brief: "",
};

function modeOf(switches: readonly Setting[], at: Setting): ClusteringMode {
  const read = <T>(name: string, initial: string, parse: (text: string) => T): T => {
    const setting = switches.findLast((candidate) => candidate.name === name);
    try {
      return parse(setting?.value ?? initial);
    } catch (error) {
      if (!(error instanceof ConfigError)) throw error;
      const { file, line } = setting ?? at;
      throw new ConfigFileError(error.message, { file, line, parameter: name }, error);
    }
  };
  const on = (name: string) => read(name, "off", (text) => parseBool(name, text));
  const replication = on("replication_mode");
  const masterSlave = on("master_slave_mode");
  if (replication && masterSlave) {
    throw new ConfigFileError(
      "invalid configuration, replication_mode and master_slave_mode cannot both be on",
      { file: at.file, line: at.line, parameter: at.name },
      { hint: "Set backend_clustering_mode instead of both." },
    );
  }
  const subMode = read("master_slave_sub_mode", "stream", (text) =>
    parseValue("master_slave_sub_mode", SUB_MODE, text),
  );
  if (replication) return "native_replication";
  if (!masterSlave) return "raw";
  switch (subMode.value) {
    case "logical":
      return "logical_replication";
    case "slony":
      return "slony";
    default:
      return "streaming_replication";
  }
}
