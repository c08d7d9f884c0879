/** Suggests a parameter for an unknown name. */

import { closestMatch } from "../base/closest_match.ts";
import { findParam, type ParamName, paramNames } from "./parameters/params.ts";

/** The names that PgBouncer, PostgreSQL, libpq and other poolers use. They are not accepted. */
const SYNONYMS: { readonly [name in ParamName]?: readonly string[] } = {
  listen_addresses: ["listen_addr", "listen_address", "listen_host", "listen", "bind"],
  port: ["listen_port"],
  unix_socket_directories: ["unix_socket_dir", "socket_dir"],
  unix_socket_permissions: ["unix_socket_mode"],
  listen_backlog_multiplier: ["listen_backlog"],
  workers: ["threads", "worker_threads", "num_workers"],
  tcp_keepalives_idle: ["tcp_keepidle"],
  tcp_keepalives_interval: ["tcp_keepintvl"],
  tcp_keepalives_count: ["tcp_keepcnt"],
  enable_pool_hba: ["auth_type"],
  hba_file: ["auth_hba_file"],
  pool_passwd: ["auth_file"],
  authentication_timeout: ["client_login_timeout"],
  ssl: ["client_tls_sslmode", "tls"],
  ssl_cert: ["client_tls_cert_file", "ssl_cert_file", "tls_cert"],
  ssl_key: ["client_tls_key_file", "ssl_key_file", "tls_key"],
  ssl_ca_cert: ["client_tls_ca_file", "ssl_ca_file"],
  ssl_min_protocol_version: ["client_tls_protocols"],
  ssl_ciphers: ["client_tls_ciphers"],
  ssl_ecdh_curve: ["client_tls_ecdhcurve"],
  backend_sslmode: ["server_tls_sslmode", "sslmode"],
  backend_sslcert: ["server_tls_cert_file"],
  backend_sslkey: ["server_tls_key_file"],
  backend_sslrootcert: ["server_tls_ca_file", "sslrootcert"],
  backend_ssl_min_protocol_version: ["server_tls_protocols"],
  backend_ssl_ciphers: ["server_tls_ciphers"],
  backend_hostname: ["host", "backend_host"],
  connect_timeout: ["server_connect_timeout"],
  http_port: ["metrics_port", "prometheus_exporter_port"],
  reset_query_list: ["server_reset_query"],
  pool_mode: ["pooler_mode", "pooling_mode"],
  default_pool_size: ["pool_size", "max_pool_size"],
  reserve_pool_size: ["reserve_pool"],
  max_client_conn: ["max_connections", "max_clients", "max_client_connections"],
  query_timeout: ["statement_timeout"],
  query_wait_timeout: ["pool_timeout", "checkout_timeout"],
  idle_transaction_timeout: ["idle_in_transaction_session_timeout"],
  client_idle_timeout: ["idle_session_timeout"],
  server_idle_timeout: ["idle_timeout"],
  log_destination: ["syslog"],
  log_filename: ["logfile", "log_file"],
  log_min_messages: ["verbose", "log_level"],
  pid_file_name: ["pidfile", "pid_file"],
  run_as_user: ["user"],
};

const PARAM_BY_SYNONYM: ReadonlyMap<string, string> = new Map(
  Object.entries(SYNONYMS).flatMap(([name, others]) => others.map((other) => [other, name])),
);

/** The parameter that `unknown` misspells or is a synonym of, including its index. */
export function suggestParameter(unknown: string): string | undefined {
  const [, base = "", digits = ""] = /^(.*?)([0-9]*)$/s.exec(unknown) ?? [];
  const match = closestMatch(base, [...paramNames, ...PARAM_BY_SYNONYM.keys()]);
  if (match === undefined) return undefined;
  const name = PARAM_BY_SYNONYM.get(match) ?? match;
  const row = findParam(name);
  if (row?.perNode === undefined) return name;
  return digits === "" && row.indexFree === true ? name : `${name}${digits || "0"}`;
}

/** The same for pgbouncer.ini, whose settings are `known`. */
export function suggestSetting(unknown: string, known: readonly string[]): string | undefined {
  const name = PARAM_BY_SYNONYM.get(unknown) ?? unknown;
  const equivalent = known.find((each) => (PARAM_BY_SYNONYM.get(each) ?? each) === name);
  return equivalent ?? closestMatch(unknown, known);
}
