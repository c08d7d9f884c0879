/** What a server sees of backend_ssl*: SNI, certificate checks, and encrypted cancel requests and probes. */

import { afterAll, describe, expect, test } from "bun:test";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createServer as createTlsServer, type TlsOptions } from "node:tls";
import { MessageList } from "../../../cmd/commands/check.ts";
import { ScramKeyCache } from "../../../core/auth/key_cache.ts";
import { nodeId } from "../../../core/base/state.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { acceptsConnections, openBackend } from "../../../proxy/server/backend_login.ts";
import { bunTransport } from "../../../proxy/transport/bun.ts";
import type { BackendTls } from "../../../proxy/transport/handshake.ts";
import { nodeTransport } from "../../../proxy/transport/node.ts";
import { createCertificates } from "../../runtime/certificates.ts";

const directory = mkdtempSync(join(tmpdir(), "backend-tls-"));
afterAll(() => rmSync(directory, { recursive: true }));
const { ca, crl, otherCa, server, client, revoked } = createCertificates(directory);

const CANCEL_CODE = 80877102;
const greeting = Buffer.from("R\0\0\0\x08\0\0\0\0K\0\0\0\x0c\0\0\0\x01keysZ\0\0\0\x05I");
const parameters = new Map([["user", "app"]]);
const startup = encodeFrontend({ kind: "StartupMessage", major: 3, minor: 0, parameters });
const login = { startup, user: "app", secretFor: () => Promise.reject(new Error("unexpected")) };

describe.each([bunTransport, nodeTransport])("transport $name", (transport) => {
  async function mock(tls: BackendTls, hostname = "localhost", pair: TlsOptions = server) {
    const seen: string[] = [];
    const secure = createTlsServer(pair, (socket) => {
      socket.on("error", () => socket.destroy());
      socket.once("data", (packet: Buffer) => {
        const isCancel = packet.readInt32BE(4) === CANCEL_CODE;
        seen.push(`${isCancel ? "cancel" : "startup"} ${socket.servername || "without SNI"}`);
        if (isCancel) socket.end();
        else socket.write(greeting);
      });
    });
    const listener = createServer((socket) => {
      socket.on("error", () => socket.destroy());
      socket.once("data", (packet: Buffer) => {
        if (packet.equals(startup)) return void socket.write(greeting);
        socket.write("S");
        secure.emit("connection", socket);
      });
    });
    await once(listener.listen(0, "127.0.0.1"), "listening");
    const { port } = listener.address() as AddressInfo;
    const scramKeys = new ScramKeyCache({ blindingKey: new Uint8Array(32) });
    const deps = { transport, tls, log: new MessageList(), scramKeys, defaultSocketDir: directory };
    const address = {
      id: nodeId(0),
      hostname,
      port,
      tlsProfile: "default",
      connectTimeoutMs: 10_000,
    };
    return {
      seen,
      deps,
      open: () => openBackend(deps, address, login),
      probe: () => acceptsConnections(deps, address, startup, 10_000),
      [Symbol.dispose]: () => void listener.close(),
    };
  }

  test("a fallback to plaintext after a failed handshake is logged once", async () => {
    using old = await mock({ mode: "prefer", requiresTls13: true }, "localhost", {
      ...server,
      maxVersion: "TLSv1.2",
    });
    (await old.open()).conn.destroy();
    (await old.open()).conn.destroy();
    const warnings = old.deps.log.messages.filter(({ severity }) => severity === "WARNING");
    expect(warnings).toMatchObject([{ message: expect.stringContaining("without encryption") }]);
  });

  test.each<[string, string, BackendTls]>([
    ["localhost", "localhost", { mode: "verify-full", ca, crl: [crl], sendsSni: true }],
    ["localhost", "without SNI", { mode: "verify-full", ca, sendsSni: false }],
    ["127.0.0.1", "without SNI", { mode: "verify-ca", ca, sendsSni: true }],
  ])("login, cancel and probe to %s are encrypted: %s", async (host, name, tls) => {
    using peer = await mock(tls, host);
    const backend = await peer.open();
    await backend.cancel(peer.deps, 10_000).finally(() => backend.close());
    expect(await peer.probe()).toBe(true);
    expect(peer.seen).toEqual([`startup ${name}`, `cancel ${name}`, `startup ${name}`]);
  });

  test("the minimum version and the ciphers restrict the handshake", async () => {
    const ciphers = "AESGCM+AES256";
    const tls12 = { ...server, maxVersion: "TLSv1.2", ciphers } as const;
    const connects = async (tls: BackendTls) => {
      using peer = await mock({ mode: "require", ...tls }, "localhost", tls12);
      const backend = await peer.open().catch(() => undefined);
      backend?.close();
      return backend !== undefined;
    };
    expect(await connects({ ciphers })).toBe(true);
    expect(await connects({ ciphers: "AESGCM+AES128" })).toBe(false);
    expect(await connects({ requiresTls13: true })).toBe(false);
  });

  test.each<[string, BackendTls, typeof server]>([
    ["backend_sslrootcert", { mode: "prefer", ca: otherCa }, server],
    ["ssl_ca_cert", { ca: otherCa }, server],
    ["backend_hostname0", { mode: "verify-full", ca }, client],
    ["Replace", { mode: "verify-ca", ca, crl: [crl], sendsSni: true }, revoked],
  ])("a rejected certificate has the hint %s", async (hint, tls, pair) => {
    using peer = await mock(tls, "localhost", pair);
    const error = await peer.open().catch((error) => error);
    expect(error.message).toBe("could not connect to server 0: certificate verification failed");
    expect(error.hint).toContain(hint);
    expect(peer.seen).toEqual([]);
  });
});
