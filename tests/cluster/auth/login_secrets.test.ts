/** Passwords and equivalent secrets never appear in logs or responses, at any log level. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { createHash } from "node:crypto";
import { derivePoolKey, encryptPassword } from "../../../core/auth/pool_key.ts";
import { parseVerifier } from "../../../core/auth/scram_keys.ts";
import { encodeText } from "../../../core/wire/text.ts";
import { deriveScramKeys } from "../../core/auth/passwords.ts";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  cString,
  frame,
  freePort,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  parse,
  pcpAdmin,
  RawClient,
  Scope,
  superuser,
  sync,
  testNeeding,
} from "../harness/harness.ts";
import { ldapBase, ldapReader, startSlapd } from "../harness/slapd.ts";

const PASSWORD = "Tr0ub4dor-of-alice";
const WRONG = "Tr0ub4dor-of-nobody";
const admin = "host all postgres all trust";
const poolKey = "the-text-of-the-pool-key";

let scope: Scope;
let primary: Postgres;
let verifier = "";
/** Parts of secrets that nobody writes by chance. */
let secrets: string[] = [];

const md5 = (text: string) => createHash("md5").update(text).digest("hex");
const aes = encryptPassword(encodeText(PASSWORD), derivePoolKey(encodeText(poolKey)));

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const user of ["alice", "checker"]) await primary.createRole(user, PASSWORD);
  await primary.sql("GRANT SELECT ON pg_authid TO checker", "postgres");
  const query = "SELECT rolpassword FROM pg_authid WHERE rolname = 'alice'";
  verifier = (await primary.value(query)) ?? "";
  const stored = parseVerifier(verifier);
  if (stored === undefined) throw new Error(`no verifier: ${verifier}`);
  const keys = deriveScramKeys({ ...stored, password: encodeText(PASSWORD) });
  const hashes = [md5(`${PASSWORD}alice`), md5(PASSWORD), md5("monitor-secret")];
  const inHttp = [btoa("admin:http-secret"), btoa(`admin:${PASSWORD}`)];
  secrets = [
    ...["Tr0ub4dor", "-secret", poolKey, aes, ...hashes, ...inHttp],
    pcpAdmin.slice("admin:".length),
    ...Object.values(keys).flatMap((key) => [key.toBase64(), key.toHex()]),
  ];
}, 120_000);

afterAll(() => scope.close());

const login = { user: "alice", database: "test" };

/** What pgpool says of itself, in each way that it has. */
async function received(pgpool: Pgpool, httpPort: number): Promise<string> {
  const operator = await RawClient.login(pgpool.tcp, {
    ...{ user: superuser, database: "pgpool", password: "operator-secret" },
  });
  const shows = ["CONFIG", "CLIENTS", "SERVERS", "POOLS", "USERS", "DATABASES", "STATS", "LISTS"];
  const responses: unknown[] = [];
  for (const what of shows) responses.push(await operator.rows(`SHOW ${what}`));
  await operator.terminate();
  const tables = [
    "pool_status",
    "pool_pools",
    "pool_processes",
    "pool_login_delays",
    "pool_clients",
  ];
  for (const name of tables) responses.push(await pgpool.show(name));
  responses.push(await pgpool.sql("PGPOOL SHOW ALL"));
  for (const words of [["pool-status"], ["proc-info", "-a"], ["status"]]) {
    const { code, stdout, stderr } = await pgpool.pcp(words);
    expect({ words, code, stderr }).toEqual({ words, code: 0, stderr: "" });
    responses.push(stdout);
  }
  const ask = async (path: string, authorization: string) => {
    const headers = { authorization };
    const response = await fetch(`http://127.0.0.1:${httpPort}${path}`, { headers });
    responses.push([response.status, await response.text(), [...response.headers]]);
    return response.status;
  };
  for (const path of ["/metrics", "/api", "/api/config", "/api/clients"]) {
    expect(await ask(path, "Bearer monitoring-secret")).not.toBe(401);
  }
  for (const wrong of ["Bearer other-secret", `Basic ${btoa("admin:http-secret")}`]) {
    expect(await ask("/api/config", wrong)).toBe(401);
  }
  return JSON.stringify(responses);
}

/** A password is set by statements, some of them without the quotes that it needs. */
async function setPassword(pgpool: Pgpool): Promise<void> {
  const login = { user: superuser, database: "test", password: "operator-secret" };
  const change = `ALTER ROLE checker PASSWORD`;
  await RawClient.session(pgpool.tcp, login, async (client) => {
    expect((await client.query(`${change} ${PASSWORD}`)).errors).toHaveLength(1);
    client.send(parse("", `${change} "${PASSWORD}"`), sync);
    await client.until("Z");
    await client.rows(`${change} '${PASSWORD}'`);
    await client.rows(`DO $$ BEGIN EXECUTE '${change} ''${PASSWORD}'''; END $$`);
  });
}

/** Logs in rightly, wrongly, and again; then looks for secrets in all that was said. */
async function nothingLeaks(
  options: Partial<PgpoolOptions>,
  asks = "scram-sha-256",
  password = PASSWORD,
): Promise<void> {
  await using own = new Scope();
  await primary.setHba([admin, `host all all all ${asks}`]);
  const httpPort = await freePort();
  const pgpool = await Pgpool.create(own, {
    backends: [primary],
    pcpUsers: [pcpAdmin],
    ...options,
    passwd: [`${superuser}:operator-secret`, ...(options.passwd ?? [])],
    files: { tokens: "monitoring-secret" },
    config: {
      ...{ log_min_messages: "debug5", log_connections: true, log_disconnections: true },
      ...{ log_statement: true, log_per_node_statement: true, log_client_messages: true },
      ...{
        log_backend_messages: "verbose",
        log_error_verbosity: "verbose",
        log_pcp_processes: true,
      },
      ...{ client_min_messages: "debug5", http_token_file: "tokens" },
      ...{ http_port: httpPort, admin_users: superuser, login_delay_after: 1 },
      ...{ sr_check_password: "monitor-secret", health_check_password: "monitor-secret" },
      ...{ recovery_password: "monitor-secret", wd_authkey: "watchdog-secret" },
      ...options.config,
    },
  });
  /** What clients are told, notices included. */
  const observed: string[] = [];
  const attempt = async (word: string) => {
    const client = await RawClient.connect(pgpool.tcp);
    const { error } = await client.login({ ...login, password: word });
    if (error !== undefined) observed.push(JSON.stringify(error));
    else {
      client.send(frame("Q", cString("SELECT 1")));
      for (const { body } of await client.until("Z")) observed.push(body.toString("latin1"));
    }
    client.destroy();
    return error?.C;
  };
  expect(await attempt(password)).toBeUndefined();
  expect(await attempt(WRONG)).toBe("28P01");
  expect(await attempt(password)).toBeUndefined();
  await setPassword(pgpool);
  pgpool.reload();
  await pgpool.logged(/reload/i);
  const output = [await received(pgpool, httpPort), ...observed, pgpool.log()].join("\n");
  expect(output).toContain("alice");
  const around = (at: number) => output.slice(Math.max(0, at - 100), at + 20);
  const found = secrets.filter((secret) => output.includes(secret));
  expect(found.map((secret) => around(output.indexOf(secret)))).toEqual([]);
}

const hba = (method: string) => [admin, `host all all all ${method}`];

/** How the client is asked, and where its password is. */
const variants: readonly [string, () => Partial<PgpoolOptions>, string?][] = [
  ["by the server itself", () => ({})],
  ["by the server itself, with md5", () => ({}), "md5"],
  ["in clear text", () => ({ config: { allow_clear_text_frontend_auth: true } })],
  [
    "by SCRAM, with a password",
    () => ({ hba: hba("scram-sha-256"), passwd: [`alice:${PASSWORD}`] }),
  ],
  ["by SCRAM, with a verifier", () => ({ hba: hba("md5"), passwd: [`alice:${verifier}`] })],
  ["by SCRAM, with AES", () => ({ hba: hba("md5"), passwd: [`alice:AES${aes}`], key: poolKey })],
  [
    "by md5, with a hash",
    () => ({ hba: hba("md5"), passwd: [`alice:md5${md5(`${PASSWORD}alice`)}`] }),
    "trust",
  ],
  ["by password", () => ({ hba: hba("password"), passwd: [`alice:${PASSWORD}`] })],
  [
    "with auth_user",
    () => ({
      hba: hba("scram-sha-256"),
      config: { auth_user: "checker", auth_password: PASSWORD },
    }),
  ],
  [
    "with auth_user, and a query that fails of the password",
    () => ({
      config: {
        ...{ auth_user: "checker", auth_password: PASSWORD, log_format: "json" },
        auth_query: "SELECT rolname, rolpassword::int FROM pg_authid WHERE rolname = $1",
      },
    }),
  ],
  [
    "with auth_user, for shared connections",
    () => ({
      config: { auth_user: "checker", auth_password: PASSWORD, pool_mode: "transaction" },
    }),
  ],
];

for (const [variant, options, asks] of variants) {
  test(`password requested ${variant}`, () => nothingLeaks(options(), asks), 60_000);
}

const ldapTest = await testNeeding("slapd", "openssl");

ldapTest(
  "password requested for LDAP",
  async () => {
    await using own = new Scope();
    const tls = await (await CertificateAuthority.create(own, "ldap")).issue("localhost");
    const { port } = await startSlapd(own, tls, { alice: "ldap-secret" });
    const reader = `ldapbinddn="${ldapReader.name}" ldapbindpasswd=${ldapReader.password}`;
    const rule = `ldap ldapserver=127.0.0.1 ldapport=${port} ldapbasedn="${ldapBase}" ${reader}`;
    await nothingLeaks({ hba: hba(rule) }, "trust", "ldap-secret");
  },
  60_000,
);
