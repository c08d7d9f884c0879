import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { subjectCommonName } from "../../proxy/transport/certificate.ts";
import {
  clientTlsOf,
  serverTlsOf,
  type TlsConfig,
  type TlsExtras,
} from "../../proxy/transport/tls.ts";
import { type Certificates, createCertificates } from "./certificates.ts";

let directory = "";
let certificates: Certificates;
let files: Record<string, string> = {};

beforeAll(() => {
  directory = mkdtempSync(join(tmpdir(), "tls-"));
  certificates = createCertificates(directory);
  files = {
    key: certificates.server.key,
    cert: certificates.server.cert,
    ca: certificates.ca,
    crl: certificates.crl.repeat(2),
    encrypted: certificates.encryptedKey,
    "other.key": certificates.client.key,
    cut: certificates.server.cert + certificates.ca.slice(0, 200),
    untidy: `\ufeff${certificates.server.cert.trimEnd()}${certificates.ca}#${certificates.otherCa}`,
    labelled: certificates.ca + certificates.otherCa.replaceAll(" CERT", " X509 CERT"),
    indented: ` ${certificates.ca}`,
    garbage: "-----BEGIN NOTHING-----\n",
    broken: "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
  };
});
afterAll(() => rmSync(directory, { recursive: true, force: true }));

const initial: TlsConfig = {
  ssl_key: "key",
  ssl_cert: "cert",
  ssl_ca_cert: "",
  ssl_ca_cert_dir: "",
  ssl_crl_file: "",
  ssl_ciphers: "HIGH:MEDIUM:+3DES:!aNULL",
  ssl_prefer_server_ciphers: false,
  ssl_ecdh_curve: "prime256v1",
};

function read(name: string): string {
  const text = files[name];
  if (text === undefined) throw new Error(`no such file ${name}`);
  return text;
}

describe("serverTlsOf", () => {
  test("default parameters and a valid key pair create a context", () => {
    const tls = serverTlsOf(initial, read);
    expect(tls.cert).toBe(certificates.server.cert);
    expect(tls.key).toBe(certificates.server.key);
    expect(tls.ca).toBeUndefined();
    expect(tls.honorCipherOrder).toBe(false);
  });

  test("CAs and CRLs are passed on", () => {
    const tls = serverTlsOf({ ...initial, ssl_ca_cert: "ca", ssl_crl_file: "crl" }, read);
    expect(tls.ca).toBe(certificates.ca);
    expect(tls.crl).toEqual([certificates.crl.trimEnd(), certificates.crl.trimEnd()]);
  });

  test("a byte order mark and a missing line end do not reach the TLS library", () => {
    const tls = serverTlsOf({ ...initial, ssl_cert: "untidy", ssl_ca_cert: "untidy" }, read);
    const tidy = certificates.server.cert + certificates.ca;
    expect([tls.cert, tls.ca]).toEqual([tidy, tidy]);
  });

  test("a certificate may have the label X509 CERTIFICATE", () => {
    expect(serverTlsOf({ ...initial, ssl_ca_cert: "labelled" }, read).ca).toBe(read("labelled"));
  });

  test("an encrypted key needs its passphrase", () => {
    const config = { ...initial, ssl_key: "encrypted" };
    expect(() => serverTlsOf(config, read)).toThrow('ssl_key "encrypted": it is encrypted');
    expect(() => serverTlsOf(config, read, { passphrase: "wrong" })).toThrow(
      'ssl_key "encrypted": ',
    );
    const tls = serverTlsOf(config, read, { passphrase: certificates.passphrase });
    expect(tls.passphrase).toBe(certificates.passphrase);
  });

  const faults: readonly (readonly [string, Partial<TlsConfig>, string])[] = [
    ["no key", { ssl_key: "" }, "ssl_key is not set"],
    ["no certificate", { ssl_cert: "" }, "ssl_cert is not set"],
    ["a missing key file", { ssl_key: "nowhere" }, 'ssl_key "nowhere": no such file'],
    ["a key that is none", { ssl_key: "garbage" }, 'ssl_key "garbage": '],
    [
      "a certificate that is none",
      { ssl_cert: "garbage" },
      'ssl_cert "garbage": it contains no certificate',
    ],
    [
      "a certificate behind a blank",
      { ssl_cert: "indented" },
      'ssl_cert "indented": line 1 has whitespace before -----BEGIN',
    ],
    ["a certificate that is broken", { ssl_cert: "broken" }, 'ssl_cert "broken": '],
    ["a chain that is cut off", { ssl_cert: "cut" }, 'ssl_cert "cut": it contains a truncated'],
    [
      "the key of another",
      { ssl_key: "other.key" },
      'ssl_key "other.key": it does not match the certificate in ssl_cert "cert"',
    ],
    ["an authority that is none", { ssl_ca_cert: "garbage" }, "ssl_ca_cert"],
    ["an authority that is broken", { ssl_ca_cert: "broken" }, 'ssl_ca_cert "broken": '],
    ["revocations that are none", { ssl_crl_file: "garbage" }, 'ssl_crl_file "garbage": '],
    ["ciphers nobody knows", { ssl_ciphers: "NONSENSE" }, 'ssl_ciphers "NONSENSE": '],
    ["a curve nobody knows", { ssl_ecdh_curve: "nonsense" }, 'ssl_ecdh_curve "nonsense": '],
    ["a directory nobody read", { ssl_ca_cert_dir: "ca.d" }, "ssl_ca_cert_dir"],
  ];
  test.each(faults)("%s is rejected by name", (_, wrong, text) => {
    expect(() => serverTlsOf({ ...initial, ...wrong }, read)).toThrow(text);
  });
});

describe("clientTlsOf", () => {
  test("without CAs any server is accepted, and our certificate is not presented", () => {
    expect(clientTlsOf(initial, read)).toEqual({ ca: undefined, isDirect: false });
  });

  test("CAs come from the file and from the directory", () => {
    const config = { ...initial, ssl_ca_cert: "ca", ssl_ca_cert_dir: "ca.d" };
    const extras: TlsExtras = { caDirectory: [certificates.otherCa, "README"] };
    expect(clientTlsOf(config, read, extras).ca).toBe(certificates.ca + certificates.otherCa);
  });

  test("the system's CAs do not replace one that is skipped", () => {
    const system = join(directory, "system.crt");
    writeFileSync(system, certificates.ca);
    const { ca } = clientTlsOf({ ...initial, ssl_ca_cert: "indented" }, read);
    const script = `const tls = require("node:tls");
      const { server, client, ca } = JSON.parse(process.argv[1]);
      const terms = { ca, rejectUnauthorized: false, checkServerIdentity() {} };
      const tell = (socket) => console.log(socket.authorized) ?? socket.end();
      const listener = tls.createServer({ ...server, ...terms, requestCert: true }, tell).listen(0, "127.0.0.1", () => {
        const socket = tls.connect(listener.address().port, "127.0.0.1", { ...client, ...terms }, () => tell(socket));
        socket.resume().on("close", () => listener.close());
      });`;
    const verdicts = (ca: string | undefined) =>
      execFileSync(process.execPath, ["-e", script, JSON.stringify({ ...certificates, ca })], {
        env: { NODE_EXTRA_CA_CERTS: system, SSL_CERT_FILE: system },
        timeout: 30_000,
      }).toString();
    expect([verdicts(undefined), verdicts(ca)]).toEqual(["true\ntrue\n", "false\nfalse\n"]);
  });

  test("CAs that cannot be read are an error, not trust in everyone", () => {
    expect(() => clientTlsOf({ ...initial, ssl_ca_cert: "nowhere" }, read)).toThrow("ssl_ca_cert");
    expect(() => clientTlsOf({ ...initial, ssl_ca_cert_dir: "ca.d" }, read)).toThrow();
  });
});

describe("subjectCommonName", () => {
  const der = (pem: string) =>
    new Uint8Array(Buffer.from(pem.replace(/-----[^-]*-----|\s/g, ""), "base64"));

  test("the whole name is read, NUL and what follows included", () => {
    expect(subjectCommonName(der(certificates.client.cert))).toBe("alice");
    expect(subjectCommonName(der(certificates.clientWithNul.cert))).toBe("alice\0.evil");
  });

  test("any cut or changed certificate yields a name or undefined, never an exception", () => {
    const whole = der(certificates.client.cert);
    for (let length = 0; length < whole.length; length++) {
      expect(subjectCommonName(whole.subarray(0, length))).toBeUndefined();
    }
    for (let at = 0; at < whole.length; at++) {
      for (const byte of [0x00, 0x7f, 0x80, 0x84, 0xff]) {
        const changed = whole.slice();
        changed[at] = byte;
        expect(["string", "undefined"]).toContain(typeof subjectCommonName(changed));
      }
    }
  });
});
