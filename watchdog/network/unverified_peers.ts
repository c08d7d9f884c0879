/**
 * Verifies peers that connect without a certificate. A node's name and ports can be spoofed and its
 * hash replayed, so the connection must come from an address of the node's host. Otherwise, as with
 * NAT, pgpool sends a challenge to the configured host and port. The real node responds on the
 * connection that it opened.
 */

import { randomInt } from "node:crypto";
import type { NodeSettings } from "../election/node.ts";
import { claimOf, type Packet } from "../protocol/wire.ts";

/** Messages buffered during verification, since the peer does not know to wait. */
const PACKETS_MAX = 32;
/** A single id could be brute-forced within days. */
const QUESTIONS = 2;
const ID_MAX = 2 ** 31;

export type Caller = { readonly number: number; readonly address: string };

export type Refusal = { readonly message: string; readonly detail: string };

export type UnverifiedPeersOptions = {
  readonly remotes: readonly NodeSettings[];
  /** The addresses of a host name; empty when it cannot be resolved. Never rejects. */
  readonly addressesOf: (hostname: string) => Promise<readonly string[]>;
  /** Accepts the connection as that of the node in its first message. */
  readonly admit: (caller: Caller, packets: readonly Packet[]) => void;
  readonly sendAway: (caller: Caller, refusal: Refusal) => void;
  /** Sends REQUEST INFO with these ids on the outgoing connection to the node. */
  readonly question: (node: number, ids: readonly number[]) => void;
  /** Connects to the node and responds to its challenges with these ids. */
  readonly doubt: (node: number, ids: readonly number[]) => void;
};

type Waiting = {
  readonly caller: Caller;
  readonly remote: NodeSettings;
  readonly packets: Packet[];
  /** Pending challenge ids; undefined during the DNS lookup. */
  questions: Set<number> | undefined;
};

export class UnverifiedPeers {
  readonly #options: UnverifiedPeersOptions;
  readonly #waiting = new Map<number, Waiting>();
  readonly #places = new Map<number, string>();
  /**
   * Addresses that passed a challenge. Cached because an observer no longer listens and cannot be
   * challenged.
   */
  readonly #origins = new Map<number, string>();

  constructor(options: UnverifiedPeersOptions) {
    this.#options = options;
  }

  /** Handles a message of a connection that was not accepted yet. */
  hear(caller: Caller, packet: Packet): void {
    const waiting = this.#waiting.get(caller.number);
    if (waiting !== undefined) {
      this.#hearMore(waiting, packet);
      return;
    }
    const { message } = packet;
    const remote = this.#options.remotes.find(({ id }) => id === claimOf(message)?.nodeId);
    const isProven =
      message.kind === "observe" && this.#origins.get(message.info.nodeId) === caller.address;
    if (remote === undefined || isProven || this.#isPlaceOf(remote, caller.address)) {
      this.#options.admit(caller, [packet]);
      return;
    }
    const added: Waiting = { caller, remote, packets: [packet], questions: undefined };
    this.#waiting.set(caller.number, added);
    void this.#lookUp(added);
  }

  /** An outgoing connection to the node is open, with this address. */
  opened(node: number, address: string): void {
    this.#places.set(node, address);
    for (const waiting of this.#waiting.values()) {
      if (waiting.remote.id !== node || waiting.questions === undefined) continue;
      if (waiting.caller.address === address) this.#admit(waiting);
      else this.#ask(waiting, waiting.questions);
    }
  }

  /** The connection has closed. */
  forget(number: number): void {
    this.#waiting.delete(number);
  }

  /**
   * Called on handshake timeout. Returns the rejection reason if the connection claimed to be a
   * node.
   */
  giveUp(number: number): Refusal | undefined {
    const waiting = this.#waiting.get(number);
    this.#waiting.delete(number);
    return waiting === undefined ? undefined : refusalOf(waiting);
  }

  #isPlaceOf({ id, hostname }: NodeSettings, address: string): boolean {
    return hostname === address || this.#places.get(id) === address;
  }

  async #lookUp(waiting: Waiting): Promise<void> {
    const { caller, remote } = waiting;
    const addresses = await this.#options.addressesOf(remote.hostname);
    if (this.#waiting.get(caller.number) !== waiting) return;
    if (addresses.includes(caller.address) || this.#isPlaceOf(remote, caller.address)) {
      this.#admit(waiting);
      return;
    }
    if (waiting.packets[0]?.message.kind === "observe") {
      this.#waiting.delete(caller.number);
      this.#options.sendAway(caller, refusalOf(waiting));
      return;
    }
    waiting.questions = new Set(Array.from({ length: QUESTIONS }, () => randomInt(ID_MAX)));
    this.#ask(waiting, waiting.questions);
  }

  /**
   * The peer may be verifying this node too, and waiting for a response on the outgoing connection.
   */
  #ask({ remote, packets }: Waiting, questions: ReadonlySet<number>): void {
    const asked = packets.filter(({ message }) => message.kind === "request_info");
    this.#options.doubt(
      remote.id,
      asked.map(({ id }) => id),
    );
    this.#options.question(remote.id, [...questions]);
  }

  #hearMore(waiting: Waiting, packet: Packet): void {
    const { caller, remote, packets, questions } = waiting;
    packets.push(packet);
    if (packets.length > PACKETS_MAX) {
      this.#waiting.delete(caller.number);
      this.#options.sendAway(caller, refusalOf(waiting));
      return;
    }
    if (questions === undefined) return;
    if (packet.message.kind === "request_info") this.#options.doubt(remote.id, [packet.id]);
    if (packet.message.kind === "node_info") questions.delete(packet.id);
    if (questions.size > 0) return;
    this.#origins.set(remote.id, caller.address);
    this.#admit(waiting);
  }

  #admit({ caller, packets }: Waiting): void {
    this.#waiting.delete(caller.number);
    this.#options.admit(caller, packets);
  }
}

const refusalOf = ({ caller, remote }: Waiting): Refusal => {
  const { id, hostname, wdPort } = remote;
  return {
    message: `"${caller.address}" is not watchdog node ${id}, as which it comes`,
    detail: `It is no address of "${hostname}", and does not answer what is asked at ${hostname}:${wdPort}.`,
  };
};
