/**
 * With `wd_ssl` a node is identified by its certificate, whatever it claims and whichever side
 * connected.
 */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createConnection, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { connect } from "node:tls";
import type { WatchdogEvent } from "../../../watchdog/election/node.ts";
import { Links, type WatchdogTls } from "../../../watchdog/network/links.ts";
import { encodePacket } from "../../../watchdog/protocol/wire.ts";
import { freePort } from "../../cluster/harness/machine.ts";
import { type Certificates, createCertificates, type Pair } from "../../runtime/certificates.ts";
import { infoOf } from "../node.ts";

const directory = mkdtempSync(join(tmpdir(), "links-"));
let certificates: Certificates;
beforeAll(() => {
  certificates = createCertificates(directory);
});
const opened: Links[] = [];
afterAll(async () => {
  await Promise.all(opened.map((links) => links.close()));
  rmSync(directory, { recursive: true, force: true });
});

const tlsOf = (pair: Pair): WatchdogTls => ({ ...pair, ca: certificates.ca });

/** Of a node that knows one other, which is node 0 on localhost at `port`. */
function linksOf(pair: Pair, port: number, happen: (event: WatchdogEvent) => void): Links {
  const links = new Links({
    host: "localhost",
    port,
    remotes: [{ id: 0, hostname: "localhost", wdPort: port, pgpoolPort: 9999 }],
    tls: tlsOf(pair),
    dispatch: happen,
    onObserver: (socket) => socket.destroy(),
    provesAbsence: async () => false,
    addressesOf: async () => [],
    warn: () => {},
  });
  opened.push(links);
  return links;
}

test("a node's messages cannot be replayed with another host's certificate", async () => {
  const port = await freePort();
  const observed: string[] = [];
  const links = linksOf(certificates.server, port, (event) => {
    observed.push(event.kind);
    if (event.kind === "unidentified_peer") links.applyEffect({ ...event, kind: "hang_up" });
  });
  await links.listen();
  const recorded = encodePacket({
    id: 1,
    message: { kind: "add_node", info: infoOf(0, "LOADING") },
  });
  const send = (pair: Pair) =>
    new Promise<void>((resolve) => {
      const socket = connect({ host: "localhost", port, ...tlsOf(pair) });
      socket.on("error", () => {}); // its end is told by "close"
      socket.once("close", () => resolve());
      socket.resume();
      socket.write(recorded);
    });
  await send(certificates.client);
  expect(observed).toEqual([]);
  await send(certificates.server);
  expect(observed).toEqual(["unidentified_peer"]);
});

test.each(["stopListening", "close"] as const)(
  "a TLS handshake that completes after %s() is disconnected",
  async (stop) => {
    const port = await freePort();
    const events: string[] = [];
    const links = linksOf(certificates.server, port, (event) => {
      events.push(event.kind);
      if (event.kind === "unidentified_peer") links.applyEffect({ ...event, kind: "hang_up" });
    });
    await links.listen();
    const late = createConnection({ host: "localhost", port });
    await once(late, "connect");
    // Connections are accepted in order, so the first one has been accepted after this handshake.
    const next = connect({ host: "localhost", port, ...tlsOf(certificates.server) });
    await once(next, "secureConnect");
    next.destroy();
    await links[stop]();
    const socket = connect({
      socket: late,
      servername: "localhost",
      ...tlsOf(certificates.server),
    });
    socket.on("error", () => {}); // "close" follows
    socket.resume();
    socket.write(
      encodePacket({ id: 1, message: { kind: "add_node", info: infoOf(0, "LOADING") } }),
    );
    await new Promise((resolve) => socket.once("close", resolve));
    expect(events).toEqual([]);
  },
);

test("a peer at a node's address with another host's certificate is rejected", async () => {
  const dial = async (pair: Pair) => {
    const port = await freePort();
    await linksOf(pair, port, () => {}).listen();
    return await new Promise<string>((resolve) => {
      const dialling = linksOf(certificates.server, port, ({ kind }) => resolve(kind));
      dialling.applyEffect({ kind: "dial", node: 0 });
    });
  };
  expect(await dial(certificates.client)).toBe("outbound_failed");
  expect(await dial(certificates.server)).toBe("outbound_opened");
});

test("a listener presents its renewed certificate", async () => {
  const port = await freePort();
  const listener = linksOf(certificates.stranger, port, () => {});
  await listener.listen();
  listener.renewTls(tlsOf(certificates.server));
  const { promise, resolve } = Promise.withResolvers<string>();
  const peer = linksOf(certificates.client, port, ({ kind }) => resolve(kind));
  peer.applyEffect({ kind: "dial", node: 0 });
  expect(await promise).toBe("outbound_opened");
});

test("a node that closes its connections just before its listener is detected as gone", async () => {
  const port = await freePort();
  const server = createServer((socket) => {
    socket.destroy();
    setTimeout(() => server.close(), 10);
  });
  await new Promise<void>((resolve) => server.listen(port, "127.0.0.1", resolve));
  const observed: WatchdogEvent["kind"][] = [];
  await new Promise<void>((resolve) => {
    const links = new Links({
      host: "127.0.0.1",
      port: 0,
      remotes: [{ id: 0, hostname: "127.0.0.1", wdPort: port, pgpoolPort: 9999 }],
      tls: undefined,
      dispatch: ({ kind }) => {
        observed.push(kind);
        if (kind === "outbound_closed") links.applyEffect({ kind: "dial", node: 0 });
        if (observed.length === 3) resolve();
      },
      onObserver: (socket) => socket.destroy(),
      provesAbsence: async () => true,
      addressesOf: async () => [],
      warn: () => {},
    });
    opened.push(links);
    links.applyEffect({ kind: "dial", node: 0 });
  });
  expect(observed).toEqual(["outbound_opened", "outbound_closed", "outbound_failed"]);
});
