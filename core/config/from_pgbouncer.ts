/**
 * Converts PgBouncer's files to pgpool.conf, pool_hba.conf and pool_passwd, and reports the settings without a
 * counterpart.
 */

import { escapeField } from "../auth/pool_passwd.ts";
import { PgpoolError } from "../base/errors.ts";
import { encodeText } from "../wire/text.ts";
import { findParam } from "./parameters/params.ts";

type Imported = {
  /** pgpool.conf */
  readonly conf: string;
  /** pool_hba.conf */
  readonly hba: string;
  /** One message per setting that was not converted. */
  readonly warnings: readonly string[];
};

/** INI sections by lowercase name, with settings in file order. */
export type Sections = ReadonlyMap<string, readonly (readonly [name: string, value: string])[]>;

/** Returns the text of the file that an `%include` names. */
type ReadIncluded = (name: string) => string;

const INCLUDE_DEPTH_MAX = 10;

/** Non-comment lines, with includes expanded in place. */
function linesOf(
  text: string,
  read: ReadIncluded,
  includes: readonly string[] = [],
): readonly { readonly line: string; readonly location: string }[] {
  const file = includes.length === 0 ? "" : ` of "${includes.at(-1)}"`;
  return text.split(/\r\n?|\n/).flatMap((raw, at) => {
    const [line, location] = [raw.trim(), `line ${at + 1}${file}`];
    if (line === "" || line.startsWith(";") || line.startsWith("#")) return [];
    const name = /^%include\s+(.+)$/.exec(line)?.[1];
    if (name === undefined) return [{ line, location }];
    if (includes.length === INCLUDE_DEPTH_MAX) {
      throw new PgpoolError(`${location} includes files more than ${INCLUDE_DEPTH_MAX} deep`);
    }
    return linesOf(read(name), read, [...includes, name]);
  });
}

/** @throws PgpoolError that names the line */
export function parseIni(text: string, read: ReadIncluded): Sections {
  const sections = new Map<string, (readonly [string, string])[]>();
  let current: (readonly [string, string])[] | undefined;
  for (const { line, location } of linesOf(text, read)) {
    const heading = /^\[(.+)\]$/.exec(line)?.[1]?.toLowerCase();
    if (heading !== undefined) {
      current = sections.get(heading) ?? [];
      sections.set(heading, current);
      continue;
    }
    const [, name = "", value = ""] = /^(.+?)\s*=\s*(.*)$/.exec(line) ?? [];
    if (name === "" || current === undefined) {
      throw new PgpoolError(`${location} is no section and no setting: ${line}`);
    }
    current.push([name.replace(/^"(.*)"$/, "$1"), value]);
  }
  return sections;
}

/** Parses `host=db port=5432`. Values with spaces are single-quoted. */
function parseConnection(text: string): ReadonlyMap<string, string> {
  const found = text.matchAll(/(\w+)\s*=\s*(?:'((?:[^']|'')*)'|(\S*))/g);
  return new Map(
    [...found].map(([, name = "", quoted, plain = ""]) => [
      name,
      quoted?.replaceAll("''", "'") ?? plain,
    ]),
  );
}

/** PgBouncer parameters that have a different name in pgpool, with the unit if it differs. */
const RENAMED: { readonly [name: string]: readonly [name: string, unit?: string] } = {
  listen_addr: ["listen_addresses"],
  listen_port: ["port"],
  unix_socket_dir: ["unix_socket_directories"],
  unix_socket_mode: ["unix_socket_permissions"],
  pidfile: ["pid_file_name"],
  client_idle_timeout: ["client_idle_limit", "s"],
  client_login_timeout: ["authentication_timeout", "s"],
  server_connect_timeout: ["connect_timeout", "s"],
  client_tls_key_file: ["ssl_key"],
  client_tls_cert_file: ["ssl_cert"],
  client_tls_ca_file: ["ssl_ca_cert"],
  server_reset_query: ["reset_query_list"],
  server_tls_sslmode: ["backend_sslmode"],
  server_tls_ca_file: ["backend_sslrootcert"],
  server_tls_cert_file: ["backend_sslcert"],
  server_tls_key_file: ["backend_sslkey"],
  tcp_keepidle: ["tcp_keepalives_idle"],
  tcp_keepintvl: ["tcp_keepalives_interval"],
  tcp_keepcnt: ["tcp_keepalives_count"],
};

/** Parameters that pgpool does not need. */
const IGNORED = new Set([
  ...["ignore_startup_parameters", "track_extra_parameters", "max_prepared_statements"],
  ...["server_reset_query_always", "disable_pqexec"],
  ...["pkt_buf", "sbuf_loopcnt", "stats_period", "log_stats", "log_pooler_errors", "auth_file"],
  ...["tcp_defer_accept", "verbose", "conffile", "job_name", "service_name"],
]);

/** PgBouncer defaults to set explicitly, because pgpool's would break existing clients. */
const DEFAULTS = Object.entries({
  listen_addr: "",
  listen_port: "6432",
  pidfile: "pgpool.pid",
  pool_mode: "session",
  max_client_conn: "100",
  auth_type: "md5",
  client_tls_sslmode: "disable",
  server_tls_sslmode: "prefer",
});

/** An empty value turns these off instead of selecting the default. */
const OFF_IF_EMPTY = new Set(["listen_addr", "unix_socket_dir", "server_check_query"]);

/** pool_hba.conf methods for the password-based values of auth_type. */
const METHODS: ReadonlyMap<string, string> = new Map([
  ["md5", "md5"],
  ["scram-sha-256", "scram-sha-256"],
  ["plain", "password"],
]);

const HEADER = "# Made of PgBouncer's configuration by pgpool import.";

const REJECT_ALL_RULES = `# Put your rules in front of these.
local all all reject
host all all all reject
`;

/** The settings of [pgbouncer] by name. */
type General = ReadonlyMap<string, string>;

export function fromPgbouncer(sections: Sections): Imported {
  const warnings: string[] = [];
  const lines = new Map<string, string>();
  const given = sections.get("pgbouncer") ?? [];
  const general = new Map([
    ...DEFAULTS,
    ...given.filter(([name, value]) => value !== "" || OFF_IF_EMPTY.has(name)),
  ]);
  const databases = entriesOf(sections, "databases");
  const servers = serverLines(databases, general, warnings);
  const users = entriesOf(sections, "users");
  for (const { name: user, options } of users) {
    for (const name of options.keys()) {
      if (name !== "pool_mode") warnings.push(`user ${user}: ${name} has no counterpart`);
    }
  }
  if (sections.get("peers")?.length) warnings.push("[peers] has no counterpart");
  for (const [name, value] of general) convertSetting(name, value, warnings, lines);
  // 0 disables the reserve pool in PgBouncer, but means no delay in pgpool.
  if (Number(general.get("reserve_pool_timeout")) === 0) lines.delete("reserve_pool_size");
  adjustServerTls(lines, warnings);
  adjustServerCheck(lines, warnings);
  settingsOfDatabases(databases, general, lines);
  const modes = itemsOf(users, "pool_mode");
  if (modes.length > 0) lines.set("user_pool_mode_list", modes.join(","));
  const hba = rulesOf(general);
  lines.set("enable_pool_hba", "on");
  // The default database for auth_query is "postgres" in pgpool, and the client's database in PgBouncer.
  const usesAuthQuery = lines.has("auth_user") || lines.has("database_auth_user_list");
  if (usesAuthQuery && !lines.has("auth_dbname")) lines.set("auth_dbname", "");
  const settingLines = [...lines].map(([name, value]) => `${name} = ${quoted(value)}`);
  return { conf: [HEADER, ...servers, ...settingLines, ""].join("\n"), hba, warnings };
}

/** PgBouncer ignores the CA file below verify-ca, whereas libpq and pgpool use it in every mode. */
function adjustServerTls(lines: Map<string, string>, warnings: string[]): void {
  const mode = lines.get("backend_sslmode")?.toLowerCase() ?? "";
  if (!mode.startsWith("verify-") && lines.delete("backend_sslrootcert")) {
    warnings.push(`server_tls_ca_file was omitted: server_tls_sslmode = ${mode} does not use it`);
  }
  if (mode === "verify-ca" && !lines.has("backend_sslrootcert")) {
    lines.set("backend_sslmode", "verify-full");
    warnings.push("server_tls_sslmode = verify-ca became verify-full, which system CAs require");
  }
}

/** In PgBouncer an empty query disables the check and a delay of 0 always runs it. */
function adjustServerCheck(lines: Map<string, string>, warnings: string[]): void {
  const [query, delay] = [lines.get("server_check_query"), lines.get("server_check_delay")];
  if (query === "<empty>") lines.delete("server_check_query");
  if (query === "") lines.set("server_check_delay", "0");
  else if (Number(delay) < 1) {
    lines.set("server_check_delay", "1");
    warnings.push(`server_check_delay = ${delay} became 1 second, the minimum`);
  }
}

/**
 * PgBouncer checks passwords itself. Without these rules, a server that trusts pgpool would admit
 * any client.
 */
function rulesOf(general: General): string {
  const method = METHODS.get(general.get("auth_type")?.toLowerCase() ?? "");
  if (method === undefined) return `${HEADER}\n${REJECT_ALL_RULES}`;
  const tls = general.get("client_tls_sslmode")?.toLowerCase() ?? "";
  const needsCertificate = tls.startsWith("verify-");
  const type = needsCertificate || tls === "require" ? "hostssl" : "host";
  // For clients, PgBouncer's verify-full is the same as verify-ca: it does not check the name.
  const option = needsCertificate ? " clientcert=verify-ca" : "";
  return `${HEADER}\nlocal all all ${method}\n${type} all all all ${method}${option}\n`;
}

const quoted = (value: string): string =>
  /^(\d+|on|off)$/.test(value) ? value : `'${value.replaceAll("'", "\\'")}'`;

function convertSetting(
  name: string,
  value: string,
  warnings: string[],
  lines: Map<string, string>,
): void {
  if (IGNORED.has(name)) return;
  const [pgpoolName = name, unit = ""] = RENAMED[name] ?? [];
  if (name === "auth_hba_file") {
    warnings.push(`${name} = ${value}: its rules were not copied to pool_hba.conf`);
    return;
  }
  if (name === "auth_type") {
    if (METHODS.has(value.toLowerCase())) return;
    warnings.push(
      `${name} = ${value}: write who may come in, and how, into pool_hba.conf, which refuses everybody until then`,
    );
    return;
  }
  if (name === "client_tls_sslmode") {
    if (value.toLowerCase() !== "disable") lines.set("ssl", "on");
    return;
  }
  if (name === "tcp_keepalive") {
    if (!isOn(value)) warnings.push(`${name} = ${value} is not supported: keepalive is always on`);
    return;
  }
  if (name === "syslog") {
    if (isOn(value)) lines.set("log_destination", "stderr,syslog");
    return;
  }
  if (name === "syslog_facility" && !/^local[0-7]$/i.test(value)) {
    warnings.push(`${name} = ${value} has no counterpart: choose one of LOCAL0 to LOCAL7`);
    return;
  }
  const row = findParam(pgpoolName);
  if (row === undefined) {
    warnings.push(`${name} = ${value} has no counterpart`);
    return;
  }
  if (name === "server_reset_query") {
    lines.set(pgpoolName, `ABORT;${value.replace(/;\s*$/, "")}`);
    return;
  }
  if (name === "max_client_conn") lines.set("num_init_children", value);
  const word = row.type === "bool" ? (isOn(value) ? "on" : "off") : value;
  lines.set(pgpoolName, `${word}${unit}`);
}

const isOn = (value: string): boolean => ["1", "yes", "on", "true"].includes(value.toLowerCase());

/** A line of [databases] or [users]. */
type Entry = { readonly name: string; readonly options: ReadonlyMap<string, string> };

const entriesOf = (sections: Sections, section: string): readonly Entry[] =>
  (sections.get(section) ?? []).map(([name, text]) => ({ name, options: parseConnection(text) }));

/** The `name:value` items of a per-database or per-user list. */
const itemsOf = (entries: readonly Entry[], parameter: string, fallback?: string) =>
  entries.flatMap(({ name, options }) => {
    const value = options.get(parameter) ?? fallback;
    return value === undefined ? [] : [`${name}:${value}`];
  });

/** Per-database parameters and their list separators. */
const PER_DATABASE = [
  ["pool_mode", ","],
  ["auth_user", ","],
  ["auth_query", ";"],
  ["auth_dbname", ","],
] as const;

const SUPPORTED_DATABASE_KEYS: ReadonlySet<string> = new Set([
  ...["host", "port", "dbname"],
  ...PER_DATABASE.map(([name]) => name),
]);

/** pgpool has the same servers for all databases, so the server of the first database is used. */
function serverLines(
  databases: readonly Entry[],
  general: General,
  warnings: string[],
): readonly string[] {
  const socketDirectory = general.get("unix_socket_dir") || "/tmp";
  const addressOf = (options: ReadonlyMap<string, string>) =>
    `${options.get("host")?.split(",")[0] ?? socketDirectory}:${options.get("port") ?? "5432"}`;
  const [first] = databases;
  if (first === undefined) throw new PgpoolError("there is no database in [databases]");
  const location = addressOf(first.options);
  for (const { name, options } of databases) {
    const warn = (what: string) => warnings.push(`database ${name}: ${what}`);
    if (addressOf(options) !== location) {
      warn(`it is at ${addressOf(options)}, not at ${location}: it needs a pgpool of its own`);
    }
    if (options.get("host")?.includes(","))
      warn("only the first host was taken: name its standbys as further backends");
    const target = options.get("dbname");
    if (target !== undefined && target !== name) {
      warn(`clients must ask for "${target}", the name that it has at the server`);
    }
    for (const other of options.keys()) {
      if (!SUPPORTED_DATABASE_KEYS.has(other)) warn(`${other} has no counterpart`);
    }
  }
  const [, host = "", port = ""] = /^(.*):(\d+)$/.exec(location) ?? [];
  return [`backend_hostname0 = ${quoted(host)}`, `backend_port0 = ${port}`, "backend_weight0 = 1"];
}

/**
 * A value on the `*` entry becomes the global setting, so named databases must list the [pgbouncer]
 * value explicitly.
 */
function settingsOfDatabases(
  databases: readonly Entry[],
  general: General,
  lines: Map<string, string>,
): void {
  const named = databases.filter(({ name }) => name !== "*");
  const wildcard = databases.findLast(({ name }) => name === "*");
  for (const [name, separator] of PER_DATABASE) {
    const wildcardValue = wildcard?.options.get(name);
    if (wildcardValue !== undefined) lines.set(name, wildcardValue);
    const items = itemsOf(named, name, wildcardValue === undefined ? undefined : general.get(name));
    if (items.length > 0) lines.set(`database_${name}_list`, items.join(separator));
  }
}

/** Reads userlist.txt: lines of `"user" "password"`, in which a quote is doubled. */
function usersOf(text: string): readonly (readonly [user: string, password: string])[] {
  const found = text.matchAll(/^\s*"((?:[^"]|"")*)"\s+"((?:[^"]|"")*)"/gm);
  const plain = (quotedText = "") => quotedText.replaceAll('""', '"');
  return [...found].map(([, user, password]) => [plain(user), plain(password)] as const);
}

/** Converts userlist.txt to pool_passwd. A user's last line wins. */
export function passwordFileOf(userlist: string): Uint8Array {
  const lines = [...new Map(usersOf(userlist))]
    .filter(([, password]) => password !== "")
    .map(([user, password]) => `${escapeField(user)}:${escapeField(storedForm(password))}\n`);
  return encodeText(lines.join(""));
}

/** Hashes and verifiers are unchanged; anything else is a cleartext password. */
const storedForm = (password: string): string =>
  /^(md5[0-9a-f]{32}|SCRAM-SHA-256\$.+)$/.test(password) ? password : `TEXT${password}`;
