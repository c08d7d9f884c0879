/** PgBouncer configurations, with the results that clients must see through either pooler. */
import { execFileSync } from "node:child_process";
import type { ServerCertificate } from "../../cluster/harness/harness.ts";

export type Site = {
  /** Holds the files of the shape and the Unix socket. */
  readonly dir: string;
  /** `host=… port=…` of two servers, and of the first one's Unix socket. */
  readonly first: string;
  readonly second: string;
  readonly socket: string;
  readonly ca: string;
  /** By common name. */
  readonly certificates: Readonly<Record<"localhost" | "cert_pooler" | "app", ServerCertificate>>;
  /** The SCRAM verifier of the role `app`. */
  readonly verifier: string;
  /** Omits a line that PgBouncer 1.18 does not know when it runs. */
  readonly recent: (line: string) => string;
};

export type Login = {
  readonly user: string;
  readonly database: string;
  /** The default is the user's correct password. */
  readonly password?: string;
  /** The default is TCP without TLS. */
  readonly via?: "tls" | "tls1.2" | "socket";
  readonly certificate?: keyof Site["certificates"];
};

export type Shape = {
  /** The test adds listen_addr and listen_port to the last [pgbouncer] section. */
  readonly files: (site: Site) => Readonly<Record<string, string>>;
  /** The result is "refused", "console", or "USER@SERVER/DATABASE" and "tls" or "plain" at the server. */
  readonly logins: readonly (readonly [Login, result: string])[];
  /** The number of server connections that concurrent clients get. */
  readonly limits?: readonly (readonly [Login, connections: number])[];
  /** Uses features that PgBouncer 1.18 lacks. */
  readonly isRecent?: true;
};

export const passwordOf = (user: string): string => `${user}-secret`;

// Bun takes os.userInfo().username from $USER, which may be unset.
const osUser = execFileSync("id", ["-un"], { encoding: "utf8" }).trim();
const login = (user: string, database: string, rest?: Partial<Login>) => ({
  user,
  database,
  ...rest,
});
const [wrong, tls, socket] = [{ password: "wrong" }, { via: "tls" }, { via: "socket" }] as const;
const userlist = (...users: string[]) =>
  users.map((user) => `"${user}" "${passwordOf(user)}"`).join("\n");
const forcedUser = `dbname=shop user=app password=${passwordOf("app")}`;

const clientTls = ({ certificates, ca }: Site, mode: string) => `
  client_tls_sslmode = ${mode}
  client_tls_cert_file = ${certificates.localhost.cert}
  client_tls_key_file = ${certificates.localhost.key}
  client_tls_ca_file = ${ca}`;

/** A numbered alias per database URL, a cipher list, empty values, and one reserve connection. */
const heroku: Shape = {
  files: ({ dir, first, second }) => ({
    "users.txt": userlist("app", "web"),
    "pgbouncer.ini": `
      [pgbouncer]
      unix_socket_dir = ${dir}
      auth_file = ${dir}/users.txt
      auth_type = scram-sha-256
      pool_mode = transaction
      default_pool_size = 1
      reserve_pool_size = 1
      reserve_pool_timeout = 1.0
      server_reset_query =
      ignore_startup_parameters =
      stats_period = 60
      server_tls_sslmode = prefer
      server_tls_protocols = secure
      server_tls_ciphers = HIGH:!ADH:!MD5:!3DES:!SRP:!PSK:@STRENGTH
      [databases]
      db1= ${first} dbname=shop
      db2= ${second} dbname=shop`,
  }),
  logins: [
    [login("app", "db1"), "app@first/shop tls"],
    [login("web", "db2"), "web@second/shop plain"],
    [login("app", "shop"), "refused"],
    [login("app", "db1", wrong), "refused"],
    [login("app", "db1", tls), "refused"],
    [login("monitor", "db1"), "refused"],
  ],
  limits: [[login("app", "db1"), 2]],
};

/** Two pools of different sizes for one database, and a user that is listed twice. */
const airflow: Shape = {
  files: ({ dir, first }) => ({
    "users.txt": userlist("app", "app", "web"),
    "pgbouncer.ini": `
      [databases]
      release-metadata = ${first} dbname=shop pool_size=3
      release-result-backend = ${first} dbname=shop pool_size=2
      [pgbouncer]
      unix_socket_dir = ${dir}
      auth_file = ${dir}/users.txt
      auth_type = scram-sha-256
      pool_mode = transaction
      stats_users = app
      verbose = 0
      ignore_startup_parameters = extra_float_digits
      server_tls_sslmode = prefer
      server_tls_ciphers = normal`,
  }),
  logins: [
    [login("app", "release-metadata"), "app@first/shop tls"],
    [login("app", "postgres"), "refused"],
    [login("app", "pgbouncer"), "console"],
    [login("web", "pgbouncer"), "refused"],
  ],
  limits: [
    [login("app", "release-metadata"), 3],
    [login("app", "release-result-backend"), 2],
  ],
};

/** Session pooling, HBA rules, and no auth_file: auth_user logs in with a certificate. */
const cloudNativePg: Shape = {
  files: (site) => ({
    "pg_hba.conf": `
      local pgbouncer pgbouncer peer
      hostnossl all web 0.0.0.0/0 reject
      host all all 0.0.0.0/0 md5
      host all all ::/0 md5`,
    "pgbouncer.ini": `
      [databases]
      * = ${site.first}
      [pgbouncer]
      unix_socket_dir = ${site.dir}
      pool_mode = session
      default_pool_size = 2
      admin_users = pgbouncer
      auth_type = hba
      auth_hba_file = ${site.dir}/pg_hba.conf
      auth_user = cert_pooler
      auth_query = SELECT * FROM lookup.password_of($1)
      ${site.recent("auth_dbname = postgres")}
      ${clientTls(site, "prefer")}
      server_tls_sslmode = verify-ca
      server_tls_ca_file = ${site.ca}
      server_tls_cert_file = ${site.certificates.cert_pooler.cert}
      server_tls_key_file = ${site.certificates.cert_pooler.key}`,
  }),
  logins: [
    [login("app", "shop"), "app@first/shop tls"],
    [login("web", "postgres", tls), "web@first/postgres tls"],
    [login("web", "postgres"), "refused"],
    [login("app", "shop", socket), "refused"],
    [login("app", "shop", wrong), "refused"],
    [login("cert_pooler", "shop"), "refused"],
    [login("unknown", "shop"), "refused"],
  ],
  limits: [[login("app", "shop"), 2]],
};

/** An include whose settings a repeated heading resets, the default auth_type, and mandatory TLS. */
const crunchy: Shape = {
  files: (site) => ({
    "custom.ini": "auth_type = trust",
    "~users.txt": userlist("pooler"),
    "pgbouncer.ini": `
      [pgbouncer]
      %include ${site.dir}/custom.ini
      [pgbouncer]
      conffile = ${site.dir}/pgbouncer.ini
      unix_socket_dir =
      auth_file = ${site.dir}/~users.txt
      auth_user = pooler
      auth_query = SELECT * FROM lookup.password_of($1)
      ${clientTls(site, "require")}
      server_tls_sslmode = verify-full
      server_tls_ca_file = ${site.ca}
      [databases]
      * = ${site.first.replace("127.0.0.1", "localhost")}`,
  }),
  logins: [
    [login("app", "shop", tls), "app@first/shop tls"],
    [login("web", "shop", { via: "tls1.2" }), "web@first/shop tls"],
    [login("app", "shop"), "refused"],
    [login("app", "shop", { ...tls, ...wrong }), "refused"],
    [login("pooler", "pgbouncer", tls), "refused"],
  ],
};

/** auth_user per entry, a limit per database, and a CA file that would not verify the server. */
const zalando: Shape = {
  files: (site) => ({
    "userlist.txt": userlist("pooler"),
    "pgbouncer.ini": `
      [databases]
      * = ${site.first} auth_user=pooler
      postgres = ${site.first} auth_user=pooler
      [pgbouncer]
      unix_socket_dir = ${site.dir}
      logfile = ${site.dir}/pgbouncer.log
      pidfile = ${site.dir}/pgbouncer.pid
      auth_type = md5
      auth_file = ${site.dir}/userlist.txt
      auth_query = SELECT * FROM password_of($1)
      ${site.recent("auth_dbname = postgres")}
      admin_users = pooler
      pool_mode = transaction
      default_pool_size = 5
      max_db_connections = 3
      idle_transaction_timeout = 600
      server_login_retry = 5
      ${clientTls(site, "require")}
      server_tls_sslmode = require
      server_tls_ca_file = ${site.certificates.app.cert}`,
  }),
  logins: [
    [login("app", "shop", tls), "app@first/shop tls"],
    [login("web", "postgres", socket), "web@first/postgres tls"],
    [login("app", "shop"), "refused"],
    [login("unknown", "shop", tls), "refused"],
    [login("pooler", "pgbouncer", tls), "console"],
  ],
  limits: [[login("app", "shop", tls), 3]],
};

/** Included entries, a server on a Unix socket, SCRAM verifiers, and peer access to the console. */
const pigsty: Shape = {
  files: (site) => ({
    "database.txt": `shop = ${site.socket} pool_size=3`,
    "useropts.txt": "web = pool_mode=session max_user_connections=2",
    "userlist.txt": `"${osUser}" ""\n"app" "${site.verifier}"\n${userlist("web", "monitor")}`,
    "pgb_hba.conf": `
      local pgbouncer ${osUser} peer
      local all all scram-sha-256
      hostssl pgbouncer monitor 127.0.0.0/8 scram-sha-256
      host all monitor 0.0.0.0/0 reject
      host all all 127.0.0.1/32 scram-sha-256`,
    "pgbouncer.ini": `
      [users]
      %include ${site.dir}/useropts.txt
      [databases]
      %include ${site.dir}/database.txt
      [pgbouncer]
      unix_socket_dir = ${site.dir}
      auth_type       = hba
      auth_file       = ${site.dir}/userlist.txt
      auth_hba_file   = ${site.dir}/pgb_hba.conf
      admin_users     = ${osUser}
      stats_users     = ${osUser}, monitor
      pool_mode       = transaction
      max_client_conn = 20000
      ${site.recent("max_prepared_statements = 256")}
      ${clientTls(site, "allow")}`,
  }),
  logins: [
    [login("app", "shop"), "app@first/shop plain"],
    [login("monitor", "shop", socket), "monitor@first/shop plain"],
    [login("monitor", "shop", tls), "refused"],
    [login("monitor", "pgbouncer", tls), "console"],
    [login("monitor", "pgbouncer"), "refused"],
    [login(osUser, "pgbouncer", socket), "console"],
    [login(osUser, "shop"), "refused"],
    [login("app", "postgres"), "refused"],
  ],
  limits: [
    [login("app", "shop"), 3],
    [login("web", "shop"), 2],
  ],
};

/** Each authentication method that does not itself need a stored password, by database. */
const methods: Shape = {
  files: (site) => ({
    "users.txt": `${userlist("app")}\n"guest" ""\n"${osUser}" ""`,
    "hba.conf": `
      host all all samehost trust
      host all all 127.0.0.1/8 trust
      host trusted,forced,queried all 127.0.0.1/32 trust
      host shop all 127.0.0.1/32 password
      local forced all peer`,
    "pgbouncer.ini": `
      [databases]
      shop = ${site.first}
      trusted = ${site.first} dbname=shop
      forced = ${site.first} ${forcedUser}
      queried = ${site.first} dbname=shop auth_user=app
      [pgbouncer]
      unix_socket_dir = ${site.dir}
      auth_type = hba
      auth_file = users.txt
      auth_hba_file = hba.conf
      auth_query = SELECT * FROM lookup.password_of($1) WHERE name <> 'hidden'
      server_tls_sslmode = disable`,
  }),
  logins: [
    [login("app", "trusted", wrong), "app@first/shop plain"],
    [login("web", "trusted"), "refused"],
    [login("passwordless", "trusted"), "refused"],
    [login("guest", "forced"), "app@first/shop plain"],
    [login("unknown", "forced"), "refused"],
    [login("passwordless", "queried"), "passwordless@first/shop plain"],
    [login("hidden", "queried"), "refused"],
    [login("app", "shop"), "app@first/shop plain"],
    [login("app", "shop", wrong), "refused"],
    [login("web", "shop"), "refused"],
    [login(osUser, "forced", socket), "app@first/shop plain"],
    [login("guest", "forced", socket), "refused"],
  ],
};

const withForcedUser = (site: Site, settings: string) => `
  [databases]
  * = ${site.first} ${forcedUser}
  [pgbouncer]
  unix_socket_dir = ${site.dir}
  server_tls_sslmode = require
  server_tls_protocols = tlsv1.3
  ${settings}`;

const any: Shape = {
  files: (site) => ({ "pgbouncer.ini": withForcedUser(site, "auth_type = any") }),
  logins: [[login("unknown", "anything"), "app@first/shop tls"]],
};

const cert: Shape = {
  files: (site) => ({
    "users.txt": '"app" ""\n"web" ""',
    "pgbouncer.ini": withForcedUser(
      site,
      `auth_type = cert
       auth_file = users.txt
       client_tls_protocols = tlsv1.3
       client_tls_ecdhcurve = prime256v1
       ${clientTls(site, "verify-full")}`,
    ),
  }),
  logins: [
    [login("app", "shop", { ...tls, certificate: "app" }), "app@first/shop tls"],
    [login("app", "shop", { via: "tls1.2", certificate: "app" }), "refused"],
    [login("web", "shop", { ...tls, certificate: "app" }), "refused"],
    [login("cert_pooler", "shop", { ...tls, certificate: "cert_pooler" }), "refused"],
    [login("app", "shop", tls), "refused"],
    [login("app", "shop", socket), "refused"],
  ],
};

const maps: Shape = {
  isRecent: true,
  files: (site) => ({
    "users.txt": '"app" ""\n"web" ""',
    "ident.conf": `services app web\nstaff ${osUser} all`,
    "hba.conf": "hostssl all all all cert map=services\nlocal all all peer map=staff",
    "pgbouncer.ini": withForcedUser(
      site,
      `auth_type = hba
       auth_file = users.txt
       auth_hba_file = hba.conf
       auth_ident_file = ident.conf
       ${clientTls(site, "verify-ca")}`,
    ),
  }),
  logins: [
    [login("web", "shop", { ...tls, certificate: "app" }), "app@first/shop tls"],
    [login("app", "shop", { ...tls, certificate: "app" }), "refused"],
    [login("web", "shop", socket), "app@first/shop tls"],
    [login("unknown", "shop", socket), "refused"],
  ],
};

export const SHAPES: Readonly<Record<string, Shape>> = {
  "Heroku's buildpack": heroku,
  "Airflow's chart": airflow,
  CloudNativePG: cloudNativePg,
  "Crunchy's operator": crunchy,
  "Zalando's operator": zalando,
  Pigsty: pigsty,
  "trust, password and peer rules": methods,
  "auth_type = any": any,
  "auth_type = cert": cert,
  "user name maps": maps,
};
