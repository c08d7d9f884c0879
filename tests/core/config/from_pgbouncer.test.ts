import { expect, test } from "bun:test";
import { parseStoredPassword } from "../../../core/auth/password.ts";
import { PasswordEntries, updatePasswordFile } from "../../../core/auth/pool_passwd.ts";
import { authQuestionOf } from "../../../core/config/auth_query.ts";
import {
  fromPgbouncer,
  parseIni,
  passwordEntry,
  usersOf,
} from "../../../core/config/from_pgbouncer.ts";
import { DEFAULT_AUTH_QUERY } from "../../../core/config/params_session.ts";
import { load } from "./files.ts";

const imported = (text: string) => fromPgbouncer(parseIni(text));

test("what is made is read without a complaint, and means the same", () => {
  const { conf, remarks } = imported(`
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
  expect(remarks).toEqual([
    'database report: clients must ask for "app", the name that it has at the server',
    "server_round_robin = 1 has no counterpart",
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
])("auth_type = %s leaves %p things to do", (type, count) => {
  const { remarks } = imported(`[databases]\n* = host=db0\n[pgbouncer]\nauth_type = ${type}`);
  expect(remarks.filter((remark) => remark.includes("pool_hba.conf"))).toHaveLength(count);
});

test("the questions for passwords are taken over, where they are asked too", () => {
  const { conf, remarks } = imported(`
[databases]
app = host=db0 auth_user=looker auth_query='SELECT a, b FROM f($1)'
* = host=db0 auth_dbname=accounts
[pgbouncer]
auth_user = checker
`);
  const { config, messages } = load(conf);
  expect([remarks, messages]).toEqual([[], []]);
  expect(authQuestionOf(config, "app")).toEqual({
    user: "looker",
    sql: "SELECT a, b FROM f($1)",
    database: "accounts",
  });
  expect(authQuestionOf(config, "other")).toEqual({
    user: "checker",
    sql: DEFAULT_AUTH_QUERY,
    database: "accounts",
  });
  const plain = load(imported("[databases]\n* = host=db0\n[pgbouncer]\nauth_user = a").conf);
  expect(authQuestionOf(plain.config, "app")?.database).toBe("app");
});

test("no setting of a database, a user or a peer is left out without a word", () => {
  const { remarks } = imported(`
[databases]
app = host=db0 user=ann connect_query='SELECT 1' max_db_connections=5 timezone=UTC
[users]
ann = pool_mode=session max_user_connections=3
[peers]
1 = host=/tmp/one
`);
  expect(remarks.map((remark) => remark.replace(" has no counterpart", ""))).toEqual([
    ...["database app: user", "database app: connect_query"],
    ...["database app: max_db_connections", "database app: timezone"],
    ...["user ann: max_user_connections", "[peers]"],
  ]);
});

test.each([
  ["local3", "LOCAL3", 0],
  ["daemon", "LOCAL0", 1],
])("syslog with the facility %s is read as %s", (given, facility, remarkCount) => {
  const { conf, remarks } = imported(
    `[databases]\n* = host=db0\n[pgbouncer]\nsyslog = 1\nsyslog_facility = ${given}`,
  );
  const { config } = load(conf);
  expect(config).toMatchObject({
    log_destination: ["stderr", "syslog"],
    syslog_facility: facility,
  });
  expect(remarks).toHaveLength(remarkCount);
});

test("a database elsewhere is named, as is a line that is none", () => {
  const { remarks } = imported("[databases]\na = host=one\nb = host=two\n");
  expect(remarks).toEqual([
    "database b: it is at two:5432, not at one:5432: it needs a pgpool of its own",
  ]);
  expect(() => imported("[databases]\nnonsense\n")).toThrow("line 2 is no section and no setting");
  expect(() => imported("[pgbouncer]\n")).toThrow("no database");
});

test("passwords are the same in pool_passwd", () => {
  const verifier = `SCRAM-SHA-256$4096:${btoa("salt")}$${btoa("a".repeat(32))}:${btoa("b".repeat(32))}`;
  const users = usersOf(`"ann" "se:c""r\\et"\n"bob" "${verifier}"\n; "eve" "x"\n`);
  expect(users.map(([user]) => user)).toEqual(["ann", "bob"]);
  const file = users.reduce<Uint8Array>(
    (so, [user, password]) => updatePasswordFile(so, user, passwordEntry(password)),
    new Uint8Array(),
  );
  const entries = new PasswordEntries(file);
  expect(entries.remarks).toEqual([]);
  expect(entries.find("ann")).toEqual(parseStoredPassword('TEXTse:c"r\\et'));
  expect(entries.find("bob")).toEqual(parseStoredPassword(verifier));
});
