/**
 * Checks the identity of nodes that connect without a certificate. Anybody could send a node's name and
 * ports, or replay a recorded hash. So the connection must come from an address of the node's host. If it
 * comes from another address, as with NAT, pgpool sends a question to the node's own host and port. The
 * real node answers on the connection that it has made itself.
 */

import { randomInt } from "node:crypto";
import type { NodeSettings } from "../election/node.ts";
import { claimOf, type Packet } from "../protocol/wire.ts";

/** The most messages of a node before it is accepted. It does not know that it has to wait. */
const PACKETS_MAX = 32;
/** A single number could be guessed in days of attempts. */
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
  /** The connection must be checked: connect to the node, and answer its questions with these ids. */
  readonly doubt: (node: number, ids: readonly number[]) => void;
};

type Waiting = {
  readonly caller: Caller;
  readonly remote: NodeSettings;
  readonly packets: Packet[];
  /** The ids of questions without an answer; undefined while the addresses of the host are looked up. */
  questions: Set<number> | undefined;
};

export class UnverifiedPeers {
  readonly #options: UnverifiedPeersOptions;
  readonly #waiting = new Map<number, Waiting>();
  /** The addresses to which the outgoing connections have led. */
  readonly #places = new Map<number, string>();
  /** The addresses from which nodes have answered the questions. As observers they listen no more, and could not. */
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
   * The time limit of the connection is reached. Returns the reason for the refusal if it claims to be a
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

  /** Asks the node. It may be checking this node too, and wait for an answer on the outgoing connection. */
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
