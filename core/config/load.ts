/**
 * Loads pgpool.conf at startup; see reload.ts for reloads. The caller supplies file access and logs
 * the returned messages.
 */

import { ConfigError } from "../base/errors.ts";
import type { LogSeverity } from "../base/ports.ts";
import { buildConfig } from "./build.ts";
import { findViolations, parseNodeId, serverWarning, type Violation } from "./checks.ts";
import {
  ConfigFileError,
  type ConfigMessage,
  contextOf,
  parseConfFile,
  type ReadFile,
  type Setting,
} from "./conf_file.ts";
import { translateNames } from "./legacy.ts";
import { translateWatchdog } from "./legacy_watchdog.ts";
import { AUTO_NODE_ID, findLocalNodeId } from "./node_id.ts";
import { resolveOverrides } from "./overrides.ts";
import { directoryOf, resolvePath } from "./path.ts";
import { type Pools, readPoolsFile } from "./pools/pools_file.ts";
import type { Config, PgbouncerMode } from "./schema.ts";
import { keyOf, readSetting, type SettingEntry, type Settings, targetOf } from "./settings.ts";
import { suggestParameter } from "./suggestions.ts";
import { isUnimplemented } from "./unimplemented.ts";
import { initialValue } from "./value.ts";

export type ConfigSource = {
  /** Path of pgpool.conf. pgpool_node_id is read from the same directory. */
  readonly file: string;
  readonly readFile: ReadFile;
  /** Replaces the contents of `file`, when that is not a pgpool.conf. */
  readonly builtIn?: readonly Setting[] | undefined;
  readonly converted?: Converted;
  /** These take precedence over the file. */
  readonly overrides?: readonly Setting[];
  /** The local host name, for 4.1 files with an empty wd_hostname. */
  readonly osHostname: string;
  /** Whether a host name or address is this host's, for `auto` in pgpool_node_id. */
  readonly isLocalHost?: (host: string) => boolean;
  /** Replaces pgpool_node_id. */
  readonly nodeId?: number | undefined;
  /** Replaces an empty backend_hostnameN. Default: `/tmp`, as in PostgreSQL. */
  readonly socketDirectory?: string;
};

/** What a pgbouncer.ini yields besides parameters; see pgbouncer_mode.ts. */
export type Converted = {
  readonly mode: PgbouncerMode;
  readonly pools: Pools;
  /** The settings for the address of backend 0. */
  readonly address: readonly Setting[];
  /** The contents of pool_hba.conf and pool_ident.conf. */
  readonly rules: { readonly hba: string; readonly ident: string };
  readonly warnings: readonly ConfigMessage[];
  readonly configErrors: readonly ConfigError[];
  /** The files that were read, by path. */
  readonly texts: ReadonlyMap<string, string | undefined>;
  /** From console SET commands since the last reload. */
  readonly consoleSettings: readonly Setting[];
};

/** A configuration, with the settings that a later reload needs. */
export type Loaded = {
  readonly config: Config;
  readonly messages: readonly ConfigMessage[];
  /** Only for `reloadConfig`. */
  readonly settings: Settings;
  readonly converted?: Converted | undefined;
};

/** The configuration built from the valid lines, plus the errors. */
type CheckedConfig = Loaded & { readonly configErrors: readonly ConfigError[] };

/**
 * Loads the configuration at startup. An unreadable file yields the defaults and a warning, since
 * some tools need only one parameter.
 *
 * @throws ConfigError for the first error; a ConfigFileError if it has a line
 */
export function loadConfig(source: ConfigSource): Loaded {
  const { configErrors, ...loaded } = examineConfig(source);
  if (configErrors[0] !== undefined) throw configErrors[0];
  return loaded;
}

/** Loads the configuration and collects all errors. */
export function examineConfig(source: ConfigSource): CheckedConfig {
  const { settings: lines, configErrors, messages, derivedNodeId, isRead } = readLines(source);
  const settings = new Map<string, SettingEntry>();
  for (const line of lines) {
    const assignment = attempt(configErrors, () => readSetting(line));
    if (assignment === undefined) continue;
    messages.push(...(assignment === "unknown" ? [unknownName(line)] : assignment.messages));
    if (assignment !== "unknown") settings.set(keyOf(assignment.target), assignment.entry);
  }
  messages.push(
    ...emptyHostnames(settings, socketDirectoryOf(source)),
    ...missingPorts(settings, configErrors),
  );
  const usesWatchdog = settings.get("use_watchdog")?.value === true;
  const config = buildConfig(settings, {
    socketDirectory: socketDirectoryOf(source),
    pgbouncer: source.converted?.mode,
    pools: readPools(source, settings, configErrors),
    pgpoolNodeId: usesWatchdog
      ? attempt(configErrors, () => localNodeId(source, settings, derivedNodeId))
      : undefined,
  });
  if (isRead)
    configErrors.push(...findViolations(config).map((rule) => withLocation(rule, settings)));
  const noServer = serverWarning(config, source.file);
  if (noServer !== undefined) messages.push(toMessage("WARNING", noServer));
  messages.push(...unimplementedWarnings([...settings.keys()], settings));
  const { converted } = source;
  // The loader's errors would repeat those of a failed conversion.
  const errors = converted?.configErrors.length ? converted.configErrors : configErrors;
  return { config, messages, settings, converted, configErrors: byLine(errors) };
}

/** Reads pools_file if it is set, and appends its errors to `configErrors`. */
export function readPools(
  source: ConfigSource,
  settings: Settings,
  configErrors: ConfigError[],
): Pools | undefined {
  const setting = settings.get("pools_file");
  if (setting === undefined || setting.text === "") return source.converted?.pools;
  const file = resolvePath(directoryOf(source.file), setting.text);
  const checked = readPoolsFile(file, source.readFile, setting.location);
  configErrors.push(...checked.configErrors);
  return checked.pools;
}

/** Sorts by file and line, with unlocated errors last. */
function byLine(configErrors: readonly ConfigError[]): readonly ConfigError[] {
  const files = [...new Set(configErrors.map((error) => locationOf(error).file))];
  const rank = (error: ConfigError) => {
    const { file, line } = locationOf(error);
    return file === undefined ? Infinity : files.indexOf(file) * LINES_MAX + line;
  };
  return configErrors.toSorted((a, b) => (rank(a) === rank(b) ? 0 : rank(a) - rank(b)));
}

const LINES_MAX = 2 ** 32;
const locationOf = (error: ConfigError): { readonly file?: string; readonly line: number } =>
  error instanceof ConfigFileError ? error : { line: 0 };

/** Calls `read`, appending any ConfigError to `errors`. */
function attempt<T>(configErrors: ConfigError[], read: () => T): T | undefined {
  try {
    return read();
  } catch (error) {
    if (!(error instanceof ConfigError)) throw error;
    configErrors.push(error);
    return undefined;
  }
}

/** Adds the line that sets the parameter, if there is one. */
export function withLocation({ error, parameter }: Violation, settings: Settings): ConfigError {
  const location = settings.get(parameter)?.location;
  return location === undefined
    ? error
    : new ConfigFileError(error.message, { ...location, parameter }, error);
}

type Lines = {
  readonly settings: readonly Setting[];
  readonly configErrors: ConfigError[];
  readonly messages: ConfigMessage[];
  /** The local node id for a 4.1 configuration without pgpool_node_id. */
  readonly derivedNodeId: number | undefined;
  readonly isRead: boolean;
};

/** Reads the lines of the file, with old names translated, followed by the overrides. */
export function readLines(source: ConfigSource): Lines {
  const parsed =
    source.builtIn === undefined
      ? parseConfFile(source.file, source.readFile)
      : {
          settings: source.builtIn,
          configErrors: source.converted?.configErrors ?? [],
          isRead: true,
        };
  const overrides = resolveOverrides(source.overrides ?? [], parsed.settings);
  const names = translateNames(parsed.settings);
  const watchdog = translateWatchdog(names.settings, {
    osHostname: source.osHostname,
    nodeIdText: source.readFile(nodeIdPath(source)),
  });
  return {
    settings: [...watchdog.settings, ...overrides.settings],
    configErrors: [...parsed.configErrors, ...names.configErrors, ...overrides.configErrors],
    messages: [
      ...(parsed.isRead ? [] : [cannotOpen(source.file)]),
      ...(source.converted?.warnings ?? []),
      ...names.messages,
      ...watchdog.messages,
    ],
    derivedNodeId: watchdog.derivedNodeId,
    isRead: parsed.isRead,
  };
}

const cannotOpen = (file: string): ConfigMessage => ({
  severity: "WARNING",
  message: `could not open configuration file: "${file}"`,
  detail: "using default configuration parameter values",
});

/** Reads pgpool_node_id, which is optional only for 4.1 configurations. */
function localNodeId(
  source: ConfigSource,
  settings: Settings,
  derived: number | undefined,
): number {
  if (source.nodeId !== undefined) return source.nodeId;
  const text = source.readFile(nodeIdPath(source));
  if (text?.trim() === AUTO_NODE_ID) {
    const members = [...settings].flatMap(([key, { text: hostname }]) => {
      const id = /^hostname(\d+)$/.exec(key)?.[1];
      return id === undefined ? [] : { id: Number(id), hostname };
    });
    return findLocalNodeId(nodeIdPath(source), members, source.isLocalHost ?? (() => false));
  }
  return text === undefined && derived !== undefined
    ? derived
    : parseNodeId(nodeIdPath(source), text);
}

const nodeIdPath = (source: ConfigSource): string =>
  resolvePath(directoryOf(source.file), "pgpool_node_id");
export const socketDirectoryOf = (source: ConfigSource): string => source.socketDirectory ?? "/tmp";

/** Pgpool-II reports this at level INFO, which is usually not logged. */
export function unknownName(setting: Setting): ConfigMessage {
  const suggestion = suggestParameter(setting.name);
  return {
    severity: "WARNING",
    message: `unrecognized configuration parameter "${setting.name}"`,
    hint: suggestion === undefined ? undefined : `Perhaps you meant "${suggestion}".`,
    context: contextOf(setting),
  };
}

function emptyHostnames(settings: Settings, socketDirectory: string): readonly ConfigMessage[] {
  const ports = [...settings.keys()].flatMap(
    (key) => /^backend_port([0-9]+)$/.exec(key)?.[1] ?? [],
  );
  return ports
    .filter((index) => (settings.get(`backend_hostname${index}`)?.value ?? "") === "")
    .map((index) => ({
      severity: "LOG",
      message: "initializing pool configuration",
      detail: `empty backend_hostname${index}, use PostgreSQL's default unix socket path (${socketDirectory})`,
    }));
}

/** Warns that a host without a port is unused. An invalid port is reported separately. */
function missingPorts(
  settings: Settings,
  configErrors: readonly ConfigError[],
): readonly ConfigMessage[] {
  const invalid = configErrors.map((error) => error instanceof ConfigFileError && error.parameter);
  return [...settings].flatMap(([key, { value, location }]) => {
    const index = /^backend_hostname([0-9]+)$/.exec(key)?.[1];
    if (index === undefined || value === "") return [];
    const port = `backend_port${index}`;
    if (settings.has(port) || invalid.includes(port)) return [];
    const message = `backend ${index} is not used: backend_port${index} is not set`;
    return [{ severity: "WARNING", message, context: contextOf(location) }];
  });
}

/** One warning for each parameter, even if it is set for several nodes. */
export function unimplementedWarnings(
  keys: readonly string[],
  settings: Settings,
): readonly ConfigMessage[] {
  const messages = new Map<string, ConfigMessage>();
  for (const key of keys) {
    const target = targetOf(key);
    const entry = settings.get(key);
    if (target === undefined || entry === undefined || !isUnimplemented(target.name)) continue;
    if (String(entry.value) === String(initialValue(target.name, target.row))) continue;
    messages.set(target.name, {
      severity: "WARNING",
      message: `parameter "${target.name}" is accepted, but has no effect in this version`,
      context: contextOf(entry.location),
    });
  }
  return [...messages.values()];
}

/** Converts an error to a log message, with its line as context. */
export function toMessage(severity: LogSeverity, error: ConfigError): ConfigMessage {
  const { message, detail, hint } = error;
  if (!(error instanceof ConfigFileError)) return { severity, message, detail, hint };
  return { severity, message, detail, hint, context: contextOf(error) };
}
