/**
 * Loads pgpool.conf at startup; see reload.ts for reloads. The caller supplies file access and logs
 * the returned messages.
 */

import { ConfigError } from "../base/errors.ts";
import type { LogSeverity } from "../base/ports.ts";
import { buildConfig } from "./build.ts";
import { type BrokenRule, brokenRules, parseNodeId, serverWarning } from "./checks.ts";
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
import { isNotBuilt } from "./not_built.ts";
import { resolveOverrides } from "./overrides.ts";
import { directoryOf, resolvePath } from "./path.ts";
import type { Config } from "./schema.ts";
import {
  type Given,
  keyOf,
  nearestName,
  readSetting,
  type Settings,
  targetOf,
} from "./settings.ts";
import { initialValue } from "./value.ts";

export type ConfigSource = {
  /** Path of pgpool.conf. pgpool_node_id is read from the same directory. */
  readonly file: string;
  readonly readFile: ReadFile;
  /** Replaces the contents of `file`, when pgpool runs without one. */
  readonly builtIn?: readonly Setting[] | undefined;
  /** These take precedence over the file. */
  readonly overrides?: readonly Setting[];
  /** The local host name, for 4.1 files with an empty wd_hostname. */
  readonly osHostname: string;
  /** Replaces an empty backend_hostnameN. Default: `/tmp`, as in PostgreSQL. */
  readonly socketDirectory?: string;
};

/** A configuration, with the settings that a later reload needs. */
export type Loaded = {
  readonly config: Config;
  readonly messages: readonly ConfigMessage[];
  /** Only for `reloadConfig`. */
  readonly settings: Settings;
};

/** The configuration built from the valid lines, plus the errors. */
type Examined = Loaded & { readonly mistakes: readonly ConfigError[] };

/**
 * Loads the configuration at startup. An unreadable file yields the defaults and a warning, since
 * some tools need only one parameter.
 *
 * @throws ConfigError for the first error; a ConfigFileError if it has a line
 */
export function loadConfig(source: ConfigSource): Loaded {
  const { mistakes, ...loaded } = examineConfig(source);
  if (mistakes[0] !== undefined) throw mistakes[0];
  return loaded;
}

/** Loads the configuration and collects all errors. */
export function examineConfig(source: ConfigSource): Examined {
  const { settings: lines, mistakes, messages, derivedNodeId, isRead } = readLines(source);
  const settings = new Map<string, Given>();
  for (const line of lines) {
    const assignment = attempt(mistakes, () => readSetting(line));
    if (assignment === undefined) continue;
    messages.push(...(assignment === "unknown" ? [unknownName(line)] : assignment.messages));
    if (assignment !== "unknown") settings.set(keyOf(assignment.target), assignment.given);
  }
  messages.push(
    ...emptyHostnames(settings, socketDirectoryOf(source)),
    ...missingPorts(settings, mistakes),
  );
  const usesWatchdog = settings.get("use_watchdog")?.value === true;
  const config = buildConfig(settings, {
    socketDirectory: socketDirectoryOf(source),
    pgpoolNodeId: usesWatchdog
      ? attempt(mistakes, () => ownNodeId(source, derivedNodeId))
      : undefined,
  });
  if (isRead) mistakes.push(...brokenRules(config).map((rule) => placed(rule, settings)));
  const idle = serverWarning(config, source.file);
  if (idle !== undefined) messages.push(toMessage("WARNING", idle));
  messages.push(...notBuilt([...settings.keys()], settings));
  return { config, messages, settings, mistakes: byLine(mistakes) };
}

/** Sorts by file and line, with unlocated errors last. */
function byLine(mistakes: readonly ConfigError[]): readonly ConfigError[] {
  const files = [...new Set(mistakes.map((error) => placeOf(error).file))];
  const rank = (error: ConfigError) => {
    const { file, line } = placeOf(error);
    return file === undefined ? Infinity : files.indexOf(file) * LINES_MAX + line;
  };
  return mistakes.toSorted((a, b) => (rank(a) === rank(b) ? 0 : rank(a) - rank(b)));
}

const LINES_MAX = 2 ** 32;
const placeOf = (error: ConfigError): { readonly file?: string; readonly line: number } =>
  error instanceof ConfigFileError ? error : { line: 0 };

/** Calls `read`, appending any ConfigError to `errors`. */
function attempt<T>(mistakes: ConfigError[], read: () => T): T | undefined {
  try {
    return read();
  } catch (error) {
    if (!(error instanceof ConfigError)) throw error;
    mistakes.push(error);
    return undefined;
  }
}

/** Adds the line that sets the parameter, if there is one. */
export function placed({ error, parameter }: BrokenRule, settings: Settings): ConfigError {
  const place = settings.get(parameter)?.place;
  return place === undefined
    ? error
    : new ConfigFileError(error.message, { ...place, parameter }, error);
}

type Lines = {
  readonly settings: readonly Setting[];
  readonly mistakes: ConfigError[];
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
      : { settings: source.builtIn, mistakes: [], isRead: true };
  const overrides = resolveOverrides(source.overrides ?? [], parsed.settings);
  const names = translateNames(parsed.settings);
  const watchdog = translateWatchdog(names.settings, {
    osHostname: source.osHostname,
    nodeIdText: source.readFile(nodeIdPath(source)),
  });
  return {
    settings: [...watchdog.settings, ...overrides.settings],
    mistakes: [...parsed.mistakes, ...names.mistakes, ...overrides.mistakes],
    messages: [
      ...(parsed.isRead ? [] : [cannotOpen(source.file)]),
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
function ownNodeId(source: ConfigSource, derived: number | undefined): number {
  const text = source.readFile(nodeIdPath(source));
  return text === undefined && derived !== undefined
    ? derived
    : parseNodeId(nodeIdPath(source), text);
}

const nodeIdPath = (source: ConfigSource): string =>
  resolvePath(directoryOf(source.file), "pgpool_node_id");
export const socketDirectoryOf = (source: ConfigSource): string => source.socketDirectory ?? "/tmp";

/** Pgpool-II reports this at level INFO, which is usually not logged. */
export function unknownName(setting: Setting): ConfigMessage {
  const meant = nearestName(setting.name);
  return {
    severity: "WARNING",
    message: `unrecognized configuration parameter "${setting.name}"`,
    hint: meant === undefined ? undefined : `Perhaps "${meant}" is meant.`,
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
  mistakes: readonly ConfigError[],
): readonly ConfigMessage[] {
  const wrong = mistakes.map((error) => error instanceof ConfigFileError && error.parameter);
  return [...settings].flatMap(([key, { value, place }]) => {
    const index = /^backend_hostname([0-9]+)$/.exec(key)?.[1];
    if (index === undefined || value === "") return [];
    const port = `backend_port${index}`;
    if (settings.has(port) || wrong.includes(port)) return [];
    const message = `backend ${index} is not used: backend_port${index} is not set`;
    return [{ severity: "WARNING", message, context: contextOf(place) }];
  });
}

/** One warning for each parameter, even if it is set for several nodes. */
export function notBuilt(keys: readonly string[], settings: Settings): readonly ConfigMessage[] {
  const messages = new Map<string, ConfigMessage>();
  for (const key of keys) {
    const target = targetOf(key);
    const given = settings.get(key);
    if (target === undefined || given === undefined || !isNotBuilt(target.name)) continue;
    if (String(given.value) === String(initialValue(target.name, target.row))) continue;
    messages.set(target.name, {
      severity: "WARNING",
      message: `parameter "${target.name}" is accepted, but has no effect in this version`,
      context: contextOf(given.place),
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
