/**
 * PostgreSQL rejects a client certificate from an untrusted CA during the handshake, with the alert
 * "unknown ca". Bun reports it only afterwards, so pgpool can only send an error message. If this
 * test fails, Bun has gained support and pgpool can send the alert.
 */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { spawn } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Certificates, createCertificates } from "./certificates.ts";

const directory = mkdtempSync(join(tmpdir(), "client-certificate-"));
let certificates: Certificates;
beforeAll(() => {
  certificates = createCertificates(directory);
});
afterAll(() => rmSync(directory, { recursive: true, force: true }));

/** What openssl says of the connection: the server's greeting, or the alert by which it was refused. */
async function greeting(port: number, own?: "alice" | "stranger"): Promise<string | undefined> {
  const files = own === undefined ? [] : ["-cert", `${own}.crt`, "-key", `${own}.key`];
  const args = ["s_client", "-connect", `127.0.0.1:${port}`, "-quiet", ...files];
  const client = spawn("openssl", args, { cwd: directory });
  const output: Buffer[] = [];
  for (const stream of [client.stdout, client.stderr]) {
    stream.on("data", (chunk: Buffer) => void output.push(chunk));
  }
  await new Promise((resolve) => client.once("close", resolve));
  return /welcome|alert number \d+|unexpected eof/.exec(Buffer.concat(output).toString())?.[0];
}

async function responses(rejectUnauthorized: boolean) {
  const { server, ca } = certificates;
  const listener = Bun.listen({
    hostname: "127.0.0.1",
    port: 0,
    tls: { ...server, ca, requestCert: true, rejectUnauthorized },
    socket: {
      handshake: (socket) => void socket.end("welcome\n"),
      data() {},
      error() {},
    },
  });
  const { port } = listener;
  const all = [
    await greeting(port),
    await greeting(port, "alice"),
    await greeting(port, "stranger"),
  ];
  listener.stop(true);
  return all;
}

test("an untrusted certificate is not rejected during the handshake", async () => {
  expect(await responses(false)).toEqual(["welcome", "welcome", "welcome"]);
});

test("requiring certificates rejects a missing one and sends no alert for an untrusted one", async () => {
  const [none, alice, stranger] = await responses(true);
  expect(none).toStartWith("alert number ");
  expect(alice).toBe("welcome");
  expect(stranger).toBe("unexpected eof");
});
