/** TLS files for servers under test, made with openssl. */
import { generateKeyPairSync } from "node:crypto";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { mustRun, type Scope } from "./machine.ts";

export type ServerCertificate = { readonly key: string; readonly cert: string };
const created = new WeakMap<Scope, Promise<ServerCertificate>>();

/** A self-signed certificate for localhost (both are paths), made once in a scope. */
export function serverCertificate(scope: Scope): Promise<ServerCertificate> {
  const known = created.get(scope);
  if (known !== undefined) return known;
  const files = make(scope);
  created.set(scope, files);
  return files;
}

/** Writes a new RSA key for the user of the servers. openssl takes several times as long to make one. */
export function writeNewKey(scope: Scope, path: string): void {
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  writeFileSync(path, privateKey.export({ type: "pkcs8", format: "pem" }), { mode: 0o600 });
  scope.chownToOwner(path);
}

async function make(scope: Scope): Promise<ServerCertificate> {
  const dir = scope.makeDir("tls");
  const files = { key: join(dir, "server.key"), cert: join(dir, "server.crt") };
  writeNewKey(scope, files.key);
  await mustRun(
    [
      ...(["openssl", "req", "-x509", "-new"] as const),
      ...["-key", files.key, "-out", files.cert, "-days", "2", "-subj", "/CN=localhost"],
    ],
    { owner: scope.owner },
  );
  return files;
}
