/** Samples who holds the connections of full pools. Acquire and release record nothing. */

import { printableLine } from "../../core/base/printable.ts";
import type { NodeId } from "../../core/base/state.ts";
import { type Holder, type HolderState, NO_SOURCE } from "../../core/reports/view/holder.ts";
import type { PoolHolder } from "../../core/reports/view/view.ts";
import { type Fingerprint, fingerprintOf } from "../../core/sql/syntax/fingerprint.ts";
import { forDisplay } from "../../core/wire/encodings.ts";
import { Client } from "../client/connection/client.ts";
import type { Borrower } from "../pool/shared/borrower.ts";
import { LeaseBorrower } from "../pool/shared/lease/lease_borrower.ts";
import { statementFingerprint } from "../stats/statement_stats.ts";
import type { ClusterEngine } from "./cluster_engine.ts";

/** These two bound the work of one tick. */
const SAMPLES_MAX = 100;
const ANALYZED_LENGTH_MAX = 1024 * 1024;
/** As in PostgreSQL. */
const APPLICATION_LENGTH_MAX = 63;

type Budget = { characters: number };

const INTERNAL: Holder = { state: "internal", pinReason: "", ...NO_SOURCE };

/** Called once a second, so each connection stands for one second. */
export function sampleHolders(clusters: Iterable<ClusterEngine>): PoolHolder[] {
  const held = [...heldConnections(clusters)];
  const step = Math.ceil(held.length / SAMPLES_MAX);
  const offset = Math.floor(Math.random() * step);
  const budget: Budget = { characters: ANALYZED_LENGTH_MAX };
  return held
    .filter((_, at) => at % step === offset)
    .map(({ id, borrower }) => ({ ...id, ...holderOf(borrower, budget), seconds: step }));
}

function* heldConnections(clusters: Iterable<ClusterEngine>) {
  for (const { sharedPools, server } of clusters) {
    for (const { node, pools, pool } of sharedPools.all()) {
      // Waiters are not required: they may be in another pool under the same limit, or be rejected.
      if (
        pool.connections.leasedCount === 0 ||
        !(pool.capacity.isExhausted || pool.waiters.hasLongWait)
      )
        continue;
      const id = { server: server?.key, node, database: pools.name, user: pools.user };
      for (const borrower of pool.connections.borrowers) yield { id, borrower };
    }
  }
}

function holderOf(borrower: Borrower, budget: Budget): Holder {
  if (!(borrower instanceof LeaseBorrower) || borrower.status.isBusy) return INTERNAL;
  const { host } = borrower.client;
  if (!(host instanceof Client)) return INTERNAL;
  const { request, leases, source, recorder } = host;
  const state = stateOf(borrower, host);
  // The statement has not been sent yet, so the last recorded one is its predecessor.
  if (state === "active" && recorder.waits.isWaiting) return INTERNAL;
  // Outside a transaction, the last statement does not explain why the connection is held.
  const last =
    state === "pinned" || state === "idle"
      ? undefined
      : lastFingerprint(host, borrower.node, budget);
  return {
    state,
    pinReason: state === "pinned" ? (leases?.state.pinReason ?? "") : "",
    hasOnlyRead: state === "idle_in_transaction" && couldBeLazy(borrower, host),
    application: printableLine(
      source.changedApplicationName ?? forDisplay(request.applicationName),
      APPLICATION_LENGTH_MAX,
    ).toWellFormed(),
    query: last?.query ?? "",
    queryId: last?.id ?? "",
    clientUser: request.pool.clientUser,
    pid: source.pid,
  };
}

/** An estimate: the router counts a local setting as a write, and ignores a use of `now()`. */
function couldBeLazy(borrower: LeaseBorrower, { session, leases }: Client): boolean {
  if (leases?.mode !== "transaction" || borrower.isPinned || leases.hasLazyTransactions)
    return false;
  const { written, isolation } = session.run(() => session.router.transaction) ?? {};
  const isReadCommitted = isolation === "read_committed" || isolation === "unknown";
  return !session.router.rules.replicates && written === "nothing" && isReadCommitted;
}

function lastFingerprint({ recorder, session }: Client, node: NodeId, budget: Budget): Fingerprint {
  const sql = recorder.lastQueryOn(node);
  if (sql !== undefined && sql.length <= budget.characters) {
    budget.characters -= sql.length;
    return statementFingerprint(session.router.analysis(sql), sql);
  }
  // The quoting of a prefix is unverified, so the text ends at the first string.
  return { id: "", query: fingerprintOf(recorder.lastOn(node) ?? "", false).query };
}

function stateOf(borrower: LeaseBorrower, { session, servers }: Client): HolderState {
  if (borrower.status.isClosed) return "abandoned";
  if (servers.awaitsServer) return "waiting";
  if (session.busy) return "active";
  if (session.inTransaction) return "idle_in_transaction";
  return borrower.isPinned ? "pinned" : "idle";
}
