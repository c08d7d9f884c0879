/** The status summary that the HTTP API, `pgpool pcp status` and `pgpool doctor` read. */

import { z } from "zod";
import type { IsolationCount } from "../isolation/counts.ts";
import { isolationWork } from "../isolation/isolation.ts";
import { isolationReasons } from "../isolation/reasons.ts";
import { holderStates } from "./holder.ts";

export const time = z.number().describe("milliseconds since the epoch");
const count = z.number();
const redacted = z.boolean().describe("whether sources are hidden from the user; false over HTTP");

export const nodeSchema = z.object({
  node_id: count,
  hostname: z.string(),
  port: count,
  status: z.enum(["unused", "waiting", "up", "down", "quarantine"]),
  available: z.boolean().describe("whether the server is attached and responds"),
  role: z
    .enum(["primary", "standby", "main", "replica", "unknown"])
    .describe("until a primary is detected, main gets the writes"),
  weight: count.describe("load balancing weight, 0 to 1"),
  delay: count.nullable().describe("null if unknown"),
  delay_unit: z.enum(["bytes", "seconds"]),
  replication_state: z.string(),
  replication_sync_state: z.string(),
  replay_pause: z.string().nullable().default(null).describe("why WAL replay is paused, or null"),
  last_status_change: time,
  statements: count.describe("total since startup"),
  errors: count,
  connections: count,
  connections_in_use: count,
  wal_fence: z
    .object({ waits: count, wait_seconds: count, timeouts: count })
    .describe("waits of reads for this node to replay WAL, since startup"),
});

const histogramSchema = z.object({
  bounds: z.array(count).readonly().describe("seconds"),
  counts: z.array(count).readonly(),
  sum: count,
});

const poolSchema = z.object({
  database: z.string(),
  user: z.string(),
  node_id: count.nullable().describe("null for client slots and for a standalone server"),
  server: z.string().nullable().describe("standalone server"),
  size: count.describe("without the reserve; num_init_children for client slots"),
  in_use: count.describe("includes pinned connections"),
  idle: count,
  pinned: count,
  waiting: count,
  longest_wait_seconds: count,
  waits: count.describe("total since startup, like the following counters"),
  wait_seconds: count,
  timeouts: count,
  query_seconds: count.describe("of all users of the database"),
  pin_reasons: z.array(z.string()).readonly().describe("of the pinned clients"),
});
export type PoolSummary = z.infer<typeof poolSchema>;

/** Whether the row describes client slots rather than a shared pool. */
export const isSlotPool = ({ node_id, server }: PoolSummary): boolean =>
  node_id === null && server === null;

const holderSchema = poolSchema
  .pick({ database: true, user: true, node_id: true, server: true })
  .extend({
    state: z.enum(holderStates),
    seconds: count.describe("connection time in about the last ten minutes"),
    share: count.describe("of the pool's connection time, from 0 to 1"),
    pin_reason: z.string().nullable(),
    only_read: z.boolean().describe("an idle transaction that lazy_transactions could release"),
    application: z.string().nullable(),
    pid: count.nullable().describe("one of the sampled clients"),
    query: z.string().nullable(),
    query_id: z.string().nullable().describe("as in the statement statistics"),
    redacted,
  });
export type HolderSummary = z.infer<typeof holderSchema>;

const lockSchema = z.object({
  node_id: count,
  waiting: count.nullable().describe("server processes behind the head"),
  lock: z.string().nullable().describe("null if the node could not be checked"),
  database: z.string().nullable(),
  pid: count.nullable().describe("the server process at the head of the chain"),
  user: z.string().nullable(),
  application: z.string().nullable(),
  state: z.string().nullable(),
  transaction_seconds: count.nullable(),
  terminate: z.string().nullable().describe("the statement that ends the chain"),
  note: z.string().nullable(),
});

const isolationSchema = z.object({
  pools: z
    .array(
      z.object({
        database: z.string(),
        user: z.string(),
        totals: z.record(z.enum(isolationWork), count).describe("since startup, on all nodes"),
        recent_transactions: count.describe("of the database, in about the last ten minutes"),
        redacted,
      }),
    )
    .readonly(),
  causes: z
    .array(
      z.object({
        database: z.string(),
        user: z.string(),
        work: z.enum(isolationWork),
        count,
        recent: count.describe("count in about the last ten minutes"),
        active_minutes: count.describe("recent minutes with such work"),
        reason: z.enum(Object.keys(isolationReasons) as IsolationCount["reason"][]),
        description: z.string(),
        fix: z.string(),
        function: z.string().nullable(),
        via: z.string().nullable().describe("what runs the function, such as a trigger"),
        query: z.string().nullable().describe("without constants, and truncated"),
      }),
    )
    .readonly()
    .describe("at most 50 over HTTP"),
});

const readsSchema = z.object({
  standby: count,
  primary: count,
  reasons: z
    .array(z.object({ reason: z.string(), count, text: z.string() }))
    .readonly()
    .describe("why reads used the primary, most frequent first"),
});

export const summarySchema = z.object({
  version: z.string(),
  started_at: time,
  now: time,
  port: count.describe("SQL port"),
  mode: z.string(),
  ongoing: z.string().nullable().describe("operation in progress, such as failover"),
  paused: z.array(z.string()).readonly().describe("databases; `*` is all of them"),
  disabled: z
    .array(z.string())
    .readonly()
    .default([])
    .describe("databases that reject new clients"),
  nodes: z.array(nodeSchema).readonly(),
  clients: z.object({
    places: count,
    connecting: count,
    active: count,
    idle: count,
    idle_in_transaction: count,
    waiting: count,
    longest_wait_seconds: count,
    shared: count.nullable().describe("clients of shared pools; null without such pools"),
  }),
  queries: count.describe("total since startup, like the following counters"),
  transactions: count,
  received_bytes: count,
  sent_bytes: count,
  requests: histogramSchema.describe("request latency"),
  own: histogramSchema.describe("request processing time in pgpool"),
  waits: histogramSchema.describe("time waiting for a client slot or a pooled connection"),
  pools: z.array(poolSchema).readonly().describe("busiest first"),
  pins: z
    .array(z.object({ reason: z.string(), clients: count }))
    .readonly()
    .describe("pinned clients, most frequent reason first"),
  reads: readsSchema.describe("totals since startup; load_balanced counts by current node role"),
  isolation: isolationSchema.describe("work to isolate clients, highest recent cost first"),
  holders: z
    .array(holderSchema)
    .readonly()
    .describe("who held the connections of full pools, longest time first"),
  locks: z.array(lockSchema).readonly().describe("lock chains, while statements are slow"),
  cache: z
    .object({ hits: count, misses: count, entries: count, bytes: count, invalidated: count })
    .nullable(),
  events: z
    .array(
      z.object({
        at: time,
        node_id: count.nullable(),
        text: z.string(),
        cause: z.string().nullable(),
        failover: z.boolean().describe("a node failed, or the primary was detached or replaced"),
      }),
    )
    .readonly()
    .describe("oldest first"),
});
export type StatusSummary = z.infer<typeof summarySchema>;
export type NodeSummary = z.infer<typeof nodeSchema>;
