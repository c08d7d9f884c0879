/**
 * The client side of an observer (observation.ts). Connects to every peer, so it is already
 * connected to the next leader. observers.ts is the server side.
 */

import { setTimeout as delay } from "node:timers/promises";
import type { NodeSettings } from "../election/node.ts";
import {
  type ApplyStatus,
  BEACON_TIMEOUT_MS,
  isPreferredLeader,
  type ReceivedBeacon,
} from "../election/observation.ts";
import type { NodeInfo } from "../protocol/bodies.ts";
import { encodePacket, type WatchdogMessage } from "../protocol/wire.ts";
import { connectTo, readPackets, type WatchdogTls } from "./links.ts";

export type ObserverOptions = {
  readonly remotes: readonly NodeSettings[];
  readonly tls: WatchdogTls | undefined;
  readonly info: NodeInfo;
  readonly adopt: ApplyStatus;
  /** Milliseconds of a monotonic clock. */
  readonly now: () => number;
  readonly signal: AbortSignal;
};

const POLL_INTERVAL_MS = 1000;
/** The initial backoff is short, since the leader may just have been upgraded. */
const REDIAL_MS = 25;
/**
 * Maximum backoff by the phase reached. Pgpool-II disconnects, and may log each
 * attempt.
 */
const REDIAL_MS_MAX = { dialling: 1000, introduced: 5000, admitted: REDIAL_MS } as const;
type Phase = keyof typeof REDIAL_MS_MAX;

/** Resolves when `signal` is aborted. */
export async function observeNodes(options: ObserverOptions): Promise<void> {
  const { remotes, signal } = options;
  const beacons = new Map<number, ReceivedBeacon>();
  const observe = async (remote: NodeSettings) => {
    let backoffMs = REDIAL_MS;
    while (!signal.aborted) {
      const phase = await runConnection(options, remote, beacons);
      backoffMs = Math.min(backoffMs * 2, REDIAL_MS_MAX[phase]);
      await delay(backoffMs, undefined, { signal }).catch(() => {}); // the loop ends then
    }
  };
  await Promise.all(remotes.map(observe));
}

/** Resolves when the connection closes. */
async function runConnection(
  { tls, info, adopt, now, signal }: ObserverOptions,
  remote: NodeSettings,
  beacons: Map<number, ReceivedBeacon>,
): Promise<Phase> {
  const socket = connectTo(remote, tls);
  const disconnect = () => void socket.destroy();
  const send = (message: WatchdogMessage, id = 0) => {
    if (socket.writable) socket.write(encodePacket({ id, message }));
  };
  let phase: Phase = "dialling";
  let silentTicks = 0;
  socket.once(tls === undefined ? "connect" : "secureConnect", () => {
    phase = "introduced";
    socket.setNoDelay(true);
    send({ kind: "observe", info });
  });
  readPackets(socket, ({ id, message }) => {
    phase = "admitted";
    silentTicks = 0;
    if (message.kind === "beacon") beacons.set(remote.id, { beacon: message.beacon, at: now() });
    const received = beacons.get(remote.id);
    if (message.kind !== "backend_status" || received === undefined) return;
    if (!isPreferredLeader(received, beacons.values(), now())) return;
    void adopt(message.status).then(() => send({ kind: "accept" }, id));
  });
  const pollTimer = setInterval(() => {
    if (++silentTicks * POLL_INTERVAL_MS > BEACON_TIMEOUT_MS) disconnect();
    else if (phase === "admitted") send({ kind: "request_info" });
  }, POLL_INTERVAL_MS);
  signal.addEventListener("abort", disconnect);
  socket.on("error", () => {}); // "close" follows
  await new Promise((resolve) => socket.once("close", resolve));
  signal.removeEventListener("abort", disconnect);
  clearInterval(pollTimer);
  beacons.delete(remote.id);
  return phase;
}
