/**
 * Verifies peers that connect without a certificate. A node's name and ports can be spoofed and its
 * hash replayed, so the connection must come from an address of the node's host. Otherwise, as with
 * NAT, pgpool sends a challenge to the configured host and port. The real node responds on the
 * connection that it opened.
 */

import { randomInt } from "node:crypto";
import type { NodeSettings } from "../election/node.ts";
import { claimedIdentity, type Packet } from "../protocol/wire.ts";

/** Messages buffered during verification, since the peer does not know to wait. */
const PACKETS_MAX = 32;
/** A single id could be brute-forced within days. */
const CHALLENGES = 2;
const ID_MAX = 2 ** 31;

export type InboundPeer = { readonly number: number; readonly address: string };

export type Refusal = { readonly message: string; readonly detail: string };

export type UnverifiedPeersOptions = {
  readonly remotes: readonly NodeSettings[];
  /** The addresses of a host name; empty when it cannot be resolved. Never rejects. */
  readonly addressesOf: (hostname: string) => Promise<readonly string[]>;
  /** Accepts the connection as that of the node in its first message. */
  readonly admit: (peer: InboundPeer, packets: readonly Packet[]) => void;
  readonly reject: (peer: InboundPeer, refusal: Refusal) => void;
  /** Sends REQUEST INFO with these ids on the outgoing connection to the node. */
  readonly sendChallenges: (node: number, ids: readonly number[]) => void;
  /** Connects to the node and responds to its challenges with these ids. */
  readonly respondToChallenges: (node: number, ids: readonly number[]) => void;
};

type PendingPeer = {
  readonly peer: InboundPeer;
  readonly remote: NodeSettings;
  readonly packets: Packet[];
  /** Pending challenge ids; undefined during the DNS lookup. */
  challenges: Set<number> | undefined;
};

export class UnverifiedPeers {
  readonly #options: UnverifiedPeersOptions;
  readonly #waiting = new Map<number, PendingPeer>();
  readonly #outboundAddresses = new Map<number, string>();
  /**
   * Addresses that passed a challenge. Cached because an observer no longer listens and cannot be
   * challenged.
   */
  readonly #verifiedAddresses = new Map<number, string>();

  constructor(options: UnverifiedPeersOptions) {
    this.#options = options;
  }

  /** Handles a message of a connection that was not accepted yet. */
  receive(peer: InboundPeer, packet: Packet): void {
    const waiting = this.#waiting.get(peer.number);
    if (waiting !== undefined) {
      this.#receiveMore(waiting, packet);
      return;
    }
    const { message } = packet;
    const remote = this.#options.remotes.find(({ id }) => id === claimedIdentity(message)?.nodeId);
    const isVerified =
      message.kind === "observe" &&
      this.#verifiedAddresses.get(message.info.nodeId) === peer.address;
    if (remote === undefined || isVerified || this.#isAddressOf(remote, peer.address)) {
      this.#options.admit(peer, [packet]);
      return;
    }
    const added: PendingPeer = { peer, remote, packets: [packet], challenges: undefined };
    this.#waiting.set(peer.number, added);
    void this.#lookUp(added);
  }

  /** An outgoing connection to the node is open, with this address. */
  opened(node: number, address: string): void {
    this.#outboundAddresses.set(node, address);
    for (const waiting of this.#waiting.values()) {
      if (waiting.remote.id !== node || waiting.challenges === undefined) continue;
      if (waiting.peer.address === address) this.#admit(waiting);
      else this.#challenge(waiting, waiting.challenges);
    }
  }

  /** The connection has closed. */
  remove(number: number): void {
    this.#waiting.delete(number);
  }

  /**
   * Called on handshake timeout. Returns the rejection reason if the connection claimed to be a
   * node.
   */
  expire(number: number): Refusal | undefined {
    const waiting = this.#waiting.get(number);
    this.#waiting.delete(number);
    return waiting === undefined ? undefined : refusalOf(waiting);
  }

  #isAddressOf({ id, hostname }: NodeSettings, address: string): boolean {
    return hostname === address || this.#outboundAddresses.get(id) === address;
  }

  async #lookUp(waiting: PendingPeer): Promise<void> {
    const { peer, remote } = waiting;
    const addresses = await this.#options.addressesOf(remote.hostname);
    if (this.#waiting.get(peer.number) !== waiting) return;
    if (addresses.includes(peer.address) || this.#isAddressOf(remote, peer.address)) {
      this.#admit(waiting);
      return;
    }
    if (waiting.packets[0]?.message.kind === "observe") {
      this.#waiting.delete(peer.number);
      this.#options.reject(peer, refusalOf(waiting));
      return;
    }
    waiting.challenges = new Set(Array.from({ length: CHALLENGES }, () => randomInt(ID_MAX)));
    this.#challenge(waiting, waiting.challenges);
  }

  /**
   * The peer may be verifying this node too, and waiting for a response on the outgoing connection.
   */
  #challenge({ remote, packets }: PendingPeer, challenges: ReadonlySet<number>): void {
    const requests = packets.filter(({ message }) => message.kind === "request_info");
    this.#options.respondToChallenges(
      remote.id,
      requests.map(({ id }) => id),
    );
    this.#options.sendChallenges(remote.id, [...challenges]);
  }

  #receiveMore(waiting: PendingPeer, packet: Packet): void {
    const { peer, remote, packets, challenges } = waiting;
    packets.push(packet);
    if (packets.length > PACKETS_MAX) {
      this.#waiting.delete(peer.number);
      this.#options.reject(peer, refusalOf(waiting));
      return;
    }
    if (challenges === undefined) return;
    if (packet.message.kind === "request_info")
      this.#options.respondToChallenges(remote.id, [packet.id]);
    if (packet.message.kind === "node_info") challenges.delete(packet.id);
    if (challenges.size > 0) return;
    this.#verifiedAddresses.set(remote.id, peer.address);
    this.#admit(waiting);
  }

  #admit({ peer, packets }: PendingPeer): void {
    this.#waiting.delete(peer.number);
    this.#options.admit(peer, packets);
  }
}

const refusalOf = ({ peer, remote }: PendingPeer): Refusal => {
  const { id, hostname, wdPort } = remote;
  return {
    message: `"${peer.address}" is not watchdog node ${id}, which it claims to be`,
    detail: `It is not an address of "${hostname}", and did not respond to the challenge sent to ${hostname}:${wdPort}.`,
  };
};
