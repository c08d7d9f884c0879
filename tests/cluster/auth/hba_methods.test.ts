/** External authentication in pool_hba.conf: LDAP, peer and client certificates. */
import { afterAll, beforeAll, expect, spyOn } from "bun:test";
import dns from "node:dns/promises";
import { authenticateLdap } from "../../../proxy/auth/ldap.ts";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  freePort,
  mustRun,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  type Target,
  testNeeding,
} from "../harness/harness.ts";
import { type LdapServer, ldapBase, ldapReader, startSlapd } from "../harness/slapd.ts";

const ldapTest = await testNeeding("dist/pgpool", "postgres", "slapd", "openssl");
const psqlTest = await testNeeding("dist/pgpool", "postgres", "psql", "openssl");
const hbaTest = await testNeeding("dist/pgpool", "postgres");

/** A user who is called like a certificate. */
const wholeName = "OU=Staff,CN=alice";
const admin = "host all postgres all trust";
let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const user of ["alice", "bob", wholeName]) await primary.createRole(user, "secret");
}, 300_000);

afterAll(() => scope.close());

const start = (own: Scope, options: Partial<PgpoolOptions>) =>
  Pgpool.create(own, { backends: [primary], ...options });

type Refusal = { readonly C: string | undefined; readonly text: string };

/** Undefined when the client is let in. */
async function attempt(
  target: Target,
  user: string,
  password: string,
): Promise<Refusal | undefined> {
  const client = await RawClient.connect(target);
  const { error } = await client.login({ user, database: "test", password });
  client.destroy();
  return error && { C: error.C, text: Object.values(error).join(" ") };
}

ldapTest(
  "ldap: simple bind and search+bind, with and without TLS, on the first available server",
  async () => {
    await using own = new Scope();
    const ca = await CertificateAuthority.create(own, "ldap");
    const tls = await ca.issue("localhost");
    const people = { alice: "ldap-secret", bob: "ldap-secret" };
    const { port, tlsPort }: LdapServer = await startSlapd(own, tls, people);
    const nobody = await freePort();
    const bind = `ldapprefix="uid=" ldapsuffix=",${ldapBase}"`;
    const reader = `ldapbinddn="${ldapReader.name}" ldapbindpasswd=${ldapReader.password}`;
    const rules = {
      bind: `ldapserver=127.0.0.1 ldapport=${port} ${bind}`,
      search: `ldapserver=127.0.0.1 ldapport=${port} ldapbasedn="${ldapBase}" ${reader}`,
      filter: `ldapurl="ldap://127.0.0.1:${port}/${ldapBase}?uid?sub?(mail=$username@example.net)" ${reader}`,
      ldaps: `ldapserver=localhost ldapscheme=ldaps ldapport=${tlsPort} ${bind}`,
      starttls: `ldapserver=127.0.0.1 ldaptls=1 ldapport=${port} ${bind}`,
      several: `ldapserver="127.0.0.2 127.0.0.1" ldapport=${port} ${bind}`,
      unreachable: `ldapserver=127.0.0.1 ldapport=${nobody} ${bind}`,
    };
    for (const [name, rule] of Object.entries(rules)) {
      const pgpool = await start(own, {
        hba: [admin, `host all all all ldap ${rule}`],
        config: { ssl: true, ssl_ca_cert: ca.cert },
      });
      const log = (pattern: RegExp) => pgpool.logged(pattern);
      if (name === "unreachable") {
        expect(await attempt(pgpool.tcp, "alice", "ldap-secret")).toMatchObject({ C: "28P01" });
        await log(/could not connect to any LDAP server: ldap:\/\/127.0.0.1:\d+: .+/);
        continue;
      }
      expect([name, await attempt(pgpool.tcp, "alice", "ldap-secret")]).toEqual([name, undefined]);
      const wrong = await attempt(pgpool.tcp, "alice", "secret");
      expect([name, wrong?.C]).toEqual([name, "28P01"]);
      expect(wrong?.text).not.toContain("ldap://");
      expect(await attempt(pgpool.tcp, "carol", "ldap-secret")).toMatchObject({ C: "28P01" });
      await log(/ldaps?:\/\/\S+: .*(?:invalid credentials|returned no entries)/);
      await log(/connection matched line 2 of pool_hba.conf, method ldap/);
      expect(pgpool.log()).not.toContain("-secret");
      await pgpool.stop();
    }
  },
  120_000,
);

ldapTest("ldap: the password is used for server logins if the rule enables it", async () => {
  await using own = new Scope();
  const tls = await (await CertificateAuthority.create(own, "ldap")).issue("localhost");
  const { port } = await startSlapd(own, tls, { alice: "secret", bob: "other" });
  const rule = `ldapserver=127.0.0.1 ldapport=${port} ldapprefix="uid=" ldapsuffix=",${ldapBase}"`;
  const pgpool = await start(own, {
    hba: [admin, `host all all all ldap ${rule} backend_use_passwd=1`],
  });
  await primary.setHba([admin, "host all all all scram-sha-256"]);
  expect(await attempt(pgpool.tcp, "alice", "secret")).toBeUndefined();
  expect(await attempt(pgpool.tcp, "bob", "other")).toMatchObject({ C: "28P01" });
  await primary.setHba(["host all all all trust"]);
});

ldapTest("ldap: LDAPTLS_CACERT takes precedence over ssl_ca_cert", async () => {
  await using own = new Scope();
  const ca = await CertificateAuthority.create(own, "ldap");
  const other = await CertificateAuthority.create(own, "clients");
  const { tlsPort } = await startSlapd(own, await ca.issue("localhost"), {
    alice: "secret",
  });
  const rule = `ldapurl=ldaps://localhost:${tlsPort} ldapprefix="uid=" ldapsuffix=",${ldapBase}"`;
  const pgpool = await start(own, {
    hba: [admin, `host all all all ldap ${rule}`],
    config: { ssl: true, ssl_ca_cert: other.cert },
    env: { LDAPTLS_CACERT: ca.cert },
  });
  expect(await attempt(pgpool.tcp, "alice", "secret")).toBeUndefined();
  await Bun.write(ca.cert, "");
  expect(await attempt(pgpool.tcp, "alice", "secret")).toMatchObject({ C: "28P01" });
  await pgpool.logged(/LDAPTLS_CACERT file ".*" contains no PEM certificate/);
});

ldapTest("ldap: a rule without a server uses SRV records, else localhost", async () => {
  await using own = new Scope();
  const tls = await (await CertificateAuthority.create(own, "ldap")).issue("localhost");
  const { port } = await startSlapd(own, tls, { alice: "secret" });
  const options = new Map([
    ["ldapbasedn", ldapBase],
    ["ldapbinddn", ldapReader.name],
    ["ldapbindpasswd", ldapReader.password],
    ["ldapport", String(await freePort())],
  ]);
  const login = () =>
    authenticateLdap({ options, user: "alice", password: "secret", ca: undefined });
  using resolveSrv = spyOn(dns, "resolveSrv");
  resolveSrv.mockResolvedValue([{ name: "127.0.0.1", port, priority: 0, weight: 0 }]);
  expect(await login()).toBeUndefined();
  expect(resolveSrv).toHaveBeenCalledWith("_ldap._tcp.example.net");

  resolveSrv.mockImplementation(() => Promise.reject(new Error("ENOTFOUND")));
  options.set("ldapport", String(port));
  expect(await login()).toBeUndefined();
});

psqlTest("the replication keyword matches physical replication only", async () => {
  await using own = new Scope();
  const pgpool = await start(own, { hba: ["host replication all all reject", admin] });
  const errorOf = async (replication: string) => {
    const argv = ["psql", "-Xc", "SHOW port", `dbname=test replication=${replication}`] as const;
    return (await runCommand(argv, { env: pgpool.env })).stderr;
  };
  for (const value of ["off", "f", "database"]) expect(await errorOf(value)).toBe("");
  for (const value of ["true", "Y", "1"]) {
    expect(await errorOf(value)).toContain("no pool_hba.conf entry for replication connection");
  }
});

psqlTest("a replication rule does not grant access to the console", async () => {
  await using own = new Scope();
  const pgpool = await start(own, {
    hba: [admin, "host replication alice all trust"],
    config: { admin_users: "alice" },
  });
  const argv = ["psql", "-Xwc", "SHOW POOLS", "dbname=pgpool user=alice replication=true"] as const;
  const { stderr } = await runCommand(argv, { env: pgpool.env });
  expect(stderr).toContain("no pg_hba.conf entry for replication connection");
});

hbaTest("peer: authenticates the OS user by name or user map", async () => {
  await using own = new Scope();
  const me = (await mustRun(["id", "-un"])).trim();
  const pgpool = await start(own, {
    hba: [admin, "local all alice peer map=m", "local all all peer"],
    files: { "pool_ident.conf": `m ${me} alice` },
  });
  const socket = { path: pgpool.socketPath };
  expect(await attempt(socket, "alice", "")).toBeUndefined();
  const refused = await attempt(socket, "bob", "");
  expect(refused).toMatchObject({ C: "28000" });
  expect(refused?.text).toContain('peer authentication with pgpool failed for user "bob"');
  expect(refused?.text).not.toContain(`is "${me}"`);
  await pgpool.logged(new RegExp(`the client is "${me}"`));
  // A map that is missing refuses the reload, and everything stays as it was.
  pgpool.writeFiles();
  await runCommand(["rm", `${pgpool.dir}/pool_ident.conf`]);
  pgpool.signal("SIGHUP");
  await pgpool.logged(/could not open user name map file "\S+pool_ident.conf"/);
  expect(await attempt(socket, "alice", "")).toBeUndefined();
});

psqlTest("certificates: with a user map, and in addition to a password", async () => {
  await using own = new Scope();
  const ca = await CertificateAuthority.create(own, "clients");
  const server = await ca.issue("localhost");
  const [alice, carol] = [await ca.issue("alice"), await ca.issue("carol@x.org")];
  const staff = await ca.issue("alice/OU=Staff");
  const pgpool = await start(own, {
    hba: [
      admin,
      "hostssl template1 all all cert clientname=DN map=staff",
      `hostssl test "${wholeName}" all scram-sha-256 clientcert=verify-full clientname=DN`,
      "hostssl postgres all all cert map=mail",
      "hostssl test bob all scram-sha-256 clientcert=verify-ca",
      "hostssl test all all scram-sha-256 clientcert=verify-full",
    ],
    files: { "pool_ident.conf": 'mail /^carol@x\\.org$ bob\nstaff "/^OU=Staff,CN=(.*)$" \\1' },
    passwd: ["alice:TEXTsecret", "bob:TEXTsecret", `${wholeName}:TEXTsecret`],
    config: { ssl: true, ssl_cert: server.cert, ssl_key: server.key, ssl_ca_cert: ca.cert },
  });
  const ask = async (database: string, user: string, files?: typeof alice, password = "secret") => {
    const { code, stderr } = await runCommand(["psql", "-XAtwc", "SELECT 1"], {
      env: {
        ...pgpool.env,
        ...{ PGDATABASE: database, PGUSER: user, PGPASSWORD: password, PGSSLMODE: "require" },
        ...{ PGSSLCERT: files?.cert ?? "/nowhere", PGSSLKEY: files?.key ?? "/nowhere" },
      },
    });
    return code === 0 ? "in" : /FATAL|ERROR/.exec(stderr)?.[0];
  };
  expect(await ask("postgres", "bob", carol)).toBe("in");
  expect(await ask("postgres", "alice", carol)).toBe("FATAL");
  await pgpool.logged(/no line of map "mail" in pool_ident.conf maps "carol@x.org" to "alice"/);
  expect(await ask("template1", "alice", staff)).toBe("in");
  expect(await ask("template1", "bob", staff)).toBe("FATAL");
  expect(await ask("template1", "alice", alice)).toBe("FATAL");
  await pgpool.logged(/map "staff" in pool_ident.conf maps "CN=alice" to "alice"/);
  expect(await ask("test", wholeName, staff)).toBe("in");
  expect(await ask("test", wholeName, alice)).toBe("FATAL");
  await pgpool.logged(/the distinguished name of the client's certificate is "CN=alice"/);
  expect(await ask("test", "alice", alice)).toBe("in");
  expect(await ask("test", "alice", alice, "wrong")).toBe("ERROR");
  expect(await ask("test", "alice", carol)).toBe("FATAL");
  await pgpool.logged(/the common name of the client's certificate is "carol@x.org"/);
  expect(await ask("test", "alice")).toBe("FATAL");
  await pgpool.logged(/the client presented no certificate signed by a CA in ssl_ca_cert/);
  expect(await ask("test", "bob", carol)).toBe("in");
  expect(await ask("test", "bob")).toBe("FATAL");
});
