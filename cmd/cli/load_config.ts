/** Reads pgpool.conf for the commands that need a parameter of it. */

import { lstatSync, readFileSync } from "node:fs";
import { hostname } from "node:os";
import { isAbsolute, resolve } from "node:path";
import { ConfigError } from "../../core/base/errors.ts";
import { serverRule } from "../../core/config/checks.ts";
import { ConfigFileError, type ConfigMessage, type Setting } from "../../core/config/conf_file.ts";
import { looksLikeUrl } from "../../core/config/connection_url.ts";
import { type Section, settingsOf, type UrlSetup } from "../../core/config/from_urls.ts";
import {
  type ConfigSource,
  type Converted,
  examineConfig,
  loadConfig,
  toMessage,
} from "../../core/config/load.ts";
import { parseOverrides } from "../../core/config/overrides.ts";
import { directoryOf, resolvePath } from "../../core/config/path.ts";
import { isPgbouncerIni, pgbouncerSource } from "../../core/config/pgbouncer_mode.ts";
import type { Config } from "../../core/config/schema.ts";
import { decodeConfText } from "../../core/wire/conf_text.ts";
import { defaultConfigDir } from "./default_paths.ts";
import { fileProblem } from "./file_problem.ts";
import { isLocalHost } from "./local_host.ts";
import { serverName } from "./self.ts";

export const setFlag = {
  short: "c",
  arg: "NAME=VALUE",
  multiple: true,
  brief: "set a parameter; overrides $PGPOOL_PARAMS_NAME, which overrides pgpool.conf",
} as const;

/** The part of the configuration that comes from the command line and the environment. */
export type ConfigInput = {
  readonly overrides: readonly Setting[];
  /** Replaces pgpool.conf. */
  readonly builtIn?: readonly Setting[];
  /** Decided once, so that a reload cannot change the format. */
  readonly isPgbouncer?: boolean;
  readonly urlSetup?: UrlSetup | undefined;
  /** Replaces pgpool_node_id. */
  readonly nodeId?: number;
};

export type ConfigOptions = { readonly "config-file"?: string; readonly set?: readonly string[] };

/** Without a file, `configFile` only serves to resolve relative paths. */
export type ConfigLocation = { readonly configFile: string; readonly input: ConfigInput };

const defaultConfigFile = (): string => resolve(defaultConfigDir(), "pgpool.conf");

/** The default pgpool.conf may be missing if parameters are set in another way. */
export function locateConfig(options: ConfigOptions, urlSetup?: UrlSetup): ConfigLocation {
  const { "config-file": explicitFile, set = [] } = options;
  rejectUrl(explicitFile);
  const overrides = parseOverrides(process.env, set);
  const configFile = resolve(explicitFile ?? defaultConfigFile());
  const usesFile = explicitFile !== undefined || overrides.length === 0 || !isMissing(configFile);
  if (urlSetup === undefined && usesFile) {
    const isPgbouncer = isPgbouncerIni(configFile, tryRead(configFile) ?? "");
    return { configFile, input: { overrides, isPgbouncer } };
  }
  return { configFile: resolve("pgpool.conf"), input: filelessInput(overrides, urlSetup) };
}

/** The error omits the argument, which may contain a password. */
export function rejectUrl(argument: string | undefined): void {
  if (argument === undefined || !looksLikeUrl(argument)) return;
  throw new ConfigError("expected a configuration file, not a connection URL", {
    hint: 'Run "pgpool serve URL", or create a file for -f with "pgpool init URL".',
  });
}

/** An inaccessible file is not missing: ignoring it would drop its access rules. */
const isMissing = (path: string): boolean => !lstatSync(path, { throwIfNoEntry: false });

const FILELESS: Section = {
  comment: "Nothing is written to disk, and only the client port is opened.",
  values: {
    pid_file_name: "",
    pool_passwd: "",
    unix_socket_directories: "",
    pcp_listen_addresses: "",
    pcp_socket_dir: "",
  },
};

export const filelessInput = (overrides: readonly Setting[], urlSetup?: UrlSetup): ConfigInput => ({
  overrides,
  builtIn: [
    ...settingsOf([FILELESS], "built-in configuration"),
    ...settingsOf(urlSetup?.sections ?? [], "configuration derived from the connection URL"),
  ],
  urlSetup,
});

/** The input of `loadConfig` and `reloadConfig`. */
export const configSource = (
  file: string,
  input?: ConfigInput,
  before?: Converted,
): ConfigSource =>
  input?.isPgbouncer ? pgbouncerSource(fileSource(file, input), before) : fileSource(file, input);

export const fileSource = (file: string, input?: ConfigInput): ConfigSource => ({
  file,
  readFile: tryRead,
  osHostname: hostname(),
  isLocalHost,
  nodeId: input?.nodeId,
  builtIn: input?.builtIn,
  overrides: input?.overrides ?? parseOverrides(process.env, []),
});

function tryRead(path: string): string | undefined {
  try {
    return decodeConfText(readFileSync(path));
  } catch {
    return undefined; // `examineConfig` reports a file that cannot be read
  }
}

/**
 * The pid file of a running server. Other configuration errors are only returned as `messages`,
 * because `pgpool stop` must work while the file is being edited.
 *
 * @throws ConfigError if pid_file_name is invalid (exit code 3)
 */
export function pidFileOf(
  file: string,
  input?: ConfigInput,
): {
  readonly pidFile: string;
  readonly messages: readonly ConfigMessage[];
} {
  const { config, messages, configErrors } = examineConfig(configSource(file, input));
  for (const error of configErrors) {
    if (error instanceof ConfigFileError && error.parameter === "pid_file_name") throw error;
  }
  return {
    pidFile: pidFilePath(file, config),
    messages: [
      ...messages.filter(({ message }) => message.startsWith("could not open configuration")),
      ...configErrors.map((error) => toMessage("WARNING", error)),
    ],
  };
}

/** @throws ConfigError if the configuration is invalid, unreadable or has no PostgreSQL server */
export function loadStartupConfig(file: string, input: ConfigInput): Config {
  const unreadable = unreadableFile(file, input);
  if (unreadable !== undefined) throw unreadable;
  const { config } = loadConfig(configSource(file, input));
  const noServerError = serverRule(config, file);
  if (noServerError === undefined) return config;
  if (input.builtIn === undefined) {
    // Debian's pgpool2 package installs a default file without servers.
    const hint = file === defaultConfigFile() ? databaseUrlHint() : undefined;
    throw hint === undefined ? noServerError : new ConfigError(noServerError.message, { hint });
  }
  throw new ConfigError("no PostgreSQL server is configured", {
    hint:
      databaseUrlHint() ??
      'Run "pgpool serve URL", set backend_hostname0, or name a configuration file with -f.',
  });
}

/** Names the variable, because its value may contain a password. */
function databaseUrlHint(): string | undefined {
  const { DATABASE_URL: url = "" } = process.env;
  if (!/^(?:jdbc:)?postgres/.test(url)) return undefined;
  return 'To pool the database in DATABASE_URL, run: pgpool serve "$DATABASE_URL"';
}

export function missingFileHint(file: string): string | undefined {
  if (serverName !== "pgpool") return undefined;
  if (file !== defaultConfigFile()) return "Use -f to specify another file.";
  return databaseUrlHint() ?? 'Run "pgpool serve URL", or use -f to specify another file.';
}

/** Undefined when the file can be read. */
export function unreadableFile(file: string, input?: ConfigInput): ConfigError | undefined {
  if (input?.builtIn !== undefined) return undefined;
  try {
    readFileSync(file);
    return undefined;
  } catch (error) {
    const { reason, hint = missingFileHint(file) } = fileProblem(file, error);
    return new ConfigError(`could not open configuration file "${file}": ${reason}`, { hint });
  }
}

/**
 * The pid file for `reload` and `upgrade`. If it is given directly, the default pgpool.conf may
 * belong to another server.
 *
 * @throws ConfigError if the configuration file is needed but unreadable
 */
export function runningPidFile(options: ConfigOptions): string {
  const { configFile, input } = locateConfig(options);
  const given = input.overrides.findLast(({ name }) => name === "pid_file_name")?.value ?? "";
  if (options["config-file"] === undefined && isAbsolute(given)) return given;
  const unreadable = unreadableFile(configFile, input);
  if (unreadable !== undefined) throw unreadable;
  return pidFileOf(configFile, input).pidFile;
}

/** Empty when there is no pid file. */
export const pidFilePath = (file: string, config: Config): string =>
  config.pid_file_name && resolvePath(directoryOf(file), config.pid_file_name);
