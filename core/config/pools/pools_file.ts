/** Validates the entries of `pools_file`. The result is plain data, so that it can be sent to workers. */

import { closestMatch } from "../../base/closest_match.ts";
import { PEER_ID_MAX } from "../../wire/peer_keys.ts";
import { ConfigFileError, type ConfigLocation, type ReadFile } from "../conf_file.ts";
import { parseReal } from "../number.ts";
import { INT_MAX } from "../parameters/param.ts";
import { POOL_MODES, type PoolMode } from "../pool_modes.ts";
import { hasTlsOptions } from "../server_tls.ts";
import { doubleQuotesHint } from "../value.ts";
import { commentHint, type IniSetting, parseIni, parseOptions } from "./ini.ts";

export type Pools = {
  /** By the name that clients use. The fallback entry is `*`. */
  readonly databases: ReadonlyMap<string, DatabaseEntry>;
  readonly users: ReadonlyMap<string, UserEntry>;
  /** By `peer_id`. */
  readonly peers: ReadonlyMap<number, Peer>;
  /** The values of `pool_mode` in any entry, so that a login need not scan them. */
  readonly modes: ReadonlySet<PoolMode>;
};

export type DatabaseEntry = Options<typeof DATABASE_OPTIONS>;
export type UserEntry = Options<typeof USER_OPTIONS>;
export type Peer = {
  readonly host: string;
  readonly port: number;
  readonly pool_size?: number;
  /** Whether ON PEERS skips it if its host name does not exist. */
  readonly optional?: "on" | "off";
};

export const POOLS_SECTIONS = ["databases", "users", "peers"] as const;

/** `parse` returns undefined for an invalid value. */
type OptionType<T> = { readonly expected: string; readonly parse: (text: string) => T | undefined };
type OptionTypes = { readonly [key: string]: OptionType<unknown> };
type Options<T extends OptionTypes> = {
  readonly [K in keyof T]?: NonNullable<ReturnType<T[K]["parse"]>>;
};

const integer = (min: number, max: number): OptionType<number> => ({
  expected: `an integer from ${min} to ${max}`,
  parse: (text) =>
    /^\+?\d+$/.test(text) && Number(text) >= min && Number(text) <= max ? Number(text) : undefined,
});

const oneOf = <const T extends string>(values: readonly T[]): OptionType<T> => ({
  expected: `one of ${values.join(", ")}`,
  parse: (text) => values.find((value) => value === text.toLowerCase()),
});

const TEXT: OptionType<string> = {
  expected: "text without NUL characters",
  parse: (text) => (text.includes("\0") ? undefined : text),
};
const COUNT = integer(0, INT_MAX);
const PORT = integer(1, 65_535);
const SECONDS: OptionType<number> = {
  expected: "a number of seconds, or a time such as 500ms",
  parse: (text) => {
    const parsed = parseReal(text, { min: 0, max: INT_MAX, unit: "s" });
    return parsed.ok ? parsed.value : undefined;
  },
};
/** -1 leaves the option unset, since 0 disables the timeout. */
const OPTIONAL_SECONDS: OptionType<number> = {
  expected: `-1, ${SECONDS.expected}`,
  parse: (text) => (text === "-1" ? -1 : SECONDS.parse(text)),
};
const HOST: OptionType<string> = {
  expected: "a host name, an IP address or a socket directory",
  parse: (text) => (/^(?:\/[^\0]*|[\p{L}\p{N}_.:%-]+)$/u.test(text) ? text : undefined),
};
const HOSTS: OptionType<readonly string[]> = {
  expected: `${HOST.expected}, or a comma-separated list of them`,
  parse: (text) => {
    const hosts = text.split(",").map((host) => host.trim());
    return hosts.every(HOST.parse) ? hosts : undefined;
  },
};

const DATABASE_OPTIONS = {
  dbname: TEXT,
  host: HOSTS,
  port: PORT,
  load_balance_hosts: oneOf(["round-robin", "disable"]),
  sslmode: oneOf(["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]),
  sslrootcert: TEXT,
  sslcrl: TEXT,
  sslcert: TEXT,
  sslkey: TEXT,
  sslhostname: TEXT,
  sslnegotiation: oneOf(["postgres", "direct"]),
  channel_binding: oneOf(["disable", "prefer", "require"]),
  target: oneOf(["any", "primary", "standby"]),
  user: TEXT,
  password: TEXT,
  auth_user: TEXT,
  auth_query: TEXT,
  auth_dbname: TEXT,
  pool_mode: oneOf(POOL_MODES),
  pool_size: COUNT,
  min_pool_size: COUNT,
  reserve_pool_size: COUNT,
  /** The name of reserve_pool_size before PgBouncer 1.24. */
  reserve_pool: COUNT,
  max_db_connections: COUNT,
  max_db_client_connections: COUNT,
  server_lifetime: SECONDS,
  query_wait_timeout: OPTIONAL_SECONDS,
  lazy_transactions: oneOf(["on", "off"] as const),
  connect_query: TEXT,
  client_encoding: TEXT,
  datestyle: TEXT,
  timezone: TEXT,
  application_name: TEXT,
};

const USER_OPTIONS = {
  pool_mode: oneOf(POOL_MODES),
  pool_size: COUNT,
  reserve_pool_size: COUNT,
  max_user_connections: COUNT,
  max_user_client_connections: COUNT,
  query_timeout: SECONDS,
  query_wait_timeout: OPTIONAL_SECONDS,
  idle_transaction_timeout: SECONDS,
  transaction_timeout: SECONDS,
  client_idle_timeout: SECONDS,
  lazy_transactions: oneOf(["on", "off"] as const),
};

const PEER_OPTIONS = {
  host: HOST,
  port: PORT,
  pool_size: COUNT,
  optional: oneOf(["on", "off"] as const),
};

/** The valid entries, and an error for each of the others. */
export type CheckedPools = {
  readonly pools: Pools;
  readonly configErrors: readonly ConfigFileError[];
};

/** `origin` is the line that names the file. */
export function readPoolsFile(
  file: string,
  readFile: ReadFile,
  origin: ConfigLocation,
): CheckedPools {
  const ini = parseIni(file, readFile, POOLS_SECTIONS);
  const { pools, configErrors: entryErrors } = buildPools(ini.settings);
  const configErrors = [...ini.configErrors, ...entryErrors];
  if (!ini.isRead) {
    const hint =
      "Check that it exists and is readable. A relative path starts at the directory of pgpool.conf.";
    configErrors.push(new ConfigFileError(`could not open pools file "${file}"`, origin, { hint }));
  } else if (configErrors.length === 0 && !ini.sections.has("databases")) {
    // A truncated file would otherwise lock out every client.
    const message = `pools file "${file}" has no [databases] section`;
    const hint = 'To accept every database, add the lines "[databases]" and "* =".';
    configErrors.push(new ConfigFileError(message, origin, { hint }));
  }
  return { pools, configErrors };
}

/** The last of repeated entries wins, as in PgBouncer. Other sections are ignored. */
export function buildPools(settings: readonly IniSetting[]): CheckedPools {
  const databases = new Map<string, DatabaseEntry>();
  const users = new Map<string, UserEntry>();
  const peers = new Map<number, Peer>();
  const configErrors: ConfigFileError[] = [];
  for (const setting of settings) {
    const { section, name } = setting;
    try {
      if (section === "databases") databases.set(name, databaseOf(setting));
      else if (section === "users") users.set(name, optionsOf(setting, USER_OPTIONS));
      else if (section === "peers") peers.set(Number(name), peerOf(setting));
    } catch (error) {
      if (!(error instanceof ConfigFileError)) throw error;
      configErrors.push(error);
    }
  }
  const entries = [...databases.values(), ...users.values()];
  const modes = new Set(entries.flatMap(({ pool_mode }) => pool_mode ?? []));
  return { pools: { databases, users, peers, modes }, configErrors };
}

function databaseOf(setting: IniSetting): DatabaseEntry {
  if (setting.name === "pgbouncer") throw invalid(setting, "the name is reserved for the console");
  const entry = optionsOf(setting, DATABASE_OPTIONS);
  if (entry.host === undefined && entry.port !== undefined) {
    throw invalid(setting, "port requires host", "Omit both to use the servers of pgpool.conf.");
  }
  if (entry.host === undefined && hasTlsOptions(entry)) {
    const hint = "For the servers of pgpool.conf, set backend_sslmode and the related parameters.";
    throw invalid(setting, "TLS options require host", hint);
  }
  if (entry.host !== undefined && (entry.target ?? "any") !== "any") {
    const hint = "Omit host: target chooses among the servers of pgpool.conf.";
    throw invalid(setting, "target cannot be combined with host", hint);
  }
  return entry;
}

function peerOf(setting: IniSetting): Peer {
  const id = integer(1, PEER_ID_MAX);
  if (id.parse(setting.name) === undefined)
    throw invalid(setting, `the name must be ${id.expected}`);
  const { host, ...options } = optionsOf(setting, PEER_OPTIONS);
  if (host === undefined) throw invalid(setting, "host is required");
  return { host, port: 6432, ...options };
}

function optionsOf<T extends OptionTypes>(setting: IniSetting, types: T): Options<T> {
  const options: Record<string, unknown> = {};
  for (const [key, text] of parseOptions(setting)) {
    const type = Object.hasOwn(types, key) ? types[key] : undefined;
    if (type === undefined)
      throw unknownOption(setting, key, Object.keys(types), Object.keys(options).at(-1));
    if (type === COUNT && text === "-1") continue; // PgBouncer's value for "not set"
    options[key] = type.parse(text);
    if (options[key] === undefined)
      throw invalid(
        setting,
        `${key} must be ${type.expected}`,
        doubleQuotesHint(text) ?? commentHint(text),
      );
  }
  return options as Options<T>;
}

function unknownOption(
  setting: IniSetting,
  key: string,
  known: readonly string[],
  previous: string | undefined,
): ConfigFileError {
  const suggestion = closestMatch(key, known);
  const hint = suggestion
    ? `Perhaps you meant "${suggestion}".`
    : `The options are ${known.join(", ")}.`;
  // The key may be the rest of an unquoted password.
  const subject = previous === "password" ? "after password" : `"${key}"`;
  return invalid(setting, `unrecognized option ${subject}`, hint);
}

const invalid = (setting: IniSetting, cause: string, hint?: string): ConfigFileError =>
  new ConfigFileError(
    `invalid entry "${setting.name}" in [${setting.section}]: ${cause}`,
    setting,
    { hint },
  );
