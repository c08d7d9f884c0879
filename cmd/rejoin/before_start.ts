/** `pgpool rejoin --before-start`. core/failover/recovery/rejoin_start.ts makes the decision. */
import { existsSync, statSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import {
  decideStart,
  describePeers,
  type Peer,
} from "../../core/failover/recovery/rejoin_start.ts";
import {
  type Conninfo,
  serversOf,
  withServerAddress,
} from "../../core/failover/servers/conninfo.ts";
import { Announcement } from "./announcement.ts";
import { CONTROL_FILE, readDataDirectory } from "./data_directory.ts";
import { isInside } from "./files.ts";
import { type Address, isThisHost, nameOf, type Primary, probeHosts } from "./find_primary.ts";
import type { RejoinOptions } from "./job.ts";
import { isEmpty } from "./layout.ts";
import { compareWal } from "./plan.ts";
import type { Programs } from "./programs.ts";
import { hasStandbySignal, isRunning, Server } from "./server.ts";
import { findLastPageEnd, findWalEnd } from "./wal_end.ts";

const POLL_INTERVAL_MS = 1000;
/** pgpool may have waited for the same standby, and then begins a promotion within this time. */
const PROMOTION_WINDOW_MS = 6000;
/** A promotion follows a fence within this time, unless it is blocked or pgpool has stopped. */
const FENCE_WINDOW_MS = 20_000;

/**
 * Resolves to the primary that the server must rejoin first, or to the reason why it may start as it is.
 * @throws RejoinFailed if it must not start
 */
export async function checkBeforeStart(
  options: RejoinOptions,
  programs: Programs,
  url: Conninfo,
): Promise<Primary | string> {
  const { directory, configFile, overrides, journal, progress, timeoutSeconds } = options;
  const server = new Server(programs, directory, configFile);
  // With a wrong -D, the service would start on a directory that was never checked.
  if (configFile !== undefined && !isInside(configFile, directory)) await server.requireOwnConfig();
  if (isRunning(directory)) return "the server is already running";
  const hasData = journal.pending() === undefined && !isEmpty(directory);
  const data = hasData ? await readDataDirectory(programs, directory) : undefined;
  const isStandby = hasStandbySignal(directory);
  const port = hasData ? (overrides.port ?? Number(await server.setting("port"))) : undefined;
  // Archive recovery may fetch more WAL. pgpool checks the result.
  const isRecovering = isStandby || existsSync(join(directory, "recovery.signal"));
  const lsn = data && !isRecovering ? await findWalEnd(programs, data) : undefined;
  const lastPageEnd = data && lsn !== undefined ? findLastPageEnd(data, lsn) : undefined;
  const own = await ownAddress(url, port);
  const addresses = serversOf(url).filter(
    (each) => own === undefined || nameOf(each) !== nameOf(own),
  );
  await using announcement =
    data &&
    own &&
    new Announcement(programs, {
      systemIdentifier: data.systemIdentifier,
      timeline: data.history.timeline,
      name: nameOf(own),
    });
  const deadline = performance.now() + timeoutSeconds * 1000;
  let earliestStart = 0;
  let fenceEnd: number | undefined;
  for (;;) {
    const peers = await probeHosts(programs, url, addresses);
    const stopped = data && {
      ...data,
      lsn,
      lastPageEnd,
      hasStandbySignal: isStandby,
      wasStandby: data.isStandby,
      stoppedAt: statSync(join(directory, CONTROL_FILE)).mtimeMs,
      followers: await followersOf(peers, port),
    };
    const decision = decideStart(stopped, peers);
    if (!isStandby && peers.some((peer) => peer.role === "standby" && peer.isFenced)) {
      fenceEnd ??= Math.min(performance.now() + FENCE_WINDOW_MS, deadline);
      earliestStart = Math.max(earliestStart, fenceEnd);
    }
    if (decision.action === "start" && performance.now() < earliestStart) {
      await delay(POLL_INTERVAL_MS);
      continue;
    }
    if (decision.action !== "wait") {
      const mayStart = `the server may start as ${isStandby ? "a standby" : "the primary"}`;
      if (decision.action === "start") return mayStart;
      if (data === undefined || !isStandby) return decision.primary;
      // Its replication settings are kept, since it may be part of a cascade.
      const { method } = await compareWal(programs, data, decision.primary);
      return method === "follow" ? mayStart : decision.primary;
    }
    if (performance.now() >= deadline) {
      throw new RejoinFailed(`the server must not start: ${decision.reason}`, {
        detail: `${data ? `this server is on timeline ${data.history.timeline}; ` : ""}${describePeers(peers)}`,
        hint: "Start the other servers. To use this server regardless of their WAL, remove them from the URL.",
      });
    }
    for (const { host, port } of addresses) {
      const name = nameOf({ host, port });
      if (peers.some((peer) => peer.role === "standby" && peer.name === name))
        announcement?.startOn(name, withServerAddress(url, host, port));
    }
    earliestStart = Math.min(performance.now() + PROMOTION_WINDOW_MS, deadline);
    progress.show(`waiting for the other servers: ${decision.reason}`, undefined);
    await delay(POLL_INTERVAL_MS);
  }
}

const areOwn = (addresses: readonly Address[], ownPort: number | undefined): Promise<boolean[]> =>
  Promise.all(
    addresses.map(async ({ host, port }) => port === ownPort && (await isThisHost(host))),
  );

async function followersOf(
  peers: readonly Peer<Primary>[],
  ownPort: number | undefined,
): Promise<string[]> {
  const names: string[] = [];
  for (const peer of peers) {
    if (peer.role === "standby" && (await areOwn(peer.upstreams, ownPort)).includes(true))
      names.push(peer.name);
  }
  return names;
}

/** An address of this server that is not recognized counts as an unreachable server, which is safe. */
async function ownAddress(
  url: Conninfo,
  ownPort: number | undefined,
): Promise<Address | undefined> {
  const addresses = serversOf(url);
  const isOwn = await areOwn(addresses, ownPort);
  // Servers on one host can share a port on different addresses, and then none is recognized.
  return isOwn.filter(Boolean).length === 1 ? addresses[isOwn.indexOf(true)] : undefined;
}
