/**
 * Splits a startup packet into parameters needed at connection time and settings that can be
 * applied later.
 */
import { settingName } from "../../../../core/sql/analysis/tree_scan.ts";
import { encodeFrontend } from "../../../../core/wire/frontend.ts";
import { type SessionSettings, settingsOf } from "../../../server/session_settings.ts";

type Startup = {
  readonly poolKey: string;
  readonly user: string;
  readonly database: string;
  readonly major: number;
  readonly minor: number;
  readonly parameters: ReadonlyMap<string, string>;
};

export type SharedStartup = {
  /** Clients with the same key share a pool. */
  readonly key: string;
  /** The startup packet for the pool's connections. */
  readonly packet: Uint8Array;
  readonly settings: SessionSettings;
};

/** One-entry cache: clients with the same packet share a `Startup` object. */
let last: { readonly startup: Startup; readonly shared: SharedStartup } | undefined;

export function sharedStartup(startup: Startup): SharedStartup {
  if (last?.startup !== startup) last = { startup, shared: split(startup) };
  return last.shared;
}

function split({ poolKey, user, database, major, minor, parameters }: Startup): SharedStartup {
  const common = new Map([
    ["user", user],
    ["database", database],
  ]);
  const settings = new Map<string, string>();
  const options = parameters.get("options") ?? "";
  const inOptions = parseOptions(options);
  if (inOptions === undefined) common.set("options", options);
  const add = (name: string, value: string) => {
    if (startupOnly.has(name)) common.set(name, value);
    else settings.set(name, name === "application_name" ? withValidBytes(value) : value);
  };
  for (const [name, value] of inOptions ?? []) add(name, value);
  for (const [name, value] of parameters) {
    if (name === "user" || name === "database" || name === "options" || name === "replication")
      continue;
    if (name.startsWith("_pq_.")) common.set(name, value);
    else add(settingName(name), value);
  }
  const packet = encodeFrontend({ kind: "StartupMessage", major, minor, parameters: common });
  return {
    key: poolKey + Buffer.from(packet).toString("latin1"),
    packet,
    settings: settingsOf(settings),
  };
}

/** The value that the packet gives to a setting. A parameter overrides `options`. */
export function startupSetting(
  parameters: ReadonlyMap<string, string>,
  wanted: string,
): string | undefined {
  const inOptions = parseOptions(parameters.get("options") ?? "") ?? [];
  return [...inOptions, ...parameters].findLast(([name]) => settingName(name) === wanted)?.[1];
}

/** Adds the settings that the client has set neither as a parameter nor in `options`. */
export function withDefaultSettings(
  parameters: ReadonlyMap<string, string>,
  defaults: ReadonlyMap<string, string>,
): Map<string, string> {
  const inOptions = parseOptions(parameters.get("options") ?? "") ?? [];
  const names = new Set([...parameters, ...inOptions].map(([name]) => settingName(name)));
  const missing = [...defaults].filter(([name]) => !names.has(settingName(name)));
  return new Map([...missing, ...parameters]);
}

/** PostgreSQL refuses these settings later, or they have no effect then. */
const startupOnly: ReadonlySet<string> = new Set([
  ...["log_connections", "log_disconnections", "ignore_system_indexes", "post_auth_delay"],
  ...["jit_debugging_support", "jit_profiling_support"],
  ...["local_preload_libraries", "session_preload_libraries", "event_triggers"],
]);

/**
 * PostgreSQL accepts any bytes in application_name at startup and shows `?`, but SQL must be
 * validly encoded.
 */
const withValidBytes = (name: string): string => name.replace(/[\udc80-\udcff]/gu, "?");

/**
 * The settings in `options` (`-c name=value` and `--name=value`); undefined when there are other options,
 * which only work at the start of a connection.
 */
function parseOptions(options: string): readonly (readonly [string, string])[] | undefined {
  const args = splitArguments(options);
  const settings: [string, string][] = [];
  for (let i = 0; i < args.length; i++) {
    const arg = args[i] ?? "";
    const isShort = arg.startsWith("-c");
    if (!isShort && !/^--./.test(arg)) return undefined;
    const setting = arg === "-c" ? (args[++i] ?? "") : arg.slice(2);
    const equals = setting.indexOf("=");
    if (equals <= 0) return undefined;
    const name = settingName(setting.slice(0, equals).replaceAll("-", "_"));
    settings.push([name, setting.slice(equals + 1)]);
  }
  return settings;
}

/** Splits on whitespace. A backslash escapes the next character. */
function splitArguments(options: string): readonly string[] {
  const args = options.match(/(?:\\.|[^\s\\])+/gs) ?? [];
  return args.map((arg) => arg.replace(/\\(.)/gs, "$1"));
}
