/**
 * Converts PgBouncer's files to a pgpool.conf and lines of pool_passwd, and reports the settings without a
 * counterpart.
 */

import { PgpoolError } from "../errors.ts";
import { rowOf } from "./params.ts";

type Imported = {
  /** pgpool.conf */
  readonly conf: string;
  /** A sentence for each setting that was not converted. */
  readonly remarks: readonly string[];
};

/** The sections of an ini file by their names in lower case. Their settings are in order. */
export type Sections = ReadonlyMap<string, readonly (readonly [name: string, value: string])[]>;

/** @throws PgpoolError that names the line */
export function parseIni(text: string): Sections {
  const sections = new Map<string, (readonly [string, string])[]>();
  let current: (readonly [string, string])[] | undefined;
  for (const [at, raw] of text.split(/\r?\n/).entries()) {
    const line = raw.trim();
    if (line === "" || line.startsWith(";") || line.startsWith("#")) continue;
    const heading = /^\[(.+)\]$/.exec(line)?.[1]?.toLowerCase();
    if (heading !== undefined) {
      current = sections.get(heading) ?? [];
      sections.set(heading, current);
      continue;
    }
    const [, name = "", value = ""] = /^(.+?)\s*=\s*(.*)$/.exec(line) ?? [];
    if (name === "" || current === undefined) {
      throw new PgpoolError(`line ${at + 1} is no section and no setting: ${line}`);
    }
    current.push([name.replace(/^"(.*)"$/, "$1"), value]);
  }
  return sections;
}

/** Parses `host=db port=5432`. A value with blanks is in single quotes. */
function parseConnection(text: string): ReadonlyMap<string, string> {
  const found = text.matchAll(/(\w+)\s*=\s*(?:'((?:[^']|'')*)'|(\S*))/g);
  return new Map(
    [...found].map(([, name = "", quoted, plain = ""]) => [
      name,
      quoted?.replaceAll("''", "'") ?? plain,
    ]),
  );
}

/** PgBouncer's parameters with another name in pgpool, and the unit when that differs. */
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
};

/** Parameters that pgpool does not need. */
const NEEDLESS = new Set([
  ...["ignore_startup_parameters", "track_extra_parameters", "max_prepared_statements"],
  ...["server_reset_query_always", "server_check_query", "server_check_delay", "disable_pqexec"],
  ...["pkt_buf", "sbuf_loopcnt", "stats_period", "log_stats", "log_pooler_errors", "auth_file"],
  ...["tcp_defer_accept", "tcp_keepalive", "verbose", "conffile", "job_name", "service_name"],
]);

/** Values of auth_type that ask for the client's password, as pgpool does without rules. */
const PASSWORD_TYPES: ReadonlySet<string> = new Set(["md5", "scram-sha-256", "plain"]);

export function fromPgbouncer(sections: Sections): Imported {
  const remarks: string[] = [];
  const lines = new Map<string, string>();
  const servers = serverLines(sections.get("databases") ?? [], remarks, lines);
  modes("user_pool_mode_list", sections.get("users") ?? [], remarks, lines);
  for (const [user, text] of sections.get("users") ?? []) {
    for (const name of parseConnection(text).keys()) {
      if (name !== "pool_mode") remarks.push(`user ${user}: ${name} has no counterpart`);
    }
  }
  if (sections.get("peers")?.length) remarks.push("[peers] has no counterpart");
  for (const [name, value] of sections.get("pgbouncer") ?? []) {
    setting(name, value, remarks, lines);
  }
  // The default database for auth_query is "postgres" in pgpool, and the client's database in PgBouncer.
  const asks = lines.has("auth_user") || lines.has("database_auth_user_list");
  if (asks && !lines.has("auth_dbname")) lines.set("auth_dbname", "");
  const own = [...lines].map(([name, value]) => `${name} = ${quoted(value)}`);
  const head = "# Made of PgBouncer's configuration by pgpool import.";
  return { conf: [head, ...servers, ...own, ""].join("\n"), remarks };
}

const quoted = (value: string): string =>
  /^(\d+|on|off)$/.test(value) ? value : `'${value.replaceAll("'", "\\'")}'`;

function setting(name: string, value: string, remarks: string[], lines: Map<string, string>): void {
  if (NEEDLESS.has(name) || value === "") return;
  const [ours = name, unit = ""] = RENAMED[name] ?? [];
  if (name === "auth_type" || name === "auth_hba_file") {
    if (name === "auth_type" && PASSWORD_TYPES.has(value)) return;
    remarks.push(
      `${name} = ${value}: write who may come in, and how, into pool_hba.conf, and set enable_pool_hba = on`,
    );
    return;
  }
  if (name === "syslog") {
    if (isOn(value)) lines.set("log_destination", "stderr,syslog");
    return;
  }
  if (name === "syslog_facility" && !/^local[0-7]$/i.test(value)) {
    remarks.push(`${name} = ${value} has no counterpart: choose one of LOCAL0 to LOCAL7`);
    return;
  }
  const row = rowOf(ours);
  if (row === undefined) {
    remarks.push(`${name} = ${value} has no counterpart`);
    return;
  }
  if (name === "server_reset_query") {
    lines.set(ours, `ABORT;${value.replace(/;\s*$/, "")}`);
    return;
  }
  if (name === "max_client_conn") lines.set("num_init_children", value);
  if (name === "client_tls_cert_file") lines.set("ssl", "on");
  const word = row.type === "bool" ? (isOn(value) ? "on" : "off") : value;
  lines.set(ours, unit === "" ? word : `${Math.round(Number(value))}${unit}`);
}

const isOn = (value: string): boolean => ["1", "yes", "on", "true"].includes(value);

/** Parameters that a single database may have. */
const AUTH_OF_DATABASES = [
  ["auth_user", ","],
  ["auth_query", ";"],
  ["auth_dbname", ","],
] as const;

const TAKEN_OF_DATABASES: ReadonlySet<string> = new Set([
  ...["host", "port", "dbname", "pool_mode"],
  ...AUTH_OF_DATABASES.map(([name]) => name),
]);

/** pgpool has the same servers for all databases, so the server of the first database is used. */
function serverLines(
  databases: readonly (readonly [string, string])[],
  remarks: string[],
  lines: Map<string, string>,
): readonly string[] {
  const known = databases.map(([name, text]) => ({ name, to: parseConnection(text) }));
  const placeOf = (to: ReadonlyMap<string, string>) =>
    `${to.get("host")?.split(",")[0] ?? "/tmp"}:${to.get("port") ?? "5432"}`;
  const [first] = known;
  if (first === undefined) throw new PgpoolError("there is no database in [databases]");
  const place = placeOf(first.to);
  for (const { name, to } of known) {
    const said = (what: string) => remarks.push(`database ${name}: ${what}`);
    if (placeOf(to) !== place) {
      said(`it is at ${placeOf(to)}, not at ${place}: it needs a pgpool of its own`);
    }
    if (to.get("host")?.includes(","))
      said("only the first host was taken: name its standbys as further backends");
    const target = to.get("dbname");
    if (target !== undefined && target !== name) {
      said(`clients must ask for "${target}", the name that it has at the server`);
    }
    for (const other of to.keys()) {
      if (!TAKEN_OF_DATABASES.has(other)) said(`${other} has no counterpart`);
    }
  }
  for (const [name, separator] of AUTH_OF_DATABASES) {
    const own = known.flatMap(({ name: database, to }) =>
      to.has(name) && database !== "*" ? [`${database}:${to.get(name)}`] : [],
    );
    if (own.length > 0) lines.set(`database_${name}_list`, own.join(separator));
    const all = known.find((each) => each.name === "*")?.to.get(name);
    if (all !== undefined) lines.set(name, all);
  }
  modes("database_pool_mode_list", databases, remarks, lines);
  const [, host = "", port = ""] = /^(.*):(\d+)$/.exec(place) ?? [];
  return [`backend_hostname0 = ${quoted(host)}`, `backend_port0 = ${port}`, "backend_weight0 = 1"];
}

function modes(
  list: string,
  entries: readonly (readonly [string, string])[],
  remarks: string[],
  lines: Map<string, string>,
): void {
  const found = entries.flatMap(([name, text]): readonly string[] => {
    const mode = parseConnection(text).get("pool_mode");
    if (mode === undefined) return [];
    if (name !== "*") return [`${name}:${mode}`];
    remarks.push(`pool_mode = ${mode} of * was taken for all databases`);
    lines.set("pool_mode", mode);
    return [];
  });
  if (found.length > 0) lines.set(list, found.join(","));
}

/** Reads userlist.txt: lines of `"user" "password"`, in which a quote is doubled. */
export function usersOf(text: string): readonly (readonly [user: string, password: string])[] {
  const found = text.matchAll(/^\s*"((?:[^"]|"")*)"\s+"((?:[^"]|"")*)"/gm);
  const plain = (quotedText = "") => quotedText.replaceAll('""', '"');
  return [...found].map(([, user, password]) => [plain(user), plain(password)] as const);
}

/** The entry for pool_passwd: a verifier as it is, anything else as a clear-text password. */
export function passwordEntry(password: string): string {
  const value = /^(md5[0-9a-f]{32}|SCRAM-SHA-256\$.+)$/.test(password)
    ? password
    : `TEXT${password}`;
  return value.replace(/[:\\]/g, "\\$&");
}
