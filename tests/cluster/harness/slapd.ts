/** An LDAP server for tests: Debian's slapd with a few users in its own directory. */
import { writeFileSync } from "node:fs";
import { connect } from "node:net";
import { join } from "node:path";
import type { ServerCertificate } from "./certificate.ts";
import { findProgram, freePort, mustRun, type Scope } from "./machine.ts";

export const ldapBase = "dc=example,dc=net";
/** The only user who may search. A search without this login finds nothing. */
export const ldapReader = { name: `cn=reader,${ldapBase}`, password: "reader-secret" };

export type LdapServer = { readonly port: number; readonly tlsPort: number };

/** `people` has the passwords by user name. */
export async function startSlapd(
  scope: Scope,
  tls: ServerCertificate,
  people: Readonly<Record<string, string>>,
): Promise<LdapServer> {
  const [port, tlsPort] = [await freePort(), await freePort()];
  const dir = scope.makeDir(`slapd-${port}`);
  const file = (name: string) => join(dir, name);
  const schemas = ["core", "cosine", "inetorgperson"];
  const configuration = [
    ...schemas.map((name) => `include /etc/ldap/schema/${name}.schema`),
    "modulepath /usr/lib/ldap",
    "moduleload back_mdb",
    `TLSCertificateFile ${tls.cert}`,
    `TLSCertificateKeyFile ${tls.key}`,
    "database mdb",
    `suffix "${ldapBase}"`,
    `directory ${scope.makeDir(`slapd-${port}/data`)}`,
    `access to attrs=userPassword by anonymous auth by * none`,
    `access to * by dn.exact="${ldapReader.name}" read by anonymous auth by * none`,
  ];
  writeFileSync(file("slapd.conf"), `${configuration.join("\n")}\n`);
  const entries = [
    [`dn: ${ldapBase}`, "objectClass: dcObject", "objectClass: organization", "dc: example"],
    ["o: example", ""],
    [`dn: ${ldapReader.name}`, "objectClass: person", "cn: reader", "sn: reader"],
    [`userPassword: ${ldapReader.password}`, ""],
    ...Object.entries(people).flatMap(([name, password]) => [
      [`dn: uid=${name},${ldapBase}`, "objectClass: inetOrgPerson", `uid: ${name}`],
      [`cn: ${name}`, "sn: person", `mail: ${name}@example.net`, `userPassword: ${password}`, ""],
    ]),
  ];
  writeFileSync(file("people.ldif"), entries.flat().join("\n"));
  const files = ["-f", file("slapd.conf"), "-l", file("people.ldif")] as const;
  await mustRun([asProgram("slapadd"), ...files]);
  const urls = `ldap://127.0.0.1:${port} ldaps://127.0.0.1:${tlsPort}`;
  const server = scope.start({
    name: `slapd on ${port}`,
    argv: [asProgram("slapd"), "-d", "0", "-f", file("slapd.conf"), "-h", urls],
    logPath: file("slapd.log"),
  });
  await server.untilReady(() => accepts(port));
  return { port, tlsPort };
}

const asProgram = (name: string): string => findProgram(name) ?? name;

function accepts(port: number): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const socket = connect(port, "127.0.0.1", () => {
      socket.destroy();
      resolve(true);
    });
    socket.once("error", reject);
  });
}
