/**
 * Serves the observers (observation.ts) connected to this node. Each REQUEST INFO gets a beacon.
 * The leader adds its backend status, and also pushes both on every change. An observer sends
 * ACCEPT once it has applied the status.
 */

import type { Socket } from "node:net";
import type { BackendStatus, Beacon, NodeInfo } from "../protocol/bodies.ts";
import { encodePacket } from "../protocol/wire.ts";
import { readPackets, UNSENT_MAX } from "./links.ts";

export type Report = {
  readonly beacon: Beacon;
  /** Undefined unless this node is the leader. */
  readonly status: BackendStatus | undefined;
};

type Observer = {
  readonly socket: Socket;
  readonly name: string;
  /** The id of the last status it applied. */
  confirmed: number;
  receivedAt: number;
};

/** Observers poll every second. */
const IDLE_TIMEOUT_MS = 10_000;

export class Observers {
  readonly #report: () => Report;
  readonly #now: () => number;
  readonly #byNode = new Map<number, Observer>();
  /** The last status, serialized, and its message id. */
  #lastSent: { readonly text: string | undefined; readonly id: number } = {
    text: undefined,
    id: 0,
  };

  constructor(report: () => Report, now: () => number) {
    this.#report = report;
    this.#now = now;
  }

  /** Names of the observers that have not confirmed the current status. */
  get unconfirmed(): readonly string[] {
    const lagging = [...this.#byNode.values()].filter(
      ({ confirmed }) => confirmed < this.#lastSent.id,
    );
    return lagging.map(({ name }) => name);
  }

  /** Takes the connection over, and closes an earlier one of that node. */
  add(socket: Socket, { nodeId, nodeName: name }: NodeInfo): void {
    const observer: Observer = { socket, name, confirmed: 0, receivedAt: this.#now() };
    this.#byNode.get(nodeId)?.socket.destroy();
    this.#byNode.set(nodeId, observer);
    socket.once("close", () => {
      if (this.#byNode.get(nodeId) === observer) this.#byNode.delete(nodeId);
    });
    readPackets(socket, ({ id, message }) => {
      observer.receivedAt = this.#now();
      if (message.kind === "accept") observer.confirmed = id;
      if (message.kind === "request_info") this.#send(observer);
    });
    if (!this.broadcastChange()) this.#send(observer);
  }

  /** Broadcasts a new status or the loss of leadership. Returns whether anything changed. */
  broadcastChange(): boolean {
    if (this.#byNode.size === 0) return false;
    const text = JSON.stringify(this.#report().status);
    if (text === this.#lastSent.text) return false;
    this.#lastSent = { text, id: this.#lastSent.id + 1 };
    for (const observer of this.#byNode.values()) this.#send(observer);
    return true;
  }

  /** Otherwise each failover would wait for an observer whose host is gone. */
  dropIdle(): void {
    for (const { socket, receivedAt } of this.#byNode.values()) {
      if (this.#now() - receivedAt > IDLE_TIMEOUT_MS) socket.destroy();
    }
  }

  close(): void {
    for (const { socket } of this.#byNode.values()) socket.destroy();
    this.#byNode.clear();
  }

  #send({ socket }: Observer): void {
    if (!socket.writable) return;
    const { beacon, status } = this.#report();
    const { id } = this.#lastSent;
    socket.write(encodePacket({ id, message: { kind: "beacon", beacon } }));
    if (status) socket.write(encodePacket({ id, message: { kind: "backend_status", status } }));
    if (socket.writableLength > UNSENT_MAX) socket.destroy();
  }
}
