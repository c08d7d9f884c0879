import { describe, expect, test } from "bun:test";
import { readFileSync } from "node:fs";
import { parseConfiguredPassword } from "../../../core/auth/password.ts";
import { PasswordEntries } from "../../../core/auth/pool_passwd.ts";
import { convertPgbouncer } from "../../../core/config/from_pgbouncer/convert.ts";
import { importedFiles } from "../../../core/config/from_pgbouncer/output.ts";
import { PGBOUNCER_SETTINGS } from "../../../core/config/from_pgbouncer/settings.ts";
import { resolvePool } from "../../../core/config/pools/resolve.ts";
import { load } from "./files.ts";

type Files = Record<string, string>;

/** The settings start at line 2. */
function convert(settings: string, databases = "app = host=db0", others: Files = {}) {
  const files: Files = { ...others, ini: `[pgbouncer]\n${settings}\n[databases]\n${databases}` };
  return convertPgbouncer({
    file: "/pgb/ini",
    readFile: (path) => files[path.replace("/pgb/", "")],
  });
}

/** Loads the files that an import would write. */
function imported(...input: Parameters<typeof convert>) {
  const conversion = convert(...input);
  expect(conversion.configErrors).toEqual([]);
  const { "pgpool.conf": conf, "pools.ini": pools = "" } = importedFiles(conversion);
  const { config, messages } = load(conf, { "/etc/pools.ini": pools });
  expect(messages).toEqual([]);
  return {
    ...conversion,
    config,
    reports: conversion.warnings.filter(({ context }) => context).map(({ message }) => message),
    pool: (database: string, user = "web") => resolvePool(config, { database, user }),
  };
}

const tls = (mode = "allow") =>
  `\nclient_tls_sslmode=${mode}\nclient_tls_cert_file=c\nclient_tls_key_file=k\nclient_tls_ca_file=ca`;

describe("settings", () => {
  test.each<[string, object]>([
    ["", { port: 6432, listen_addresses: [], max_client_conn: 100, pid_file_name: "pgpool.pid" }],
    ["", { backend_sslmode: "prefer", ssl: false, enable_pool_hba: true, auth_dbname: "" }],
    ["", { log_connections: true, backends: [{ hostname: "db0", connect_timeout: 15_000 }] }],
    ["unix_socket_dir =", { unix_socket_directories: [] }],
    ["unix_socket_mode = 504", { unix_socket_permissions: 0o770 }],
    ["listen_port = 1\nlisten_port = 0x1920", { port: 6432 }],
    [
      "log_connections = 2\nlog_disconnections = No",
      { log_connections: true, log_disconnections: false },
    ],
    ["admin_users = a, b c", { admin_users: ["a", "b", "c"] }],
    ["pool_mode = Transaction", { pool_mode: "transaction", auto_prepare: false }],
    ["default_pool_size = 0", { default_pool_size: 2 ** 31 - 1 }],
    ["reserve_pool_size = 5\nreserve_pool_timeout = 0.0", { reserve_pool_size: 0 }],
    ["server_connect_timeout = 1.1", { backends: [{ connect_timeout: 1100 }] }],
    ["query_timeout = 0.25\nserver_lifetime = 010", { query_timeout: 0.25, server_lifetime: 10 }],
    ["server_check_query = SELECT 'x'", { server_check_query: "SELECT 'x'" }],
    ["server_check_query =\nserver_check_delay = 5", { server_check_delay: 0 }],
    ["server_reset_query = DISCARD ALL;", { reset_query_list: ["ABORT", "DISCARD ALL"] }],
    ["tcp_keepidle = 9\ntcp_user_timeout = 900", { tcp_keepalives_idle: 9, tcp_user_timeout: 900 }],
    ["logfile = log/100%.log", { log_directory: "/pgb/log", log_filename: "100%%.log" }],
    ["logfile = /dev/stdout", { log_stream: "stdout", logging_collector: false }],
    ["syslog = 1", { syslog_facility: "DAEMON" }],
    [
      "syslog = 1\nsyslog_facility = local3",
      { log_destination: ["stderr", "syslog"], syslog_facility: "LOCAL3" },
    ],
    ["server_tls_sslmode = require\nserver_tls_ca_file = a", { backend_sslrootcert: "" }],
    ["server_tls_sslmode = verify-ca\nserver_tls_ca_file = a", { backend_sslrootcert: "/pgb/a" }],
    ["server_tls_protocols = secure, !TLSv1.2", { backend_ssl_min_protocol_version: "TLSv1.3" }],
    ["server_tls_ciphers = HIGH:@STRENGTH", { backend_ssl_ciphers: "HIGH:@STRENGTH" }],
    ["server_tls_ciphers = normal", { backend_ssl_ciphers: "" }],
    [`client_tls_protocols = tlsv1.3${tls()}`, { ssl: true, ssl_min_protocol_version: "TLSv1.3" }],
    [`client_tls_ecdhcurve = prime256v1${tls()}`, { ssl_ecdh_curve: "P-256" }],
    ["client_tls13_ciphers = TLS_AES_256_GCM_SHA384", { ssl: false }],
    ["client_idle_timeout = 0.5", { client_idle_timeout: 0.5, client_idle_limit: 0 }],
    ["pool_idle_timeout = 30", { pool_idle_timeout: 30 }],
    ["query_wait_timeout = 5", { query_wait_timeout: 5, disconnect_on_wait_timeout: true }],
    ["server_connect_timeout = 2", { connect_timeout: 2000, server_login_timeout: 2000 }],
    ["server_login_retry = 2.5", { server_login_retry: 2.5 }],
    [";server_login_retry = 15", { server_login_retry: 0.1 }],
  ])("%j is converted exactly", (text, config) => {
    expect(imported(text)).toMatchObject({ config, reports: [] });
  });

  test.each<[string, object]>([
    ["query_wait_timeout = 0.2", { query_wait_timeout: 1 }],
    ["server_lifetime = 0", { server_lifetime: 1 }],
    ["server_check_delay = 0", { server_check_delay: 1 }],
    ["max_prepared_statements = 0", { max_prepared_statements: 200 }],
    ["server_reset_query =", { reset_query_list: ["ABORT"] }],
    ["server_tls_sslmode = verify-ca", { backend_sslmode: "verify-full" }],
    ["server_tls_protocols = all", { backend_ssl_min_protocol_version: "TLSv1.2" }],
    ["server_round_robin = 1", {}],
  ])("%j is reported", (text, config) => {
    expect(imported(text)).toMatchObject({ config, reports: [expect.stringContaining(text)] });
  });

  test("a repeated heading restores the defaults", () => {
    expect(imported("auth_type = trust\nauth_user = a\n[pgbouncer]")).toMatchObject({
      config: { auth_user: "a" },
      hba: imported("").hba,
      reports: [expect.stringContaining("auth_type is ignored")],
    });
  });

  test("defaults without a counterpart are reported in one message", () => {
    expect(convert("").warnings).toMatchObject([
      { message: expect.stringContaining("dns_max_ttl") },
    ]);
  });

  test.each([
    ["disable_pqexec = 1", "simple query protocol"],
    ["server_tls13_ciphers = TLS_AES_256_GCM_SHA384", "cannot disable TLS_AES_128_GCM_SHA256"],
    ["server_tls_ciphers = HIGH:@SECLEVEL=3", "security levels"],
    ["server_tls_protocols = tlsv1.1", "only TLS 1.2 and 1.3"],
    ["client_tls_sslmode = require", "TLS file is not set"],
    ["client_tls_sslmod = require", "unrecognized PgBouncer setting"],
    ["server_tls_sslmode = require ; always", "invalid value"],
    ["query_timeout = 5min", "invalid value"],
    ["listen_port = 70000", "outside the valid range"],
    ["server_reset_query = SELECT ';'", "semicolon"],
    ["auth_type = cert", "requires client_tls_sslmode"],
    ["auth_type = hba", "requires auth_hba_file"],
    ["auth_type = ldap", "ldapbasedn"],
    ["auth_hba_file = missing\nauth_type = hba", "could not read"],
    ["auth_file = missing", "could not read"],
  ])("%j is an error", (text, cause) => {
    const { configErrors } = convert(text);
    expect(configErrors).toMatchObject([{ file: "/pgb/ini", line: 2 }]);
    expect(configErrors[0]?.message).toContain(cause);
  });

  test("the reference lists every setting", () => {
    const page = readFileSync(`${import.meta.dir}/../../../docs/reference/pgbouncer.md`);
    expect([...PGBOUNCER_SETTINGS.keys()].filter((name) => !page.includes(`\`${name}\``))).toEqual(
      [],
    );
  });
});

describe("entries", () => {
  test("the first server becomes the cluster, and other entries keep their address", () => {
    const { config, pool, pools } = imported(
      "unix_socket_dir = /run/pg\nreserve_pool_timeout = 0",
      `app = host=replaced
       app = host=db0 port=6000 dbname=shop user=owner password='it''s a secret' reserve_pool=3
       %include more
       local = port=6000
       [users]
       web = pool_mode=statement`,
      { more: "both = host=db0,db1 port=6000" },
    );
    expect(config.backends).toMatchObject([{ hostname: "db0", port: 6000 }]);
    expect(pool("app")).toMatchObject({
      server: undefined,
      dbname: "shop",
      password: "it's a secret",
      reserveSize: 0,
    });
    expect(pool("both")).toMatchObject({ server: { hosts: ["db0", "db1"] }, mode: "statement" });
    expect(pool("local")?.server).toMatchObject({ hosts: ["/run/pg"], port: 6000 });
    expect(pool("shop")).toBeUndefined();
    expect(pools[2]).toMatchObject({ file: "/pgb/more", line: 1 });
  });

  test("an empty password counts as none", () => {
    const { pool } = imported("", "app = user=a password=old password='' dbname=shop");
    expect(pool("app")).toMatchObject({ user: "a", password: undefined, dbname: "shop" });
  });

  test("a missing auth_file is only reported if an entry has an auth_user", () => {
    expect(imported("auth_file = missing", "app = auth_user=a")).toMatchObject({
      authFile: "/pgb/missing",
      reports: [expect.stringContaining("could not read auth_file")],
    });
  });

  test("the options of * do not apply to named databases", () => {
    const { pool } = imported("auth_user = a", "app =\n* = auth_user=b auth_dbname=accounts");
    expect(pool("app")).toMatchObject({ authUser: "a", authDbname: "app" });
    expect(pool("other")).toMatchObject({ authUser: "b", authDbname: "accounts" });
  });

  test.each([
    ["auth_type = any", "app =", "requires a forced user"],
    ["auth_type = pam", "app = auth_user=a", "cannot be combined"],
    ["auth_user = a", "app = auth_dbname=accounts", "is not in [databases]"],
    ["", "app = sslmod=require", "unrecognized option"],
    ["", "app = port=x", "port must be"],
  ])("%j with %j is an error", (settings, databases, cause) => {
    const { configErrors } = convert(settings, databases);
    expect(configErrors).toMatchObject([{ line: 4 }]);
    expect(configErrors[0]?.message).toContain(cause);
  });
});

describe("authentication", () => {
  test.each([
    ["", "md5"],
    ["auth_type = any", "trust"],
    ["auth_type = trust", "trust known_user=1"],
    ["auth_type = plain", "password known_user=1"],
    ["auth_type = pam", "pam pamservice=pgbouncer backend_use_passwd=1"],
    [
      'auth_type = ldap\nauth_ldap_options = ldapbasedn="a,b"',
      'ldap backend_use_passwd=1 ldapbasedn="a,b"',
    ],
  ])("%j becomes %j", (text, method) => {
    expect(imported(text, "app = user=a").hba).toBe(
      `local all all ${method}\nhost all all all ${method}\n`,
    );
  });

  const withRule = (hba: string, mode: string) =>
    imported(`auth_type = hba\nauth_hba_file = hba\nauth_ident_file = ident${tls(mode)}`, "app =", {
      hba,
      ident: "staff /CN=a.b all\nstaff root +admin\n",
      names: 'a, "b c"\nd\n',
    });
  const rulesOf = (hba: string) => hba.split("\n").slice(0, -3);

  test.each([
    [
      "allow",
      "host a , b @names 10.0.0.0 255.0.0.0 md5 # \\",
      'host a,b a,"b c",d 10.0.0.0 255.0.0.0 md5',
    ],
    ["allow", 'local "all" /a peer map=staff', 'local "all" "/^/a$" peer known_user=1 map=staff'],
    ["allow", "host all all ::/0 peer", "host all all ::/0 reject"],
    ["require", "host all all all md5\nhostnossl all all all trust", "hostssl all all all md5"],
    ["verify-full", "host all all all md5", "hostssl all all all md5 clientcert=verify-ca"],
    ["verify-full", "local all all cert", "local all all reject"],
  ])("with TLS mode %s, %j becomes %j", (mode, rule, expected) => {
    expect(rulesOf(withRule(rule, mode).hba)).toEqual([expected]);
  });

  test.each([
    "host all +staff all trust",
    "host samerole all all trust",
    "host all all samenet trust",
    "host all all localhost trust",
    "host all all 10.0.0.1/8 trust",
    "host all all 10/32 trust",
    "host all all all ident",
    "hostssl all all all md5 clientcert=verify-ca",
    "local all all peer map=missing",
    "include other",
  ])("%j has no effect in PgBouncer and is omitted", (rule) => {
    const { hba, warnings } = withRule(`\n${rule}`, "allow");
    expect(rulesOf(hba)).toEqual([]);
    expect(warnings[0]?.context).toBe('line 2 of configuration file "/pgb/hba"');
  });

  test("names in a map stay literal", () => {
    expect(withRule("", "allow").ident).toBe('staff "/^/CN=a\\.b$" all\nstaff root "+admin"\n');
  });

  test("auth_file is converted up to its first invalid line", () => {
    const verifier = `SCRAM-SHA-256$4096:${btoa("salt")}$${btoa("a".repeat(32))}:${btoa("b".repeat(32))}`;
    const users = `"a" "old"\n"a" "se:c""r\\et"\n"b" "${verifier}" ""\n; "c" "x"\n"ë" "süß€"\n"f" ""\n#\n"g" "x"`;
    const { passwords, warnings } = imported("auth_file = users", "app =", { users });
    const entries = new PasswordEntries(Buffer.from(passwords));
    expect([entries.size, entries.warnings]).toEqual([4, []]);
    expect(["a", "b", "ë", "f"].map((user) => entries.find(user))).toEqual(
      ['TEXTse:c"r\\et', verifier, "TEXTsüß€", "TEXT"].map(parseConfiguredPassword),
    );
    expect(warnings[0]?.context).toBe('line 7 of configuration file "/pgb/users"');
  });
});
