/**
 * The client side of an observer (observation.ts). Connects to every peer, so it is already
 * connected to the next leader. observers.ts is the server side.
 */

import { setTimeout as delay } from "node:timers/promises";
import type { NodeSettings } from "../election/node.ts";
import { type Adopt, type HeardBeacon, isFollowed, SILENT_MS } from "../election/observation.ts";
import type { NodeInfo } from "../protocol/bodies.ts";
import { encodePacket, type WatchdogMessage } from "../protocol/wire.ts";
import { connectTo, readPackets, type WatchdogTls } from "./links.ts";

export type ObserverOptions = {
  readonly remotes: readonly NodeSettings[];
  readonly tls: WatchdogTls | undefined;
  readonly info: NodeInfo;
  readonly adopt: Adopt;
  /** Milliseconds of a monotonic clock. */
  readonly now: () => number;
  readonly signal: AbortSignal;
};

const ASK_MS = 1000;
/** The initial backoff is short, since the leader may just have been upgraded. */
const REDIAL_MS = 25;
/**
 * Maximum backoff by the phase reached. Pgpool-II and earlier releases disconnect, and may log each
 * attempt.
 */
const REDIAL_MS_MAX = { dialling: 1000, introduced: 5000, admitted: REDIAL_MS } as const;
type Phase = keyof typeof REDIAL_MS_MAX;

/** Resolves when `signal` is aborted. */
export async function observeNodes(options: ObserverOptions): Promise<void> {
  const { remotes, signal } = options;
  const beacons = new Map<number, HeardBeacon>();
  const observe = async (remote: NodeSettings) => {
    let pauseMs = REDIAL_MS;
    while (!signal.aborted) {
      const phase = await converse(options, remote, beacons);
      pauseMs = Math.min(pauseMs * 2, REDIAL_MS_MAX[phase]);
      await delay(pauseMs, undefined, { signal }).catch(() => {}); // the loop ends then
    }
  };
  await Promise.all(remotes.map(observe));
}

/** Resolves when the connection closes. */
async function converse(
  { tls, info, adopt, now, signal }: ObserverOptions,
  remote: NodeSettings,
  beacons: Map<number, HeardBeacon>,
): Promise<Phase> {
  const socket = connectTo(remote, tls);
  const hangUp = () => void socket.destroy();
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
    const heard = beacons.get(remote.id);
    if (message.kind !== "backend_status" || heard === undefined) return;
    if (!isFollowed(heard, beacons.values(), now())) return;
    void adopt(message.status).then(() => send({ kind: "accept" }, id));
  });
  const asker = setInterval(() => {
    if (++silentTicks * ASK_MS > SILENT_MS) hangUp();
    else if (phase === "admitted") send({ kind: "request_info" });
  }, ASK_MS);
  signal.addEventListener("abort", hangUp);
  socket.on("error", () => {}); // "close" follows
  await new Promise((resolve) => socket.once("close", resolve));
  signal.removeEventListener("abort", hangUp);
  clearInterval(asker);
  beacons.delete(remote.id);
  return phase;
}
