/** Commands with ON PEERS among pgpools on an in-memory network. */
import { expect, test } from "bun:test";
import { Pauses } from "../../../../cmd/server/pause/pauses.ts";
import { PeerCommands } from "../../../../cmd/server/pause/peer_commands.ts";
import { type LinkDeps, PeerLinks } from "../../../../cmd/server/pause/peer_links.ts";
import { PeerSteps } from "../../../../cmd/server/pause/peer_steps.ts";
import type { Log } from "../../../../core/base/ports.ts";
import type { Config } from "../../../../core/config/schema.ts";
import { type PeerCommand, parseConsoleCommand } from "../../../../core/reports/console/command.ts";
import { decodeCommandMessage, type ReloadTarget } from "../../../../core/wire/peer_commands.ts";
import { Gate } from "../../../../proxy/pool/gate.ts";
import { load } from "../../../core/config/files.ts";

const log = { write() {} } as unknown as Log;

const listed = (id: number, ...entries: string[]): Config =>
  load(`backend_hostname0 = 'db'\npeer_id = ${id}\npools_file = '/etc/pools.ini'`, {
    "/etc/pools.ini": ["[databases]", "* =", "[peers]", ...entries].join("\n"),
  }).config;

const watched = (id: number, wd_authkey: string, base = listed(0)): Config => ({
  ...base,
  wd_authkey,
  pgpoolNodeId: id,
  watchdogNodes: ["a", "b"].map((hostname, id) => ({ id, hostname, wd_port: 1, pgpool_port: 2 })),
});

const both = ["1 = host=a", "2 = host=b"];

class Node {
  readonly gate = new Gate();
  readonly pauses: Pauses;
  readonly links: PeerLinks;
  readonly #commands: PeerCommands;
  /** Resolves when the open transactions have ended. */
  drained = Promise.resolve();
  reloads = 0;
  target: ReloadTarget | undefined;

  constructor(network: Map<string, Node>, host: string, settings: Config) {
    network.set(host, this);
    const { gate } = this;
    const config = () => settings;
    this.pauses = new Pauses(
      {
        local: { gate, pauseBlockers: async () => ["client 7"] },
        act: async (action, database) => {
          if (action === "pause" && gate.pause(database)) await this.drained;
          else if (!gate.resume(database)) throw new Error("not paused");
        },
        undoPause: (database) => (database ? gate.resume(database) : gate.withdrawPause()),
      },
      log,
    );
    const reload = async () => void this.reloads++;
    const steps = new PeerSteps({
      config,
      pauses: this.pauses,
      reload,
      previewReload: async () => this.target,
      requireNewest() {},
      log,
    });
    const send: LinkDeps["send"] = async (peer, secret) => {
      const [node, message] = [network.get(peer.host), decodeCommandMessage(secret)];
      if (node === undefined || message === undefined) throw new Error("connection refused");
      return await node.links.respond(message);
    };
    this.links = new PeerLinks({ config, send, log }, steps);
    const resolveHost = async (name: string) =>
      network.has(name) || name === "down" || Promise.reject({ code: "ENOTFOUND" });
    this.#commands = new PeerCommands({ config, links: this.links, resolveHost });
  }

  /** Resolves to the error text, if any. */
  run(text: string): Promise<string | undefined> {
    const command = parseConsoleCommand(`${text} ON PEERS`) as PeerCommand;
    return this.#commands.execute(command, new AbortController().signal).then(
      () => undefined,
      ({ message, detail }) => `${message}\n${detail}`,
    );
  }
}

function pair(first = listed(1, ...both), second = listed(2, ...both)) {
  const network = new Map<string, Node>();
  return { network, a: new Node(network, "a", first), b: new Node(network, "b", second) };
}

const settled = () => new Promise((resolve) => setImmediate(resolve));

test.each([
  ["[peers]", listed(1, ...both), listed(2, ...both)],
  ["a watchdog cluster", watched(0, "key"), watched(1, "key")],
  ["both", watched(0, "", listed(1, ...both)), watched(1, "", listed(2, ...both))],
])("each command runs once on each member of %s", async (_, first, second) => {
  const { a, b } = pair(first, second);
  expect(await a.run("PAUSE app")).toBeUndefined();
  expect([a.gate.pausedByName, b.gate.pausedByName]).toEqual([["app"], ["app"]]);
  expect([await a.run("RELOAD"), await b.run("RESUME app")]).toEqual([undefined, undefined]);
  for (const { reloads, gate } of [a, b]) expect([reloads, gate.isAnyPaused]).toEqual([1, false]);
});

test.each([
  ["no peers are configured", listed(0), listed(0)],
  ["The sender is not listed", listed(1, ...both), listed(2, "2 = host=b")],
  ["no confirmation", listed(1, ...both), listed(2, "1 = host=b", "2 = host=b")],
  ["peer 3 leads to peer 2", listed(1, ...both, "3 = host=b"), listed(2, ...both)],
  ["wd_authkey does not match", watched(0, "key"), watched(1, "other")],
  ["Set wd_authkey", watched(0, ""), watched(1, "")],
  ["failed on peer 3", listed(1, ...both, "3 = host=typo"), listed(2, ...both)],
  ["failed on peer 3", listed(1, ...both, "3 = host=down optional=on"), listed(2, ...both)],
  ["failed on peer 3", listed(1, "1 = host=x", "3 = host=y optional=on"), listed(2, ...both)],
])("%s: nothing changes (%#)", async (error, first, second) => {
  const { a, b } = pair(first, second);
  for (const command of ["PAUSE", "RELOAD"]) expect(await a.run(command)).toContain(error);
  for (const { reloads, gate } of [a, b]) expect([reloads, gate.isAnyPaused]).toEqual([0, false]);
});

test("an optional peer without a host name is skipped", async () => {
  const { a } = pair(listed(1, ...both, "3 = host=c optional=on"));
  expect(await a.run("RELOAD")).toBeUndefined();
});

test("a failed PAUSE leaves another operator's pause in effect", async () => {
  const { a, b } = pair();
  await b.pauses.act("pause", undefined);
  expect(await a.run("PAUSE")).toContain("already suspended/paused");
  expect([a.gate.isAnyPaused, b.gate.isAnyPaused]).toEqual([false, true]);
});

test("PAUSE fails if a paused peer resumes before the last one is paused", async () => {
  const { a, b } = pair();
  const { promise, resolve } = Promise.withResolvers<void>();
  a.drained = promise;
  const result = a.run("PAUSE");
  await settled();
  await b.pauses.act("resume", undefined);
  resolve();
  expect(await result).toContain("PAUSE failed on peer 2");
  expect(a.gate.isAnyPaused).toBe(false);
});

test("RESUME resumes the others when a peer is lost", async () => {
  const { network, a } = pair();
  await a.run("PAUSE");
  network.delete("b");
  expect(await a.run("RESUME")).toContain("RESUME failed on peer 2");
  expect(a.gate.isAnyPaused).toBe(false);
});

test("a deadline ends only its own pause, and RESUME reports it despite other pauses", async () => {
  const { pauses, gate } = pair().a;
  await pauses.act("pause", "kept", undefined, 1);
  await pauses.act("resume", "kept");
  await pauses.act("pause", "kept");
  await pauses.act("pause", undefined, undefined, 2);
  await gate.untilResumed("other", AbortSignal.timeout(10_000));
  expect(gate.pausedByName).toEqual(["kept"]);
  await expect(pauses.act("resume", undefined)).rejects.toThrow("expired at");
  expect(gate.isAnyPaused).toBe(false);
});

const green = { isMove: true, address: "green:5432", serverId: "g" };

test.each([
  ["stays on the old primary", { isMove: false, address: "blue:5432", serverId: "b" }, 0],
  ["stays on an unidentified one", { isMove: false, address: "blue:5432" }, 0],
  ["moves to another server", { ...green, serverId: "x" }, 0],
  ["has another name for the new primary", { ...green, address: "localhost:5432" }, 1],
  ["has already moved", { ...green, isMove: false }, 1],
])("a pgpool moves, and its peer %s", async (_, target, reloads) => {
  const network = new Map<string, Node>();
  const a = new Node(network, "a", listed(1, ...both));
  const b = new Node(network, "b", listed(2, ...both));
  [a.target, b.target] = [green, target];
  const error = await a.run("RELOAD");
  expect([a.reloads, b.reloads]).toEqual([reloads, reloads]);
  expect(error?.includes("on different primaries")).toBe(reloads === 0 ? true : undefined);
});
