/** Accumulates the new member state and ordered effects for one event. */

import type { Notice, WatchdogResponse } from "../election/node.ts";
import { type QuorumConfig, quorumStatus, votesNeeded } from "../election/quorum.ts";
import { createLookup, type TransitionRow } from "../election/transitions.ts";
import type { QuorumStatus } from "../protocol/states.ts";
import type {
  HeldLease,
  Member,
  MemberEffect,
  MemberNode,
  MemberRules,
  MemberState,
  Purpose,
} from "./member.ts";
import { type Change, type Condition, KEYS, type Store, type StoreRequest } from "./store.ts";

/** The member's state transition table; compare `TRANSITIONS` (transitions.ts). */
export const MEMBER_TRANSITIONS = [
  ["JOINING", "elected", "LEADER"],
  ["JOINING", "peer elected", "STANDBY"],

  ["STANDBY", "elected", "LEADER"],
  ["STANDBY", "etcd lost", "NETWORK ISOLATION"],

  ["LEADER", "peer elected", "STANDBY"],
  ["LEADER", "no leader", "STANDBY"],
  ["LEADER", "resigned", "STANDBY"],
  ["LEADER", "etcd lost", "NETWORK ISOLATION"],

  ["NETWORK ISOLATION", "elected", "LEADER"],
  ["NETWORK ISOLATION", "peer elected", "STANDBY"],

  ["any", "stopped", "SHUTDOWN"],
] as const satisfies readonly TransitionRow<MemberState>[];

const transitionOf = createLookup(MEMBER_TRANSITIONS);

/**
 * Fraction of the lease TTL, from the last renewal, for which a member stays leader. The rest is
 * reserved for releasing the delegate IP.
 */
const SAFE_LEASE_FRACTION = 2 / 3;

export const safeUntil = ({ sentAt, ms }: HeldLease): number => sentAt + ms * SAFE_LEASE_FRACTION;

/** A member with a record and a valid lease. */
export type Registration = {
  readonly store: Store;
  readonly place: number;
  readonly lease: HeldLease;
};

export class Step {
  readonly rules: MemberRules;
  readonly now: number;
  readonly node: MemberNode;
  readonly effects: MemberEffect[] = [];

  constructor(rules: MemberRules, before: Member, now: number) {
    this.rules = rules;
    this.now = now;
    this.node = { ...before };
  }

  get self(): number {
    return this.rules.self.id;
  }

  get registration(): Registration | undefined {
    const { store, place, lease } = this.node;
    if (store === undefined || place === undefined || lease === undefined) return undefined;
    return { store, place, lease };
  }

  get isLeader(): boolean {
    return this.node.state === "LEADER";
  }

  /**
   * Unlike with half votes, two halves cannot both have a quorum: all members that reach etcd count
   * each other, and the rest can neither vote nor lead.
   */
  #quorumConfig(standbys: number): QuorumConfig {
    const { remotes, halfVotes, breaksTies } = this.rules;
    const isTie = 2 * (standbys + 1) === remotes.length + 1;
    return { remotes: remotes.length, halfVotes: halfVotes || (breaksTies && isTie) };
  }

  /** The quorum with this number of standbys. */
  quorumWith(standbys: number): QuorumStatus {
    return quorumStatus(this.#quorumConfig(standbys), standbys);
  }

  get votesNeeded(): number {
    const members = this.registration?.store.nodes.length ?? 0;
    return votesNeeded(this.#quorumConfig(members - 1));
  }

  /** Whether the latest backend status is applied. A stale leader could repeat a failover. */
  get isUpToDate(): boolean {
    return (this.node.store?.backends?.modified ?? 0) <= this.node.adopted;
  }

  emit(effect: MemberEffect): void {
    this.effects.push(effect);
  }

  log(severity: "LOG" | "WARNING", message: string, detail?: string): void {
    this.emit({ kind: "log", severity, message, detail });
  }

  notify(notice: Notice): void {
    this.emit({ kind: "notify", notice });
  }

  answer(client: number, answer: WatchdogResponse): void {
    this.emit({ kind: "answer", client, answer });
  }

  /** Returns whether the state changed. Only the leader holds the delegate IP. */
  transition(event: (typeof MEMBER_TRANSITIONS)[number][1]): boolean {
    const { node } = this;
    const state = transitionOf(node.state, event)?.[2];
    if (state === undefined) return false;
    if (node.state === "LEADER") this.emit({ kind: "de_escalate" });
    this.log("LOG", `watchdog node state changed from [${node.state}] to [${state}]`);
    node.state = state;
    node.since = this.now;
    if (state === "LEADER") this.emit({ kind: "escalate" });
    return true;
  }

  // ---------------------------------------------------------------- etcd

  request(purpose: Purpose, request: StoreRequest): void {
    const id = ++this.node.lastId;
    this.node.pending = [...this.node.pending, { id, purpose, sentAt: this.now }];
    this.emit({ kind: "request", id, request });
  }

  write(purpose: Purpose, conditions: readonly Condition[], changes: readonly Change[]): void {
    this.request(purpose, { kind: "write", conditions, changes });
  }

  isPending(kind: Purpose["kind"]): boolean {
    return this.node.pending.some(({ purpose }) => purpose.kind === kind);
  }

  /** Writes a record that is removed with this pgpool's lease. */
  put(key: string, value: object): Change {
    return { kind: "put", key, value: JSON.stringify(value), lease: this.node.lease?.id };
  }

  /** The condition that this pgpool is the leader according to etcd. */
  get leaderCondition(): Condition {
    return { key: KEYS.leader, modified: this.node.store?.leader?.modified ?? -1 };
  }
}
