/** Derives a configuration from connection URLs. `pgpool serve` runs it, and `pgpool init` saves it. */

import { findPgpassPassword } from "../auth/pgpass.ts";
import { escapeField } from "../auth/pool_passwd.ts";
import { closestMatch } from "../base/closest_match.ts";
import { ConfigError } from "../base/errors.ts";
import type { Setting } from "./conf_file.ts";
import {
  type ConnectionUrl,
  invalidUrl,
  isLibpqScheme,
  JDBC_SCHEME,
  parseConnectionUrl,
} from "./connection_url.ts";
import { CLIENT_OPTIONS } from "./driver_options.ts";
import { findWriterEndpoint } from "./endpoints.ts";
import { PROMOTION_TIMEOUTS } from "./failover_timeouts.ts";
import { minProtocolVersion, refuseUnsupportedVariables, requiresSsl } from "./libpq_security.ts";
import type { Environment } from "./overrides.ts";
import { resolvePath } from "./path.ts";
import type { Config } from "./schema.ts";
import { SERVER_TLS_OPTIONS } from "./server_tls.ts";

export type UrlContext = {
  readonly hasQueryCache?: boolean;
  /** Server passwords come from a file or command, so the URL's password is for clients. */
  readonly hasPasswordSource?: boolean;
  /** Whether pgpool promotes a standby when the primary fails. */
  readonly promotes?: boolean;
  /** Whether overrides turn on built-in promotion, which the derived configuration does not. */
  readonly hasPromotionOverride?: boolean;
  /** Whether the servers are a writer endpoint followed by reader endpoints. */
  readonly hasEndpoints?: boolean;
  /** The path of a file in ~/.postgresql, if it exists. */
  readonly findLibpqFile?: (name: string) => string | undefined;
  readonly env: Environment;
  readonly osUser: string | undefined;
  /** The base of relative certificate paths. */
  readonly directory: string;
  /** Reads the named password file, or else ~/.pgpass. Empty when there is none. */
  readonly readPgpass: (path: string | undefined) => string;
};

/** Related parameters, and the comment above them in a generated pgpool.conf. */
export type Section = {
  readonly comment: string;
  readonly values: Readonly<Record<string, string | number>>;
};

export type UrlSetup = {
  readonly sections: readonly Section[];
  /** The contents of pool_hba.conf and pool_passwd. */
  readonly hba: string;
  readonly poolPasswd: string;
  /** Whether `hba` relies on the servers' `trust` authentication. */
  readonly admitsWithoutPassword: boolean;
  /** The scheme of the URL for clients. */
  readonly scheme: string;
  readonly user: string;
  readonly database: string;
  readonly clientOptions: readonly (readonly [name: string, value: string])[];
  readonly warnings: readonly string[];
};

type Options = ReadonlyMap<string, string>;
type Server = { readonly host: string; readonly address: string; readonly port: number };

type OptionRule = {
  /** The environment variable that supplies the default. */
  readonly variable?: string;
  readonly parameter?: string;
  readonly isPath?: true;
  readonly convert?: (value: string) => string;
  /** libpq's unit, where the parameter may have a different one. */
  readonly unit?: string;
};

const SERVER_OPTIONS: Readonly<Record<string, OptionRule>> = {
  user: { variable: "PGUSER" },
  password: { variable: "PGPASSWORD" },
  passfile: { variable: "PGPASSFILE" },
  dbname: { variable: "PGDATABASE" },
  channel_binding: { variable: "PGCHANNELBINDING", parameter: "backend_channel_binding" },
  ssl_min_protocol_version: {
    variable: "PGSSLMINPROTOCOLVERSION",
    parameter: "backend_ssl_min_protocol_version",
    convert: minProtocolVersion,
  },
  sslmode: {
    variable: "PGSSLMODE",
    parameter: "backend_sslmode",
    convert: (mode) => (mode === "no-verify" ? "require" : mode),
  },
  sslrootcert: { variable: "PGSSLROOTCERT", parameter: "backend_sslrootcert", isPath: true },
  sslcrl: { variable: "PGSSLCRL", parameter: "backend_sslcrl", isPath: true },
  sslcert: { variable: "PGSSLCERT", parameter: "backend_sslcert", isPath: true },
  sslkey: { variable: "PGSSLKEY", parameter: "backend_sslkey", isPath: true },
  sslsni: { variable: "PGSSLSNI", parameter: "backend_sslsni" },
  sslnegotiation: { variable: "PGSSLNEGOTIATION", parameter: "backend_sslnegotiation" },
  connect_timeout: { variable: "PGCONNECT_TIMEOUT", parameter: "connect_timeout", unit: "s" },
  keepalives_idle: { parameter: "tcp_keepalives_idle", unit: "s" },
  keepalives_interval: { parameter: "tcp_keepalives_interval", unit: "s" },
  keepalives_count: { parameter: "tcp_keepalives_count" },
  tcp_user_timeout: { parameter: "tcp_user_timeout", unit: "ms" },
};

/** Host selection is pgpool's job, Supabase adds tags, and the rest demands nothing. */
const IGNORED_OPTIONS = [
  /^(target_session_attrs|load_balance_hosts|targetServerType|loadBalanceHosts|supa|workaround)=/,
  /^(keepalives=1|gssencmode=(disable|allow|prefer)|sslcompression=0|sslaccept=accept_invalid_certs)$/,
];

/** @throws ConfigError, which never contains a password */
export function setupFromUrls(texts: readonly string[], context: UrlContext): UrlSetup {
  const urls = texts.map(parseConnectionUrl);
  if (urls.length > 1 && urls.some(isStrayKeyword)) {
    throw new ConfigError("one of several connection strings has no host", {
      hint: 'Quote each string as one argument: "host=db user=app".',
    });
  }
  const servers = urls.flatMap((url) => serversOf(url, context.env));
  const options = mergeOptions(urls, context.env);
  for (const url of urls) checkVariables(url, options, context);
  const user = options.get("user") ?? context.osUser;
  if (user === undefined) throw invalidUrl("no user name is given");
  const database = options.get("dbname") ?? user;
  const pgpass = options.has("password") ? "" : context.readPgpass(options.get("passfile"));
  const password =
    options.get("password") ??
    servers
      .map((server) => findPgpassPassword(pgpass, { ...server, database, user }))
      .find(Boolean);

  const warnings: string[] = [];
  if (password === undefined) {
    warnings.push(
      context.hasPasswordSource
        ? `no client password is given for "${user}": put one in the URL or in PGPASSWORD`
        : `no password is given, so any local client can log in as "${user}" while the server trusts it`,
    );
  }
  const admitsWithoutPassword = password === undefined && !context.hasPasswordSource;
  const failover = failoverSections(servers, user, database, context);
  const synchronous = context.hasPromotionOverride ? [SYNCHRONOUS] : [];
  const scheme = urls[0]?.scheme ?? "postgres";
  return {
    sections: [
      CLIENTS,
      { comment: "PostgreSQL servers", values: serverValues(servers) },
      {
        comment: "Server connections",
        values: { ...connectionValues(options, context), ...nodeValues(urls, options, context) },
      },
      {
        comment: "The login for checks. Its password is in pool_passwd.",
        values: {
          sr_check_user: user,
          sr_check_database: database,
          health_check_user: user,
          health_check_database: database,
        },
      },
      ...(servers.length === 1
        ? [SINGLE_SERVER]
        : [...replicationSections(context.hasQueryCache), ...failover, ...synchronous]),
      {
        comment: "Repeated statements reuse their plans. Server logs show $1 for some literals.",
        values: { auto_prepare: "on" },
      },
      {
        comment:
          "Statements that wait for a lock do not stop the others, which get extra connections.",
        values: { stall_reserve_size: "10" },
      },
      {
        comment: "Statistics for SHOW pool_statements and pgpool doctor.",
        values: { track_statements: "on" },
      },
    ],
    hba: admitsWithoutPassword ? loopbackHba(user) : PASSWORD_HBA,
    admitsWithoutPassword,
    poolPasswd: password === undefined ? "" : `${escapeField(user)}:TEXT${escapeField(password)}\n`,
    scheme: isLibpqScheme(scheme) ? "postgres" : scheme,
    user,
    database,
    clientOptions: [...options].filter(([name]) => CLIENT_OPTIONS.includes(name)),
    warnings,
  };
}

function checkVariables(url: ConnectionUrl, shared: Options, context: UrlContext): void {
  const values = connectionValues(new Map([...shared, ...url.options]), context);
  const usesTls = values["backend_sslmode"] !== "disable";
  // As in libpq, the option overrides its variable.
  const env = { ...context.env, ...(url.options.has("gssencmode") && { PGGSSENCMODE: "" }) };
  for (const { address } of serversOf(url, env)) {
    refuseUnsupportedVariables(env, {
      isUnixSocket: address.startsWith("/"),
      hasCa:
        usesTls && (values["backend_sslmode"] === "verify-full" || "backend_sslrootcert" in values),
      hasClientCertificate: usesTls && "backend_sslcert" in values,
    });
  }
}

const isStrayKeyword = ({ scheme, host, options }: ConnectionUrl): boolean =>
  scheme === undefined && host === "" && !options.has("hostaddr");

function serversOf(
  url: ConnectionUrl,
  { PGHOST, PGHOSTADDR, PGPORT }: Environment,
): readonly Server[] {
  const hostaddr = url.options.get("hostaddr") ?? (url.host ? undefined : PGHOSTADDR);
  const addresses = hostaddr ? hostaddr.split(",") : [];
  const hosts = (url.host || PGHOST || hostaddr || "").split(",");
  if (hostaddr && addresses.length !== hosts.length) {
    throw invalidUrl(
      `could not match ${addresses.length} hostaddr values to ${hosts.length} hosts`,
    );
  }
  const ports = (url.port || PGPORT || "").split(",");
  if (ports.length !== 1 && ports.length !== hosts.length) {
    throw invalidUrl(`could not match ${ports.length} ports to ${hosts.length} hosts`);
  }
  return hosts.map((host, at) => {
    const port = (ports[at] ?? ports[0]) || "5432";
    if (!/^\d{1,5}$/.test(port)) throw invalidUrl("invalid port number");
    const address = addresses[at] || host || "localhost";
    return { host: host || address, address, port: Number(port) };
  });
}

/** An option in any URL applies to all. If TLS options differ, the first URL has the default. */
function mergeOptions(urls: readonly ConnectionUrl[], env: Environment): Options {
  const merged = new Map<string, string>();
  for (const [name, value] of urls.flatMap(({ options }) => [...options])) {
    if (name === "hostaddr" || IGNORED_OPTIONS.some((rule) => rule.test(`${name}=${value}`)))
      continue;
    requireSupported(name);
    if ((merged.get(name) ?? value) !== value) {
      if (isPerServer(name) && urls.every(({ options }) => options.has(name))) continue;
      throw new ConfigError(`the connection URLs have different values for "${name}"`, {
        hint: "The URLs name a primary and its standbys, and may differ only in host, port and the TLS options that each of them sets.",
      });
    }
    merged.set(name, value);
  }
  for (const [name, { variable }] of Object.entries(SERVER_OPTIONS)) {
    const value = merged.get(name) ?? (variable && env[variable]);
    if (!value) continue;
    requireOneLine(name, value);
    if (urls.some(({ options }) => !options.has(name)) && variable !== undefined)
      refuseWeakening(name, value, variable, env);
    merged.set(name, value);
  }
  return merged;
}

/** One URL's option must not lift what a variable demands for the others. */
function refuseWeakening(name: string, value: string, variable: string, env: Environment): void {
  const levels = ["require", "verify-ca", "verify-full"];
  if (!isPerServer(name) || levels.indexOf(value) >= levels.indexOf(env[variable] ?? "")) return;
  throw new ConfigError(`${name}=${value} in one connection URL conflicts with ${variable}`, {
    hint: `Set ${name} in each URL.`,
  });
}

const isPerServer = (name: string): boolean => SERVER_TLS_OPTIONS.some((option) => option === name);

function requireOneLine(name: string, value: string): void {
  if (/[\0\r\n]/.test(value)) throw invalidUrl(`"${name}" contains a line break or a zero byte`);
}

function requireSupported(name: string): void {
  const supported = [...Object.keys(SERVER_OPTIONS), ...CLIENT_OPTIONS, "host", "hostaddr", "port"];
  if (supported.includes(name)) return;
  const suggestion = closestMatch(name, supported);
  throw new ConfigError(`unsupported option "${name}" in connection URL`, {
    hint: suggestion
      ? `Perhaps you meant "${suggestion}".`
      : "Remove it, or replace a security option with sslmode, sslrootcert, sslcert, sslkey or channel_binding. To set a pgpool parameter, use -c name=value.",
  });
}

const serverValues = (servers: readonly Server[]): Section["values"] =>
  Object.fromEntries(
    servers.flatMap(({ host, address, port }, id) => [
      [`backend_hostname${id}`, address],
      ...(host === address ? [] : [[`backend_sslhostname${id}`, host]]),
      [`backend_port${id}`, port],
      [`backend_weight${id}`, 1],
    ]),
  );

function connectionValues(options: Options, context: UrlContext): Section["values"] {
  const { directory, env } = context;
  const mode = options.get("sslmode") ?? defaultSslMode(options, env);
  const usesDefaultCa = /^(require|verify-)/.test(mode) && !options.has("sslrootcert");
  const values: Record<string, string> = {
    backend_sslmode: mode,
    ...(usesDefaultCa && defaultCaValues(context)),
  };
  for (const [name, { parameter, isPath, convert = String, unit = "" }] of Object.entries(
    SERVER_OPTIONS,
  )) {
    const value = options.get(name);
    if (parameter === undefined || value === undefined) continue;
    values[parameter] =
      isPath && value !== "system" ? resolvePath(directory, value) : convert(value) + unit;
  }
  return values;
}

function defaultCaValues({ findLibpqFile }: UrlContext): Record<string, string> {
  const [ca, crl] = [findLibpqFile?.("root.crt"), findLibpqFile?.("root.crl")];
  return ca ? { backend_sslrootcert: ca, ...(crl && { backend_sslcrl: crl }) } : {};
}

/** The indexed parameters of servers whose URL has its own TLS options. */
function nodeValues(
  urls: readonly ConnectionUrl[],
  shared: Options,
  context: UrlContext,
): Section["values"] {
  const defaults = connectionValues(shared, context);
  // A node must not inherit the default CA of another sslmode.
  const unset = Object.fromEntries(Object.keys(defaults).map((name) => [name, ""]));
  const byNode = urls.flatMap((url) => {
    const own = [...url.options].filter(([name]) => isPerServer(name));
    for (const [name, value] of own) requireOneLine(name, value);
    const values = connectionValues(new Map([...shared, ...own]), context);
    const changed = Object.entries({ ...unset, ...values }).filter(
      ([name, value]) => value !== defaults[name],
    );
    return serversOf(url, context.env).map(() => changed);
  });
  return Object.fromEntries(
    byNode.flatMap((changed, id) => changed.map(([name, value]) => [`${name}${id}`, value])),
  );
}

function defaultSslMode(options: Options, env: Environment): string {
  if (options.get("sslrootcert") === "system") return "verify-full";
  return options.get("channel_binding") === "require" || requiresSsl(env) ? "require" : "prefer";
}

const CLIENTS: Section = {
  comment: "Clients share up to default_pool_size connections per user, database and server.",
  values: {
    listen_addresses: "localhost",
    port: 9999,
    pool_mode: "transaction",
    default_pool_size: 20,
    enable_pool_hba: "on",
    client_error_style: "postgresql",
  },
};

const SINGLE_SERVER: Section = {
  comment: "The only server is never detached, so it is used again as soon as it has restarted.",
  values: { backend_clustering_mode: "raw", backend_flag0: "DISALLOW_TO_FAILOVER" },
};

/** `strict` would disable the query cache, which sees only the writes of this pgpool. */
const replicationSections = (hasQueryCache = false): readonly Section[] => [
  {
    comment: `A standby serves a read only after replaying all ${hasQueryCache ? "commits made through pgpool" : "earlier commits"}.`,
    values: {
      backend_clustering_mode: "streaming_replication",
      read_consistency: hasQueryCache ? "global" : "strict",
      delay_threshold: "16MB",
    },
  },
  {
    comment: "Each read goes to a server chosen by weight, avoiding full pools and slow servers.",
    values: { load_balance_policy: "adaptive" },
  },
  {
    comment: "Transaction blocks stay on the primary unless they are READ ONLY.",
    values: { load_balance_transactions: "read_only" },
  },
  {
    comment: "Reads with a leading comment are load balanced, except with /*NO LOAD BALANCE*/.",
    values: { allow_sql_comments: "on" },
  },
];

function failoverSections(
  servers: readonly Server[],
  user: string,
  database: string,
  context: UrlContext,
): readonly Section[] {
  if (context.promotes) return promotionSections(user, database);
  const writer = context.hasEndpoints ? 0 : findWriterEndpoint(servers.map(({ host }) => host));
  if (writer === undefined) return [EXTERNAL_FAILOVER];
  const flags = servers.map((_, id) => [
    `backend_flag${id}`,
    id === writer ? "ALWAYS_PRIMARY|DISALLOW_TO_FAILOVER" : "DISALLOW_TO_FAILOVER",
  ]);
  const comment = "Writer and reader endpoints move between servers, so they are never detached.";
  return [
    EXTERNAL_FAILOVER,
    { comment, values: { ...Object.fromEntries(flags), sr_check_period: "2s" } },
  ];
}

const EXTERNAL_FAILOVER: Section = {
  comment: "pgpool never promotes. It detects the primary and reattaches recovered servers.",
  values: {
    failover_method: "external",
    health_check_period: "5s",
    health_check_timeout: "5s",
    health_check_max_retries: 2,
  },
};

const SYNCHRONOUS: Section = {
  comment: "Commits wait for the healthy standbys. With off, a failover can lose commits.",
  values: { synchronous_mode: "on" },
};

const promotionSections = (user: string, database: string): readonly Section[] => [
  {
    comment:
      "pgpool promotes a standby as this superuser. Several pgpools need the watchdog or etcd.",
    values: { failover_method: "promote", recovery_user: user, recovery_database: database },
  },
  ...PROMOTION_TIMEOUTS,
];

const PASSWORD_HBA = `# Users in pool_passwd log in with their password.
local all all scram-sha-256
host all all all scram-sha-256
`;

function loopbackHba(user: string): string {
  const quoted = `"${user.replaceAll('"', '""')}"`;
  return `# No password was given, so only local clients are admitted, and only if the server trusts them too.
local all ${quoted} trust require_server_trust=1
host all ${quoted} 127.0.0.1/32 trust require_server_trust=1
host all ${quoted} ::1/128 trust require_server_trust=1
`;
}

export const settingsOf = (sections: readonly Section[], origin: string): readonly Setting[] =>
  sections
    .flatMap(({ values }) => Object.entries(values))
    .map(([name, value]) => ({ name, value: String(value), file: origin, line: 0 }));

/** The URL at which clients reach pgpool, without the password. */
export function clientUrl(
  { scheme, user, database, clientOptions }: UrlSetup,
  config: Pick<Config, "listen_addresses" | "unix_socket_directories" | "port">,
): string {
  const encode = encodeURIComponent;
  const [address = ""] = [...config.listen_addresses, ...config.unix_socket_directories];
  const name = ["*", "0.0.0.0", "::"].includes(address) ? "localhost" : address;
  const host = name.includes(":") ? `[${name}]` : encode(name);
  // pgjdbc accepts the user only as an option.
  const isJdbc = scheme === JDBC_SCHEME;
  const userInfo = isJdbc ? "" : `${encode(user)}@`;
  const options = isJdbc ? [["user", user] as const, ...clientOptions] : clientOptions;
  const query = options.map(([key, value]) => `${key}=${encode(value)}`).join("&");
  return `${scheme}://${userInfo}${host}:${config.port}/${encode(database)}${query && `?${query}`}`;
}
