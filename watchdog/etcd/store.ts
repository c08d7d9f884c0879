/**
 * The records of a cluster in etcd, and the requests to it. Each write is a transaction that also returns
 * all records, so that a member always sees the state of one moment.
 */

import type { VoteObject } from "../election/consensus.ts";
import type { BackendStatus, FailoverFunction } from "../protocol/bodies.ts";

export type Entry = {
  /** The key without the prefix. */
  readonly key: string;
  readonly value: string;
  /** The revision of its last change; no two changes of the store have the same. */
  readonly modified: number;
};

export type Contents = { readonly revision: number; readonly entries: readonly Entry[] };

/** The key must still have this revision; 0 means that it must not exist. */
export type Condition = { readonly key: string; readonly modified: number };

export type Change =
  | {
      readonly kind: "put";
      readonly key: string;
      readonly value: string;
      /** The key is removed when this lease ends. */
      readonly lease: string | undefined;
    }
  | { readonly kind: "delete"; readonly key: string };

export type StoreRequest =
  | { readonly kind: "grant"; readonly seconds: number }
  | { readonly kind: "renew"; readonly lease: string }
  /** Makes all changes if the conditions are met, and returns all records. */
  | {
      readonly kind: "write";
      readonly conditions: readonly Condition[];
      readonly changes: readonly Change[];
    };

export type StoreAnswer =
  | { readonly kind: "granted"; readonly lease: string; readonly seconds: number }
  /** 0 when the lease has ended. */
  | { readonly kind: "renewed"; readonly seconds: number }
  | { readonly kind: "written"; readonly isDone: boolean; readonly contents: Contents }
  /** There was no answer, so the request may have been carried out or not. */
  | { readonly kind: "failed"; readonly why: string };

// ---------------------------------------------------------------- the keys

export const KEYS = {
  leader: "leader",
  backends: "backends",
  recovery: "recovery",
  following: "following",
  node: (id: number) => `nodes/${id}`,
  held: (id: number) => `held/${id}`,
  informed: (id: number) => `informed/${id}`,
  observer: (lease: string) => `observers/${lease}`,
  votes: (question: string) => `votes/${question}`,
  order: (id: string) => `orders/${id}`,
  command: (id: string) => `commands/${id}`,
} as const;

/** The record of a running pgpool. */
export type NodeRecord = {
  readonly id: number;
  readonly nodeName: string;
  readonly delegateIp: string;
  readonly priority: number;
  /** The lease, by which a pgpool recognises its own record. */
  readonly lease: string;
};
/** The leader, which has the delegate IP. */
export type LeaderRecord = { readonly node: number; readonly delegateIp: string };
export type RecoveryRecord = { readonly by: number; readonly number: number };
/**
 * The record of a pgpool during an online recovery of another one. `isEmpty`: its clients have left, and
 * new ones wait. `isNew`: it has just started, and had no clients yet.
 */
export type HeldRecord = {
  readonly number: number;
  readonly isEmpty: boolean;
  readonly isNew: boolean;
};
/** The last word of the leader on the backends. */
export type BackendsRecord = BackendStatus & {
  /** By backend, how often it has been detached and attached: a vote is about one of these times. */
  readonly changes: readonly number[];
};
/** A pgpool has left the detached primary that the record of the backends named at this revision. */
export type InformedRecord = { readonly revision: number };
/** A pgpool in a smart stop, which is no member, has taken over the record of the backends of this revision. */
export type ObserverRecord = { readonly nodeName: string; readonly revision: number };
/** A failover with enough votes, which the leader has to carry out. */
export type OrderRecord = {
  /** As the votes were written down; undefined in an order of an earlier version. */
  readonly question?: string;
  readonly name: FailoverFunction;
  readonly nodes: readonly number[];
  readonly flags: number;
  readonly requestedBy: number;
};
/** A command for all pgpools. */
export type CommandRecord = {
  readonly by: number;
  readonly name: string;
  readonly args: readonly { readonly name: string; readonly value: string }[];
};

/** A record and the revision at which it was written. */
export type Kept<T> = T & { readonly key: string; readonly modified: number };

export type Store = {
  readonly revision: number;
  readonly leader: Kept<LeaderRecord> | undefined;
  readonly backends: Kept<BackendsRecord> | undefined;
  readonly recovery: Kept<RecoveryRecord> | undefined;
  readonly isFollowing: boolean;
  readonly nodes: readonly Kept<NodeRecord>[];
  readonly held: readonly Kept<HeldRecord>[];
  readonly informed: readonly Kept<InformedRecord>[];
  readonly observers: readonly Kept<ObserverRecord>[];
  readonly votes: readonly Kept<VoteObject>[];
  readonly orders: readonly Kept<OrderRecord>[];
  readonly commands: readonly Kept<CommandRecord>[];
};

/** Reads the records. Invalid ones are ignored. */
export function storeOf({ revision, entries }: Contents): Store {
  const one = <T>(key: string) => recordOf<T>(entries.find((entry) => entry.key === key));
  const all = <T>(folder: string) =>
    entries.flatMap((entry) => {
      const record = entry.key.startsWith(folder) ? recordOf<T>(entry) : undefined;
      return record === undefined ? [] : [record];
    });
  const backends = one<BackendStatus & Partial<BackendsRecord>>(KEYS.backends);
  return {
    revision,
    leader: one(KEYS.leader),
    // Earlier versions do not count the changes.
    backends: backends && { ...backends, changes: backends.changes ?? [] },
    recovery: one(KEYS.recovery),
    isFollowing: entries.some(({ key }) => key === KEYS.following),
    nodes: all("nodes/"),
    held: all("held/"),
    informed: all("informed/"),
    observers: all("observers/"),
    votes: all("votes/"),
    orders: all("orders/"),
    commands: all("commands/"),
  };
}

/** Whether a backend waits for its first client (1) or has had one (2). */
export const isLive = (status: number | undefined): boolean => status === 1 || status === 2;

export const hasLiveBackend = ({ backends }: Store): boolean =>
  backends?.statuses.some(isLive) === true;

function recordOf<T>(entry: Entry | undefined): Kept<T> | undefined {
  if (entry === undefined) return undefined;
  try {
    const value: unknown = JSON.parse(entry.value);
    if (typeof value !== "object" || value === null || Array.isArray(value)) return undefined;
    return { ...(value as T), key: entry.key, modified: entry.modified };
  } catch {
    return undefined;
  }
}
