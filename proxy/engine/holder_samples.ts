/** Samples who holds the connections of full pools. Acquire and release record nothing. */
import { type Holder, type HolderState, NO_SOURCE } from "../../core/admin/holder.ts";
import type { PoolHolder } from "../../core/admin/view.ts";
import { printableLine } from "../../core/base/printable.ts";
import { fingerprintOf } from "../../core/sql/syntax/fingerprint.ts";
import { forDisplay } from "../../core/wire/encodings.ts";
import { Client } from "../frontend/client.ts";
import { Lease } from "../shared_pool/lease/lease.ts";
import type { Borrower } from "../shared_pool/server_pool.ts";
import type { ClusterEngine } from "./cluster_engine.ts";

/** Bounds the work of one tick. */
const SAMPLES_MAX = 100;
/** As in PostgreSQL. */
const APPLICATION_LENGTH_MAX = 63;

const INTERNAL: Holder = { state: "internal", pinReason: "", ...NO_SOURCE };

/** Called once a second, so each connection stands for one second. */
export function sampleHolders(clusters: Iterable<ClusterEngine>): PoolHolder[] {
  const held = [...heldConnections(clusters)];
  const step = Math.ceil(held.length / SAMPLES_MAX);
  const offset = Math.floor(Math.random() * step);
  return held
    .filter((_, at) => at % step === offset)
    .map(({ id, borrower }) => ({ ...id, ...holderOf(borrower), seconds: step }));
}

function* heldConnections(clusters: Iterable<ClusterEngine>) {
  for (const { sharedPools, server } of clusters) {
    for (const { node, pools, pool } of sharedPools.all()) {
      // Waiters are not required: they may be in another pool under the same limit, or be rejected.
      if (pool.leasedCount === 0 || !(pool.isExhausted || pool.isStalled)) continue;
      const id = { server: server?.key, node, database: pools.name, user: pools.user };
      for (const borrower of pool.borrowers) yield { id, borrower };
    }
  }
}

function holderOf(borrower: Borrower): Holder {
  if (!(borrower instanceof Lease && borrower.host instanceof Client) || borrower.isBusy)
    return INTERNAL;
  const { request, recorder, leases, source } = borrower.host;
  const state = stateOf(borrower, borrower.host);
  // Outside a transaction, the last statement does not explain why the connection is held.
  const sql = state === "pinned" || state === "idle" ? undefined : recorder.lastOn(borrower.node);
  return {
    state,
    pinReason: state === "pinned" ? (leases?.state.pinReason ?? "") : "",
    application: printableLine(
      forDisplay(request.applicationName),
      APPLICATION_LENGTH_MAX,
    ).toWellFormed(),
    // The quoting is unverified here, so the text ends at the first string.
    query: sql === undefined ? "" : fingerprintOf(sql, false).query,
    clientUser: request.pool.clientUser,
    pid: source.pid,
  };
}

function stateOf(lease: Lease, { session }: Client): HolderState {
  if (lease.closed) return "abandoned";
  if (lease.awaitedPool !== undefined || lease.awaitsDrain) return "waiting";
  if (session.busy) return "active";
  if (session.inTransaction) return "idle_in_transaction";
  return lease.isPinned ? "pinned" : "idle";
}
