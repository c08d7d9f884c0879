import { expect, test } from "bun:test";
import { parseConfiguredPassword } from "../../../core/auth/password.ts";
import { PasswordEntries } from "../../../core/auth/pool_passwd.ts";
import { authQuerySpecOf } from "../../../core/config/auth_query.ts";
import { fromPgbouncer, parseIni, passwordFileOf } from "../../../core/config/from_pgbouncer.ts";
import { DEFAULT_AUTH_QUERY } from "../../../core/config/parameters/params_session.ts";
import { load } from "./files.ts";

const imported = (text: string, others: Record<string, string> = {}) =>
  fromPgbouncer(parseIni(text, (name) => others[name] ?? ""));

const withSettings = (text: string) => imported(`[databases]\napp =\n[pgbouncer]\n${text}`);

test("the converted configuration is valid and equivalent", () => {
  const { conf, warnings } = imported(`
;; comment
[databases]
app = host=db0 port=6000 pool_mode=session
report = host=db0 port=6000 dbname=app
* = host=db0 port=6000
[users]
ann = pool_mode=statement
[pgbouncer]
listen_addr = *
listen_port = 6432
pool_mode = transaction
max_client_conn = 500
client_idle_timeout = 30
server_connect_timeout = 15.0
server_reset_query = DISCARD ALL
log_connections = 1
admin_users = ann, bob
server_round_robin = 1
`);
  const { config, messages } = load(conf);
  expect(messages).toEqual([]);
  expect(config).toMatchObject({
    listen_addresses: ["*"],
    port: 6432,
    pool_mode: "transaction",
    max_client_conn: 500,
    num_init_children: 500,
    client_idle_limit: 30,
    log_connections: true,
    admin_users: ["ann", "bob"],
    reset_query_list: ["ABORT", "DISCARD ALL"],
  });
  expect(config.backends[0]).toMatchObject({
    hostname: "db0",
    port: 6000,
    connect_timeout: 15_000,
  });
  expect([...config.poolModes.database]).toEqual([["app", "session"]]);
  expect([...config.poolModes.user]).toEqual([["ann", "statement"]]);
  expect(warnings).toEqual([
    'database report: aliases are not supported: clients must connect to "app"',
    "server_round_robin = 1 is not supported",
  ]);
});

test.each([
  ["md5", 0],
  ["scram-sha-256", 0],
  ["trust", 1],
  ["hba", 1],
  ["cert", 1],
  ["pam", 1],
  ["ldap", 1],
])("auth_type = %s leaves %p manual steps", (type, count) => {
  const { warnings } = imported(`[databases]\n* = host=db0\n[pgbouncer]\nauth_type = ${type}`);
  expect(warnings.filter((remark) => remark.includes("pool_hba.conf"))).toHaveLength(count);
});

test("auth queries are imported with their databases", () => {
  const { conf, warnings } = imported(`
[databases]
app = host=db0 auth_user=looker auth_query='SELECT a, b FROM f($1)'
* = host=db0 auth_dbname=accounts
[pgbouncer]
auth_user = checker
`);
  const { config, messages } = load(conf);
  expect([warnings, messages]).toEqual([[], []]);
  expect(authQuerySpecOf(config, "app")).toEqual({
    user: "looker",
    sql: "SELECT a, b FROM f($1)",
    database: "accounts",
  });
  expect(authQuerySpecOf(config, "other")).toEqual({
    user: "checker",
    sql: DEFAULT_AUTH_QUERY,
    database: "accounts",
  });
  const plain = load(imported("[databases]\n* = host=db0\n[pgbouncer]\nauth_user = a").conf);
  expect(authQuerySpecOf(plain.config, "app")?.database).toBe("app");
});

test("no setting of a database, a user or a peer is dropped silently", () => {
  const { warnings } = imported(`
[databases]
app = host=db0 user=ann connect_query='SELECT 1' max_db_connections=5 timezone=UTC
[users]
ann = pool_mode=session max_user_connections=3
[peers]
1 = host=/tmp/one
`);
  expect(warnings.map((remark) => remark.replace(" is not supported", ""))).toEqual([
    ...["database app: user", "database app: connect_query"],
    ...["database app: max_db_connections", "database app: timezone"],
    ...["user ann: max_user_connections", "[peers]"],
  ]);
});

test.each([
  ["local3", "LOCAL3", 0],
  ["daemon", "LOCAL0", 1],
])("syslog with the facility %s is read as %s", (given, facility, remarkCount) => {
  const { conf, warnings } = imported(
    `[databases]\n* = host=db0\n[pgbouncer]\nsyslog = 1\nsyslog_facility = ${given}`,
  );
  const { config } = load(conf);
  expect(config).toMatchObject({
    log_destination: ["stderr", "syslog"],
    syslog_facility: facility,
  });
  expect(warnings).toHaveLength(remarkCount);
});

test("a database on another server and an invalid line are reported", () => {
  const { warnings } = imported("[databases]\na = host=one\nb = host=two\n");
  expect(warnings).toEqual([
    "database b: its server two:5432 differs from one:5432: run a separate pgpool for it",
  ]);
  expect(() => imported("[databases]\nnonsense\n")).toThrow(
    "line 2 is not a [section] or a setting",
  );
  expect(() => imported("[pgbouncer]\n")).toThrow("no database");
});

test.each<[string, object]>([
  ["", { port: 6432, listen_addresses: [], num_init_children: 100, pid_file_name: "pgpool.pid" }],
  ["unix_socket_dir =", { unix_socket_directories: [] }],
  ["client_tls_cert_file = a\nclient_tls_key_file = b", { ssl: false }],
  [
    "log_connections = Yes\nlog_disconnections = TRUE",
    { log_connections: true, log_disconnections: true },
  ],
  ["client_tls_sslmode = allow", { ssl: true }],
  ["", { backend_sslmode: "prefer", server_check_delay: 30, tcp_keepalives_idle: 0 }],
  ["server_tls_sslmode = require\nserver_tls_ca_file = a", { backend_sslrootcert: "" }],
  ["server_tls_sslmode = verify-ca", { backend_sslmode: "verify-full" }],
  [
    "server_tls_sslmode = verify-ca\nserver_tls_ca_file = a",
    { backend_sslmode: "verify-ca", backend_sslrootcert: "a", ssl: false },
  ],
  [
    "server_tls_cert_file = a\nserver_tls_key_file = b",
    { backend_sslcert: "a", backend_sslkey: "b" },
  ],
  ["server_check_query = SELECT 2", { server_check_query: "SELECT 2" }],
  ["server_check_query = <empty>", { server_check_query: "", server_check_delay: 30 }],
  ["server_check_query =\nserver_check_delay = 5", { server_check_delay: 0 }],
  ["max_prepared_statements = 500", { max_prepared_statements: 500 }],
  ["max_prepared_statements = 0", { max_prepared_statements: 200 }],
  ["server_check_delay = 0", { server_check_delay: 1 }],
  ["server_check_delay = 10.0", { server_check_delay: 10 }],
  ["tcp_keepidle = 9\ntcp_keepintvl = 3", { tcp_keepalives_idle: 9, tcp_keepalives_interval: 3 }],
  ["tcp_keepcnt = 4\ntcp_user_timeout = 900", { tcp_keepalives_count: 4, tcp_user_timeout: 900 }],
  ["reserve_pool_size = 5", { reserve_pool_size: 5 }],
  ["reserve_pool_size = 5\nreserve_pool_timeout = 0", { reserve_pool_size: 0 }],
])("the settings %p mean what they mean to PgBouncer", (text, expected) => {
  expect(load(withSettings(text).conf).config).toMatchObject(expected);
});

test("a database without a host is at unix_socket_dir, and a time keeps its fraction", () => {
  const { conf } = withSettings("unix_socket_dir = /run/pg\nserver_connect_timeout = 0.4");
  expect(load(conf).config.backends[0]).toMatchObject({
    hostname: "/run/pg",
    connect_timeout: 400,
  });
});

test.each([
  ["", "local all all md5\nhost all all all md5"],
  ["auth_type = plain", "local all all password\nhost all all all password"],
  ["auth_type = hba", "local all all reject\nhost all all all reject"],
  ["auth_type = cert", "local all all reject\nhost all all all reject"],
  ["client_tls_sslmode = require", "local all all md5\nhostssl all all all md5"],
  [
    "auth_type = scram-sha-256\nclient_tls_sslmode = verify-full",
    "local all all scram-sha-256\nhostssl all all all scram-sha-256 clientcert=verify-ca",
  ],
])("with %p clients are checked, whatever the server asks for", (text, rules) => {
  const { conf, hba } = withSettings(text);
  expect(load(conf).config.enable_pool_hba).toBe(true);
  expect(hba).toEndWith(`\n${rules}\n`);
});

test("the settings of * are for the databases that are not named", () => {
  const { conf } = imported(`
[databases]
app = host=db0
* = host=db0 pool_mode=transaction auth_user=looker
[pgbouncer]
pool_mode = session
auth_user = checker
`);
  const { config } = load(conf);
  expect(config).toMatchObject({ pool_mode: "transaction", auth_user: "looker" });
  expect([...config.poolModes.database]).toEqual([["app", "session"]]);
  expect(authQuerySpecOf(config, "app")?.user).toBe("checker");
});

test("an included file is read in place of its line", () => {
  const text = "[databases]\n%include more.ini\n[pgbouncer]\n";
  expect(imported(text, { "more.ini": "app = host=db7" }).conf).toContain("'db7'");
  expect(() => imported(text, { "more.ini": "\nnonsense" })).toThrow('line 2 of "more.ini"');
  expect(() => imported(text, { "more.ini": "%include more.ini" })).toThrow("more than 10 deep");
});

test("passwords are the same in pool_passwd", () => {
  const verifier = `SCRAM-SHA-256$4096:${btoa("salt")}$${btoa("a".repeat(32))}:${btoa("b".repeat(32))}`;
  const userlist = `"ann" "old"\n"ann" "se:c""r\\et"\n"bob" "${verifier}"\n; "eve" "x"\n"zoë" "süß€"\n`;
  const entries = new PasswordEntries(passwordFileOf(userlist));
  expect([entries.size, entries.warnings]).toEqual([3, []]);
  expect(entries.find("ann")).toEqual(parseConfiguredPassword('TEXTse:c"r\\et'));
  expect(entries.find("bob")).toEqual(parseConfiguredPassword(verifier));
  expect(entries.find("zoë")).toEqual(parseConfiguredPassword("TEXTsüß€"));
});
