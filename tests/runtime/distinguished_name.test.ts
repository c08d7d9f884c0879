/** Compares distinguished names with openssl's output. */
import { expect, test } from "bun:test";
import { execFileSync } from "node:child_process";
import { X509Certificate } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { subjectDistinguishedName } from "../../proxy/transport/distinguished_name.ts";

const subjects = [
  "/C=DE/O=Example/OU=Staff/CN=ann",
  "/DC=org/DC=example/UID=ann/CN=Ann Other+serialNumber=7/emailAddress=ann@example.org",
  String.raw`/O=Smith, Jones; "Sons" <\+>/CN=back\\slash`,
  "/OU= both ends /CN=#first/L=#/ST= /title=a#b",
  "/CN=Zoë/O=日本/street=tab\there",
  "/GN=Ann/SN=Other/initials=A/name=x/dnQualifier=q/pseudonym=p/postalCode=1/description=d",
  "/staffNumber=4711/CN=ann",
];

test.each(subjects)("%s", (subject) => {
  const dir = mkdtempSync(join(tmpdir(), "pgpool-name-"));
  const openssl = (...args: string[]) => execFileSync("openssl", args, { cwd: dir, stdio: "pipe" });
  try {
    // A number that no reader has a name for; and all kinds of strings.
    for (const mask of ["default", "utf8only"]) {
      const section = ["oid_section=own", "[own]", "staffNumber=1.3.6.1.4.1.99999.300"];
      const request = ["[req]", `string_mask=${mask}`, "distinguished_name=dn", "[dn]"];
      writeFileSync(join(dir, "conf"), [...section, ...request].join("\n"));
      openssl(
        ...["req", "-x509", "-config", "conf", "-utf8", "-subj", subject, "-out", "cert"],
        ...["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "key"],
      );
      const output = openssl("x509", "-in", "cert", "-noout", "-subject", "-nameopt", "RFC2253");
      const { raw } = new X509Certificate(readFileSync(join(dir, "cert")));
      expect(`subject=${subjectDistinguishedName(raw)}\n`).toBe(output.toString());
    }
  } finally {
    rmSync(dir, { recursive: true });
  }
});

test("an invalid certificate has no name", () => {
  expect(subjectDistinguishedName(new Uint8Array(20))).toBeUndefined();
});
