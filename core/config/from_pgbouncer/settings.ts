/** Every setting of PgBouncer 1.25's [pgbouncer] section: its type, default and conversion. */

import { INT_MAX } from "../parameters/param.ts";
import { DEFAULT_AUTH_QUERY } from "../parameters/params_session.ts";
import { directoryOf } from "../path.ts";
import { POOL_MODES } from "../pool_modes.ts";
import { type Convert, noParameter, type Rule, reported, rule, to, toWhole } from "./rule.ts";
import { TLS_SETTINGS } from "./tls.ts";

const AUTH_TYPES = ["any", "trust", "plain", "md5", "scram-sha-256", "cert", "hba", "pam", "ldap"];

const socketDirectory: Convert = (value, { warn }) => {
  if (!value.startsWith("@")) return { unix_socket_directories: value };
  warn("abstract sockets are not supported, so no Unix socket is opened");
  return { unix_socket_directories: "" };
};

/** 0 means "immediately" in PgBouncer, but "never" in pgpool. */
const atLeastOneSecond =
  (convert: Convert): Convert =>
  (value, context) => {
    if (value === "0") context.warn("raised to 1 s, the minimum");
    return convert(value === "0" ? "1" : value, context);
  };

const checkDelay: Convert = (value, context) =>
  context.get("server_check_query") === ""
    ? { server_check_delay: "0" }
    : atLeastOneSecond(toWhole("s", "server_check_delay"))(value, context);

const resetQuery: Convert = (value, { warn, refuse }) => {
  if (!/\bdiscard\s+all\b/i.test(value)) warn("DISCARD ALL always runs when a session ends");
  const literals = value.match(/'[^']*'|"[^"]*"|(\$\w*\$).*?\1|\/\*.*?\*\/|--.*/g) ?? [];
  if (literals.some((literal) => literal.includes(";")))
    refuse("reset_query_list is split at every semicolon", "Move the statement into a function.");
  return { reset_query_list: `ABORT;${value}`.replace(/[;\s]+$/, "") };
};

const preparedStatements: Convert = (value, { warn }) => {
  if (value === "0") warn("prepared statements are always supported, and 200 are cached");
  return { max_prepared_statements: value === "0" ? "200" : value };
};

const connectTimeout: Convert = (value, context) => {
  const { connect_timeout = "0" } = toWhole("ms", "connect_timeout")(value, context);
  return { connect_timeout, server_login_timeout: connect_timeout };
};

const queryWaitTimeout: Convert = (value, context) => ({
  ...toWhole("s", "query_wait_timeout")(value, context),
  disconnect_on_wait_timeout: "on",
});

/** PgBouncer's default would extend every server restart by up to 15 s. */
const loginRetry: Convert = (value, context) =>
  (context.isSet ? to("server_login_retry") : reported("the pause is 100 ms"))(value, context);

const disableSimpleQuery: Convert = (value, { refuse }) => {
  if (value === "on")
    refuse("pgpool cannot disable the simple query protocol", "Remove the setting to allow it.");
  return {};
};

const logFile: Convert = (path, { warn }) => {
  if (path === "" || path === "/dev/null") return {};
  if (/^\/(?:dev\/stdout|(?:dev|proc\/self)\/fd\/1)$/.test(path)) return { log_stream: "stdout" };
  // Devices and descriptors cannot be reopened as log files. /dev/shm holds regular files.
  if (/^\/(?:dev\/(?!shm\/)|proc\/)/.test(path)) {
    if (path !== "/dev/stderr") warn("the log is written to standard error");
    return { log_stream: "stderr" };
  }
  return {
    log_stream: "stderr",
    logging_collector: "on",
    log_directory: directoryOf(path),
    log_filename: path.slice(path.lastIndexOf("/") + 1).replaceAll("%", "%%"),
    log_file_mode: "0644",
    log_rotation_age: "0",
    log_rotation_size: "0",
  };
};

const syslogFacility: Convert = (value, { get, warn }) => {
  if (/^(?:local[0-7]|auth|authpriv|daemon|user)$/i.test(value))
    return { syslog_facility: value.toUpperCase() };
  if (get("syslog") === "on") warn("unknown facility; as in PgBouncer, daemon is used");
  return { syslog_facility: "DAEMON" };
};

const RESOLVER = "pgpool uses the system resolver";
const BUFFERS = "pgpool manages its buffers itself";
const STATISTICS = "statistics are in SHOW STATS and /metrics, not in the log";

const LISTENING = {
  listen_addr: rule("list", "", to("listen_addresses")),
  listen_port: rule("int", "6432", to("port")),
  listen_backlog: rule(
    "int",
    "128",
    reported("the backlog is at least 512; see listen_backlog_multiplier"),
  ),
  so_reuseport: rule("flag", "0", to("so_reuseport")),
  peer_id: rule("int", "0", to("peer_id")),
  unix_socket_dir: rule("path", "/tmp", socketDirectory),
  unix_socket_group: rule("text", "", to("unix_socket_group")),
  unix_socket_mode: rule("int", "0777", (mode) => ({
    // PgBouncer skips chmod for 0, which leaves the usual umask.
    unix_socket_permissions: `0${((Number(mode) || 0o755) & 0o777).toString(8)}`,
  })),
};

/** The files and auth_type become pool_hba.conf and pool_passwd; see hba.ts and userlist.ts. */
const AUTHENTICATION = {
  auth_type: rule(AUTH_TYPES, "md5", () => ({ enable_pool_hba: "on" })),
  auth_file: rule("text", "", noParameter),
  auth_hba_file: rule("text", "", noParameter),
  auth_ident_file: rule("text", "", noParameter),
  auth_ldap_options: rule("text", "", noParameter),
  auth_user: rule("text", "", to("auth_user")),
  auth_query: rule("text", DEFAULT_AUTH_QUERY, to("auth_query")),
  auth_dbname: rule("text", "", (auth_dbname) => ({
    auth_dbname,
    auth_query_server: "auth_dbname",
  })),
  scram_iterations: rule("int", "4096", reported("clear-text entries use 4096 iterations", "4096")),
  admin_users: rule("list", "", to("admin_users")),
  stats_users: rule("list", "", to("stats_users")),
};

const POOLING = {
  pool_mode: rule(POOL_MODES, "session", to("pool_mode")),
  max_client_conn: rule("int", "100", to("max_client_conn")),
  default_pool_size: rule("int", "20", (size) => ({
    default_pool_size: size === "0" ? String(INT_MAX) : size,
  })),
  min_pool_size: rule("int", "0", to("min_pool_size")),
  // A timeout of 0 disables the reserve pool in PgBouncer, but means no delay in pgpool.
  reserve_pool_size: rule("int", "0", (size, { get }) => ({
    reserve_pool_size: get("reserve_pool_timeout") === "0" ? "0" : size,
  })),
  reserve_pool_timeout: rule("seconds", "5", toWhole("s", "reserve_pool_timeout")),
  max_db_connections: rule("int", "0", to("max_db_connections")),
  max_user_connections: rule("int", "0", to("max_user_connections")),
  max_db_client_connections: rule("int", "0", to("max_db_client_connections")),
  max_user_client_connections: rule("int", "0", to("max_user_client_connections")),
  max_prepared_statements: rule("int", "200", preparedStatements),
  server_round_robin: rule("flag", "0", reported("connections are reused in LIFO order", "off")),
  server_fast_close: rule("flag", "0", reported("use KILL in the console", "off")),
  server_reset_query: rule("text", "DISCARD ALL", resetQuery),
  server_reset_query_always: rule("flag", "0", reported("session state follows its client", "off")),
  server_check_query: rule("text", "<empty>", (sql) => ({
    server_check_query: sql === "<empty>" ? "" : sql,
  })),
  server_check_delay: rule("seconds", "30", checkDelay),
};

const PROTOCOL = {
  ignore_startup_parameters: rule("list", "", reported("all startup parameters take effect")),
  // pgpool tracks every parameter.
  track_extra_parameters: rule("list", "IntervalStyle", noParameter),
  application_name_add_host: rule("flag", "0", to("application_name_add_host")),
  disable_pqexec: rule("flag", "0", disableSimpleQuery),
  max_packet_size: rule("int", "2147483647", reported("PostgreSQL's limit applies", "2147483647")),
  query_wait_notify: rule("int", "5", reported("waiting clients get no notice", "0")),
};

const TIMEOUTS = {
  server_lifetime: rule("seconds", "3600", atLeastOneSecond(toWhole("s", "server_lifetime"))),
  server_idle_timeout: rule("seconds", "600", toWhole("s", "server_idle_timeout")),
  server_connect_timeout: rule("seconds", "15", connectTimeout),
  server_login_retry: rule("seconds", "15", loginRetry),
  client_login_timeout: rule("seconds", "60", toWhole("s", "authentication_timeout")),
  client_idle_timeout: rule("seconds", "0", to("client_idle_timeout")),
  pool_idle_timeout: rule("seconds", "0", to("pool_idle_timeout")),
  query_timeout: rule("seconds", "0", to("query_timeout")),
  query_wait_timeout: rule("seconds", "120", queryWaitTimeout),
  idle_transaction_timeout: rule("seconds", "0", to("idle_transaction_timeout")),
  transaction_timeout: rule("seconds", "0", to("transaction_timeout")),
  cancel_wait_timeout: rule("seconds", "10", reported("the timeout is 10 s", "10")),
  autodb_idle_timeout: rule(
    "seconds",
    "3600",
    reported("server_idle_timeout empties unused pools"),
  ),
  suspend_timeout: rule("seconds", "10", reported('use "pgpool upgrade" for an online restart')),
};

const NETWORK = {
  tcp_keepalive: rule("flag", "1", reported("keepalive is always on", "on")),
  tcp_keepidle: rule("int", "0", to("tcp_keepalives_idle")),
  tcp_keepintvl: rule("int", "0", to("tcp_keepalives_interval")),
  tcp_keepcnt: rule("int", "0", to("tcp_keepalives_count")),
  tcp_user_timeout: rule("int", "0", to("tcp_user_timeout")),
  tcp_defer_accept: rule("flag", "1", reported("connections are accepted immediately", "off")),
  tcp_socket_buffer: rule("int", "0", reported("the system default applies", "0")),
  pkt_buf: rule("int", "4096", reported(BUFFERS)),
  sbuf_loopcnt: rule("int", "5", reported(BUFFERS)),
  dns_max_ttl: rule("seconds", "15", reported(RESOLVER)),
  dns_nxdomain_ttl: rule("seconds", "15", reported(RESOLVER)),
  dns_zone_check_period: rule("seconds", "0", reported(RESOLVER, "0")),
  resolv_conf: rule("text", "", reported(RESOLVER, "", "/etc/resolv.conf")),
};

const LOGGING = {
  logfile: rule("path", "", logFile),
  syslog: rule("flag", "0", (flag) => ({
    log_destination: flag === "on" ? "stderr,syslog" : "stderr",
  })),
  syslog_ident: rule("text", "pgbouncer", to("syslog_ident")),
  syslog_facility: rule("text", "daemon", syslogFacility),
  log_connections: rule("flag", "1", to("log_connections")),
  log_disconnections: rule("flag", "1", to("log_disconnections")),
  log_pooler_errors: rule("flag", "1", reported("errors are always logged", "on")),
  log_stats: rule("flag", "1", reported(STATISTICS, "off")),
  stats_period: rule("int", "60", reported(STATISTICS)),
  verbose: rule("int", "0", (level) => (Number(level) > 0 ? { log_min_messages: "debug1" } : {})),
};

const PROCESS = {
  pidfile: rule("path", "", to("pid_file_name")),
  user: rule("text", "", to("run_as_user")),
  conffile: rule("text", "", reported("a reload reads the file given at startup", "")),
  // These name a Windows service.
  job_name: rule("text", "pgbouncer", noParameter),
  service_name: rule("text", "pgbouncer", noParameter),
};

export const PGBOUNCER_SETTINGS: ReadonlyMap<string, Rule> = new Map(
  [
    LISTENING,
    AUTHENTICATION,
    TLS_SETTINGS,
    POOLING,
    PROTOCOL,
    TIMEOUTS,
    NETWORK,
    LOGGING,
    PROCESS,
  ].flatMap((group) => Object.entries(group)),
);

/** PgBouncer has no default value for these, so a repeated [pgbouncer] heading keeps them. */
export const NEVER_RESET: ReadonlySet<string> = new Set([
  ...["auth_dbname", "auth_file", "auth_ident_file", "auth_ldap_options", "auth_user"],
  ...["client_tls13_ciphers", "server_tls13_ciphers", "conffile", "user", "verbose"],
]);
