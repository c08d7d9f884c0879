/** Sends and receives lifecheck heartbeats. */

import { createSocket, type Socket } from "node:dgram";
import { isIPv4 } from "node:net";
import { networkInterfaces } from "node:os";
import { clampDelay } from "../../core/base/timer.ts";
import type { HeartbeatTarget } from "../election/settings.ts";
import { decodeHeartbeat, encodeHeartbeat, type Heartbeat, timeOf } from "../protocol/heartbeat.ts";

export type HeartbeatOptions = {
  readonly listen: {
    readonly hosts: readonly (string | undefined)[];
    readonly port: number;
  };
  readonly targets: readonly HeartbeatTarget[];
  /** This node by its host name and port in the configuration. */
  readonly from: { readonly host: string; readonly pgpoolPort: number };
  readonly intervalMs: number;
  readonly key: () => string;
  readonly onHeartbeat: (beat: Heartbeat, address: string) => void;
  /** Milliseconds since the epoch. Must be monotonic, because receivers ignore older timestamps. */
  readonly now: () => number;
  /** Resolves a host name, falling back to cached addresses while DNS is unavailable. */
  readonly resolve: (host: string) => Promise<readonly string[]>;
  readonly warn: (message: string, detail: string) => void;
};

export class Heartbeats {
  readonly #options: HeartbeatOptions;
  readonly #sockets: Socket[] = [];
  readonly #warned = new Set<string>();
  #timer: ReturnType<typeof setInterval> | undefined;

  constructor(options: HeartbeatOptions) {
    this.#options = options;
  }

  /** Rejects with a system error if the port cannot be bound. */
  async start(): Promise<void> {
    const { listen, targets, intervalMs } = this.#options;
    for (const host of listen.hosts) await this.#receive(host, listen.port);
    const senders = targets.map((target) => ({ target, socket: this.#sender(target) }));
    const beat = () => {
      for (const { target, socket } of senders) void this.#send(socket, target);
    };
    beat();
    this.#timer = setInterval(beat, clampDelay(intervalMs));
  }

  stop(): void {
    clearInterval(this.#timer);
    for (const socket of this.#sockets.splice(0)) {
      try {
        socket.close();
      } catch {
        // An error has closed it already.
      }
    }
  }

  async #receive(host: string | undefined, port: number): Promise<void> {
    const socket = this.#open(host?.includes(":") === true);
    socket.on("message", (bytes, { address }) => {
      // Invalid datagrams are ignored.
      const beat = decodeHeartbeat(new Uint8Array(bytes), this.#options.key());
      if (beat !== undefined) this.#options.onHeartbeat(beat, address);
    });
    await new Promise<void>((resolve, reject) => {
      socket.once("error", reject);
      socket.bind({ port, ...(host === undefined ? {} : { address: host }) }, resolve);
    });
  }

  #open(isV6: boolean): Socket {
    const socket = createSocket({ type: isV6 ? "udp6" : "udp4", reuseAddr: true });
    socket.on("error", (error) => this.#warnOnce("heartbeat socket", error.message));
    this.#sockets.push(socket);
    return socket;
  }

  /**
   * Binds the socket to the address of the device, since the runtimes cannot bind to a device, which would
   * also need a privilege.
   */
  #sender({ host, device }: HeartbeatTarget): Socket {
    const isV6 = host.includes(":");
    const socket = this.#open(isV6);
    if (device === "") return socket;
    const family = isV6 ? "IPv6" : "IPv4";
    const local = networkInterfaces()[device]?.find((each) => each.family === family);
    if (local === undefined) this.#warnOnce(`heartbeat_device "${device}"`, "it has no address");
    else socket.bind({ port: 0, address: local.address });
    return socket;
  }

  async #send(socket: Socket, { host, port }: HeartbeatTarget): Promise<void> {
    const { from, key, now, resolve } = this.#options;
    const failed = (error: Error | null) => {
      const to = `heartbeat to ${host}:${port}`;
      if (error === null || error === undefined) this.#warned.delete(to);
      else this.#warnOnce(to, error.message);
    };
    try {
      // Host names use an IPv4 socket.
      const address = (await resolve(host)).find(isIPv4) ?? host;
      if (!this.#sockets.includes(socket)) return;
      const beat: Heartbeat = { ...from, ...timeOf(now()) };
      socket.send(encodeHeartbeat(beat, key()), port, address, failed);
    } catch (error) {
      failed(error instanceof Error ? error : new Error(String(error)));
    }
  }

  /** A network outage fails every heartbeat, so log once until it recovers. */
  #warnOnce(what: string, reason: string): void {
    if (this.#warned.has(what)) return;
    this.#warned.add(what);
    this.#options.warn(`${what} failed`, reason);
  }
}
