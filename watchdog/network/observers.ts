/**
 * The observers (observation.ts) that are connected with this node. Each REQUEST INFO is answered with a beacon. The leader
 * adds its status of the backends, and sends both after each change too. An observer answers ACCEPT when it has taken that
 * status over.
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
  /** The id of the last status that it has taken over. */
  confirmed: number;
  heardAt: number;
};

/** An observer asks each second. */
const GONE_MS = 10_000;

export class Observers {
  readonly #report: () => Report;
  readonly #now: () => number;
  readonly #byNode = new Map<number, Observer>();
  /** The last status as a text, and the id of the messages with it. */
  #told: { readonly text: string | undefined; readonly id: number } = { text: undefined, id: 0 };

  constructor(report: () => Report, now: () => number) {
    this.#report = report;
    this.#now = now;
  }

  /** The names of those that have not confirmed the present status. */
  get uninformed(): readonly string[] {
    const behind = [...this.#byNode.values()].filter(({ confirmed }) => confirmed < this.#told.id);
    return behind.map(({ name }) => name);
  }

  /** Takes the connection over, and closes an earlier one of that node. */
  add(socket: Socket, { nodeId, nodeName: name }: NodeInfo): void {
    const observer: Observer = { socket, name, confirmed: 0, heardAt: this.#now() };
    this.#byNode.get(nodeId)?.socket.destroy();
    this.#byNode.set(nodeId, observer);
    socket.once("close", () => {
      if (this.#byNode.get(nodeId) === observer) this.#byNode.delete(nodeId);
    });
    readPackets(socket, ({ id, message }) => {
      observer.heardAt = this.#now();
      if (message.kind === "accept") observer.confirmed = id;
      if (message.kind === "request_info") this.#tell(observer);
    });
    if (!this.tellChange()) this.#tell(observer);
  }

  /** Tells all of a new status, or that this node leads no more. Returns whether there was such a change. */
  tellChange(): boolean {
    if (this.#byNode.size === 0) return false;
    const text = JSON.stringify(this.#report().status);
    if (text === this.#told.text) return false;
    this.#told = { text, id: this.#told.id + 1 };
    for (const observer of this.#byNode.values()) this.#tell(observer);
    return true;
  }

  /** Otherwise each failover would wait for an observer whose host is gone. */
  dropSilent(): void {
    for (const { socket, heardAt } of this.#byNode.values()) {
      if (this.#now() - heardAt > GONE_MS) socket.destroy();
    }
  }

  close(): void {
    for (const { socket } of this.#byNode.values()) socket.destroy();
    this.#byNode.clear();
  }

  #tell({ socket }: Observer): void {
    if (!socket.writable) return;
    const { beacon, status } = this.#report();
    const { id } = this.#told;
    socket.write(encodePacket({ id, message: { kind: "beacon", beacon } }));
    if (status) socket.write(encodePacket({ id, message: { kind: "backend_status", status } }));
    if (socket.writableLength > UNSENT_MAX) socket.destroy();
  }
}
