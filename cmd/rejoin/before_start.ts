/** `pgpool rejoin --before-start`. core/cluster/rejoin_start.ts makes the decision. */
import { setTimeout as delay } from "node:timers/promises";
import { type Conninfo, serversOf } from "../../core/cluster/conninfo.ts";
import { RejoinFailed } from "../../core/cluster/rejoin.ts";
import { decideStart, describePeers } from "../../core/cluster/rejoin_start.ts";
import { readDataDirectory } from "./data_directory.ts";
import { isThisHost, type Primary, probeHosts } from "./find_primary.ts";
import type { RejoinOptions } from "./job.ts";
import { isEmpty } from "./layout.ts";
import { compareWal } from "./plan.ts";
import type { Programs } from "./programs.ts";
import { hasStandbySignal, isRunning, Server } from "./server.ts";

const POLL_INTERVAL_MS = 1000;

/**
 * Resolves to the primary that the server must rejoin first, or to the reason why it may start as it is.
 * @throws RejoinFailed if it must not start
 */
export async function checkBeforeStart(
  options: RejoinOptions,
  programs: Programs,
  url: Conninfo,
): Promise<Primary | string> {
  const { directory, journal, progress, timeoutSeconds } = options;
  if (isRunning(directory)) return "the server is already running";
  const hasData = journal.pending() === undefined && !isEmpty(directory);
  const data = hasData ? await readDataDirectory(programs, directory) : undefined;
  const isStandby = hasStandbySignal(directory);
  const server = data && { ...data, hasStandbySignal: isStandby, wasStandby: data.isStandby };
  const addresses = hasData ? await otherServers(options, programs, url) : serversOf(url);
  const deadline = performance.now() + timeoutSeconds * 1000;
  for (;;) {
    const peers = await probeHosts(programs, url, addresses);
    const decision = decideStart(server, peers);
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
        detail: describePeers(peers),
        hint: "Start the other servers. If they are lost and this is the newest primary, remove them from the URL.",
      });
    }
    progress.show(`waiting for the other servers: ${decision.reason}`, undefined);
    await delay(POLL_INTERVAL_MS);
  }
}

/** An address of this server that is not recognized counts as an unreachable server, which is safe. */
async function otherServers(
  { directory, configFile, overrides }: RejoinOptions,
  programs: Programs,
  url: Conninfo,
): Promise<ReturnType<typeof serversOf>> {
  const server = new Server(programs, directory, configFile);
  const ownPort = overrides.port ?? Number(await server.setting("port"));
  const addresses = serversOf(url);
  const isOwn = await Promise.all(
    addresses.map(async ({ host, port }) => port === ownPort && (await isThisHost(host))),
  );
  // Servers on one host can share a port on different addresses, and then none is recognized.
  return isOwn.filter(Boolean).length === 1 ? addresses.filter((_, at) => !isOwn[at]) : addresses;
}
