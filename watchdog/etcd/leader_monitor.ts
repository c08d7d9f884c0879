/**
 * Detects a dead leader process immediately, whereas etcd must wait for the lease to expire. Each
 * pgpool listens on its wd_port, and standbys keep a connection to the leader. If it closes and a
 * reconnect is refused, the process is dead.
 */

import { connect, createServer, type Server, type Socket } from "node:net";
import { CONNECT_DELAY_MS } from "../network/links.ts";

export type WatchedLeader = {
  readonly host: string;
  readonly port: number;
  /** The lease of that process. */
  readonly lease: string;
};

export type LeaderMonitorOptions = {
  /** Whether the error proves that no process listens there. */
  readonly provesAbsence: (error: Error) => Promise<boolean>;
  readonly onDead: (watched: WatchedLeader) => void;
};

const RETRY_MS = 1000;
/** Time for the guard process on that host to release the delegate IP. */
const GUARD_MS = 200;
/** Exceeds the maximum number of pgpools. */
const CONNECTIONS_MAX = 256;

export class LeaderMonitor {
  readonly #options: LeaderMonitorOptions;
  #server: Server | undefined;
  readonly #peers = new Set<Socket>();
  #watched: WatchedLeader | undefined;
  #socket: Socket | undefined;

  constructor(options: LeaderMonitorOptions) {
    this.#options = options;
  }

  /** Rejects with the system's error. */
  async listen(host: string | undefined, port: number): Promise<void> {
    const server = createServer((socket) => {
      this.#peers.add(socket);
      socket.on("error", () => {}); // "close" follows
      socket.once("close", () => this.#peers.delete(socket));
      socket.resume();
    });
    server.maxConnections = CONNECTIONS_MAX;
    const { promise, resolve, reject } = Promise.withResolvers<void>();
    server.once("error", reject);
    server.listen({ host, port }, resolve);
    await promise;
    server.on("error", () => {}); // a failed accept affects only one connection
    this.#server = server;
  }

  /** Frees the port for a handover. Existing connections stay open, so peers see no failure. */
  stopListening(): void {
    this.watch(undefined);
    this.#server?.close();
  }

  /** Watches this process only; undefined for none. */
  watch(watched: WatchedLeader | undefined): void {
    if (watched?.lease === this.#watched?.lease) return;
    this.#watched = watched;
    this.#socket?.destroy();
    if (watched !== undefined) this.#connect(watched, "unknown");
  }

  close(): void {
    this.stopListening();
    for (const socket of this.#peers) socket.destroy();
  }

  /** A refusal counts only after a successful connection, since a firewall may cause it. */
  #connect(watched: WatchedLeader, before: "unknown" | "connected" | "refused"): void {
    const isCurrent = () => this.#watched === watched;
    const socket = connect(watched.port, watched.host);
    this.#socket = socket;
    let failure: Error | undefined;
    let openedAt: number | undefined;
    socket.once("connect", () => {
      openedAt = performance.now();
    });
    socket.on("error", (error) => {
      failure = error;
    });
    socket.resume();
    socket.once("close", async () => {
      if (!isCurrent()) return;
      if (openedAt !== undefined) {
        // A proxy may accept the connection, and close it when the process behind it does not exist.
        const isBrief = performance.now() - openedAt < RETRY_MS;
        const retry = () => isCurrent() && this.#connect(watched, "connected");
        setTimeout(retry, isBrief ? RETRY_MS : CONNECT_DELAY_MS);
        return;
      }
      const isRefused =
        before !== "unknown" && failure && (await this.#options.provesAbsence(failure));
      if (!isCurrent()) return;
      // The port is briefly closed during an upgrade.
      if (isRefused && before === "refused") this.#options.onDead(watched);
      const next = isRefused ? "refused" : before;
      const retry = () => isCurrent() && this.#connect(watched, next);
      setTimeout(retry, isRefused && before !== "refused" ? GUARD_MS : RETRY_MS);
    });
  }
}
