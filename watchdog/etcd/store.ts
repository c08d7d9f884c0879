/**
 * The cluster's etcd records and requests. Each write is a transaction that also returns all
 * records, so a member always sees a consistent snapshot.
 */

import { z } from "zod";
import type { VoteRecord } from "../election/consensus.ts";
import { backendStatusSchema } from "../protocol/backend_status.ts";
import {
  type BackendStatus,
  FAILOVER_FUNCTIONS,
  type FailoverFunction,
} from "../protocol/bodies.ts";

export type Entry = {
  /** The key without the prefix. */
  readonly key: string;
  readonly value: string;
  /** The key's mod_revision, unique to each change of the store. */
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

export type StoreResponse =
  | { readonly kind: "granted"; readonly lease: string; readonly seconds: number }
  /** 0 if the lease has expired. */
  | { readonly kind: "renewed"; readonly seconds: number }
  | { readonly kind: "written"; readonly isDone: boolean; readonly contents: Contents }
  /** No response, so the request may or may not have been executed. */
  | { readonly kind: "failed"; readonly why: string };

// ---------------------------------------------------------------- the keys

export const KEYS = {
  leader: "leader",
  backends: "backends",
  recovery: "recovery",
  following: "following",
  synchronous: "synchronous",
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
export type LeaderRecord = {
  readonly node: number;
  readonly delegateIp: string;
  /** The revision of its node record, which changes when it registers again. */
  readonly place: number;
};
export type RecoveryRecord = { readonly by: number; readonly number: number };
/**
 * Written during a peer's online recovery. `isEmpty`: all clients have disconnected and new ones
 * are blocked. `isNew`: this pgpool just started and has had no clients.
 */
export type QuiesceRecord = {
  readonly number: number;
  readonly isEmpty: boolean;
  readonly isNew: boolean;
};
/** The backend status last published by the leader. */
export type BackendsRecord = BackendStatus & {
  /** Detach and attach count per backend. A vote applies to one value of this counter. */
  readonly changes: readonly number[];
};
/** Acknowledges that a pgpool stopped using the primary detached at this status revision. */
export type DetachAckRecord = { readonly revision: number };
/** The backend status revision applied by a non-member in smart shutdown. */
export type ObserverRecord = { readonly nodeName: string; readonly revision: number };
/** An approved failover for the leader to execute. */
export type TaskRecord = {
  /** The proposal key. */
  readonly question: string;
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
export type Versioned<T> = T & { readonly key: string; readonly modified: number };

export type Store = {
  readonly revision: number;
  readonly leader: Versioned<LeaderRecord> | undefined;
  readonly backends: Versioned<BackendsRecord> | undefined;
  readonly recovery: Versioned<RecoveryRecord> | undefined;
  readonly isFollowing: boolean;
  readonly nodes: readonly Versioned<NodeRecord>[];
  readonly held: readonly Versioned<QuiesceRecord>[];
  readonly informed: readonly Versioned<DetachAckRecord>[];
  readonly observers: readonly Versioned<ObserverRecord>[];
  readonly votes: readonly Versioned<VoteRecord>[];
  readonly orders: readonly Versioned<TaskRecord>[];
  readonly commands: readonly Versioned<CommandRecord>[];
};

const integers = z.array(z.int());
const proposal = z.looseObject({
  name: z.enum(FAILOVER_FUNCTIONS),
  nodes: integers,
  flags: z.int(),
});

/** Members may run different releases: never rename a field, and make new ones optional. */
const SCHEMAS = {
  leader: z.looseObject({ node: z.int(), delegateIp: z.string(), place: z.int() }),
  backends: backendStatusSchema
    .loose()
    .extend({ nodeName: z.string(), changes: integers.default([]) }),
  recovery: z.looseObject({ by: z.int(), number: z.number() }),
  nodes: z.looseObject({
    id: z.int(),
    nodeName: z.string(),
    delegateIp: z.string(),
    priority: z.int(),
    lease: z.string(),
  }),
  held: z.looseObject({ number: z.number(), isEmpty: z.boolean(), isNew: z.boolean() }),
  informed: z.looseObject({ revision: z.int() }),
  observers: z.looseObject({ nodeName: z.string(), revision: z.int() }),
  votes: proposal.extend({ voters: integers, since: z.number() }),
  orders: proposal.extend({ question: z.string(), requestedBy: z.int() }),
  commands: z.looseObject({
    by: z.int(),
    name: z.string(),
    args: z.array(z.looseObject({ name: z.string(), value: z.string() })),
  }),
};

/** Reads the records. Unknown fields are allowed; unknown keys and invalid records are ignored. */
export function storeOf({ revision, entries }: Contents): Store {
  const one = <T>(key: string, schema: z.ZodType<T>) =>
    recordOf(
      entries.find((entry) => entry.key === key),
      schema,
    );
  const all = <T>(prefix: string, schema: z.ZodType<T>) =>
    entries.flatMap((entry) => {
      const record = entry.key.startsWith(prefix) ? recordOf(entry, schema) : undefined;
      return record === undefined ? [] : [record];
    });
  return {
    revision,
    leader: one(KEYS.leader, SCHEMAS.leader),
    backends: one(KEYS.backends, SCHEMAS.backends),
    recovery: one(KEYS.recovery, SCHEMAS.recovery),
    isFollowing: entries.some(({ key }) => key === KEYS.following),
    nodes: all("nodes/", SCHEMAS.nodes),
    held: all("held/", SCHEMAS.held),
    informed: all("informed/", SCHEMAS.informed),
    observers: all("observers/", SCHEMAS.observers),
    votes: all("votes/", SCHEMAS.votes),
    orders: all("orders/", SCHEMAS.orders),
    commands: all("commands/", SCHEMAS.commands),
  };
}

/** Whether the status is waiting (1) or up (2). */
export const isLive = (status: number | undefined): boolean => status === 1 || status === 2;

export const hasLiveBackend = ({ backends }: Store): boolean =>
  backends?.statuses.some(isLive) === true;

function recordOf<T>(entry: Entry | undefined, schema: z.ZodType<T>): Versioned<T> | undefined {
  if (entry === undefined) return undefined;
  try {
    return { ...schema.parse(JSON.parse(entry.value)), key: entry.key, modified: entry.modified };
  } catch {
    return undefined;
  }
}
