/**
 * A certificate authority for tests, made with openssl. It signs certificates for servers, clients and
 * attackers.
 */
import { createSign, X509Certificate } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type ServerCertificate, writeNewKey } from "./certificate.ts";
import { mustRun, type Scope } from "./machine.ts";

export class CertificateAuthority {
  /** Path of the authority's own certificate. */
  readonly cert: string;
  readonly #key: string;
  readonly #dir: string;
  readonly #scope: Scope;
  #issued = 0;

  private constructor(scope: Scope, dir: string) {
    this.#scope = scope;
    this.#dir = dir;
    this.cert = join(dir, "ca.crt");
    this.#key = join(dir, "ca.key");
  }

  static async create(scope: Scope, name: string): Promise<CertificateAuthority> {
    const created = new CertificateAuthority(scope, scope.makeDir(name));
    writeNewKey(scope, created.#key);
    const files = ["-key", created.#key, "-out", created.cert] as const;
    await created.#openssl("req", "-x509", "-new", ...files, "-days", "2", "-subj", `/CN=${name}`);
    return created;
  }

  /**
   * Returns the paths of a new key and of its certificate for this name, which is valid for localhost too.
   */
  async issue(commonName: string): Promise<ServerCertificate> {
    const serial = String(++this.#issued);
    const stem = join(this.#dir, serial);
    const key = `${stem}.key`;
    const cert = `${stem}.crt`;
    const extensions = `${stem}.ext`;
    writeFileSync(extensions, "subjectAltName=DNS:localhost,IP:127.0.0.1\n");
    const subject = ["-subj", commonName === "" ? "/O=test" : `/CN=${commonName}`] as const;
    writeNewKey(this.#scope, key);
    await this.#openssl("req", "-new", "-key", key, "-out", `${stem}.csr`, ...subject);
    await this.#openssl(
      ...(["x509", "-req", "-in", `${stem}.csr`, "-out", cert, "-days", "2"] as const),
      ...(["-CA", this.cert, "-CAkey", this.#key, "-set_serial", serial] as const),
      ...["-extfile", extensions],
    );
    return { key, cert };
  }

  /**
   * Like `issue`, but each `_` of the name becomes a NUL. A careless authority could sign such a name. No
   * tool writes one, so it is put into the certificate, which is signed again.
   */
  async issueWithNul(commonName: string): Promise<ServerCertificate> {
    const files = await this.issue(commonName);
    const der = Buffer.from(new X509Certificate(readFileSync(files.cert)).raw);
    const name = Buffer.from(commonName);
    // The first name in a certificate is the authority's own.
    const at = der.indexOf(name);
    for (let i = at; i < at + name.length; i++) if (der[i] === 0x5f) der[i] = 0;
    const headerSize = 4;
    const bodyEnd = headerSize + headerSize + der.readUInt16BE(headerSize + 2);
    const body = der.subarray(headerSize, bodyEnd);
    const signature = createSign("sha256").update(body).sign(readFileSync(this.#key));
    signature.copy(der, der.length - signature.length);
    const base64 = der.toString("base64").replace(/.{64}/g, "$&\n");
    const pem = `-----BEGIN CERTIFICATE-----\n${base64.trimEnd()}\n-----END CERTIFICATE-----\n`;
    writeFileSync(files.cert, pem);
    return files;
  }

  async #openssl(...args: string[]): Promise<void> {
    await mustRun(["openssl", ...args], { owner: this.#scope.owner });
  }
}
