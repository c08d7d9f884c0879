/**
 * Runs internal queries on the session's connections, in order with the client's. After an error
 * the session recovers and takes a safe route. If it cannot, the client's statement gets the error.
 */

import { emptySet, writableSet } from "../../../../core/base/shared_empty.ts";
import type { NodeId } from "../../../../core/base/state.ts";
import type { LookupQuery } from "../../../catalog/lookups/session_catalog.ts";
import { isModelLookup } from "../../../catalog/lookups/session_model.ts";
import type { CatalogLookup } from "../../../routing/catalog_lookups.ts";
import type { Protocol } from "../../../routing/route.ts";
import type { LookupRoute } from "../../../routing/routes.ts";
import {
  closeInternal,
  flushMessage,
  runInternal,
  runKinds,
  syncMessage,
} from "../../protocol/internal_messages.ts";
import { FAILED, type NodeLink, type PendingResponse } from "../../protocol/pending_response.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import type { SessionRouter } from "../../router/router.ts";
import type { SessionNodes } from "../dispatch/nodes.ts";
import type { Segment } from "../extended/segment.ts";
import { AWAITED, type QueryMarker } from "../responses/subjects.ts";
import type { SessionCore } from "../session_core.ts";
import type { TransactionBlock } from "../transactions/transaction_block.ts";
import type { QueryRecoveryContext } from "./query_recovery.ts";
import {
  QueryRecovery,
  type RecoveryMethod,
  recoveryMethod,
  releaseSql,
  savepointSql,
} from "./query_recovery.ts";

export type InternalQueriesContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "out" | "observer" | "cache" | "primaryLink" | "waitDrained"
> &
  QueryRecoveryContext & {
    readonly nodes: SessionNodes;
    readonly block: TransactionBlock;
    readonly segment: Segment;
  };

/** Marks an internal query whose error becomes the response to the client's message. */
export const queryMarker = (
  { segment }: InternalQueriesContext,
  protocol: Protocol,
  onResult = () => {},
): QueryMarker => ({
  kind: "internal_query",
  protocol,
  failed: () => {
    if (protocol === "extended") segment.discardUntilSync();
  },
  onResult,
});

export class InternalQueries {
  readonly #session: InternalQueriesContext;
  /** Nodes where a failed internal statement may still be prepared. */
  #leftovers: Set<NodeLink> = emptySet;
  /**
   * Whether a client message is waiting for an internal query. `cancelled`: a cancel request
   * arrived meanwhile.
   */
  #state: "none" | "running" | "cancelled" = "none";
  /** How to handle an error of the pending query. */
  #onError: { readonly method: RecoveryMethod; readonly fallback: () => void } | undefined;

  constructor(session: InternalQueriesContext) {
    this.#session = session;
  }

  /**
   * Runs catalog lookups on the session's connection, which sees uncommitted objects. The statement
   * always waits, and is retried after the response.
   */
  catalog(lookups: readonly CatalogLookup[], protocol: Protocol, mayTakeSnapshot: boolean): false {
    const { primaryLink, router } = this.#session;
    if (lookups.every(isModelLookup))
      return this.#lookup(this.#modelLink(lookups), lookups, protocol, true);
    const isolation = lookups.filter(({ kind }) => kind === "isolation");
    const { link = this.#isolationLink } = this.#session.block;
    if (isolation.length > 0 && (link !== primaryLink || router.requests?.defersPrimary))
      return this.#lookup(link, isolation, protocol, false);
    // A client without a connection to the primary has no temporary objects there.
    const reader = router.requests?.defersPrimary && !mayTakeStaleSnapshot(router) && this.#reader;
    return this.#lookup(
      reader || primaryLink,
      lookups,
      protocol,
      mayTakeSnapshot || this.#session.block.link !== primaryLink,
    );
  }

  get #reader(): NodeLink | undefined {
    const { responses, router } = this.#session;
    return responses.links[router.loadBalanceNode ?? -1];
  }

  /** A standby may lack the client's defaults. Otherwise the node that will get the read saves a connection. */
  get #isolationLink(): NodeLink {
    const { ports, primaryLink, router } = this.#session;
    const hasOwn = router.session.mayHaveDefaults || ports.leases?.state.setsIsolation === true;
    const reader = !hasOwn && router.requests?.defersPrimary && this.#reader;
    return reader || primaryLink;
  }

  #lookup(
    link: NodeLink,
    lookups: readonly CatalogLookup[],
    protocol: Protocol,
    mayTakeSnapshot: boolean,
  ): false {
    const { router } = this.#session;
    if (!this.#isFree(link)) return this.#session.waitDrained();
    // The isolation level has no safe default, and reading it needs no privilege or lock.
    const readsCatalogs = lookups.some(({ kind }) => kind !== "isolation");
    return this.row(
      link,
      router.lookups.queryOf(lookups, link.id, mayTakeSnapshot),
      protocol,
      (values) => router.lookups.onResult(lookups, values, link.id),
      readsCatalogs ? () => router.lookups.suspend() : undefined,
    );
  }

  /** Runs the lookups that a routing decision depends on. */
  resolveRoute(
    { lookups, freshness }: LookupRoute,
    protocol: Protocol,
    mayTakeSnapshot: boolean,
  ): false {
    const { router } = this.#session;
    if (freshness === undefined) return this.catalog(lookups, protocol, mayTakeSnapshot);
    router.fence?.run(freshness, protocol);
    return false;
  }

  /** The client's message waits for other internal messages, so a cancel request must fail it. */
  onAwaited(): void {
    if (this.#state === "none") this.#state = "running";
  }

  /**
   * Queries one row and passes its columns to `onResult`. On error calls `fallback`, which must let
   * the waiting statement be routed without this query.
   */
  row(
    link: NodeLink,
    query: string | LookupQuery,
    protocol: Protocol,
    onResult: (values: readonly (string | null)[] | undefined) => void,
    fallback?: () => void,
  ): false {
    const session = this.#session;
    if (!this.#isFree(link)) return session.waitDrained();
    const { before = [], sql, after = [] } = typeof query === "string" ? { sql: query } : query;
    const { waits } = session.ports.recorder;
    waits.begin();
    this.#state = "running";
    const rows: Uint8Array[] = [];
    const marker = queryMarker(session, protocol, () => {
      waits.end();
      onResult(session.router.decodeRow(rows[0]));
    });
    session.observer?.toNode(link.id, sql);
    this.#onError = fallback && { method: recoveryMethod(session, link), fallback };
    const body = [before, sql, after].flat();
    const statements =
      this.#onError?.method === "savepoint" ? [savepointSql, ...body, releaseSql] : body;
    for (const statement of statements) {
      if (statement === sql) this.#expect(link, marker).collect = (row) => rows.push(row.slice());
      else this.#expect(link, queryMarker(session, protocol));
    }
    const messages = statements.map(runInternal);
    if (link.inSegment) messages.push(flushMessage);
    else {
      const subject = protocol === "simple" ? AWAITED : marker;
      session.responses.expectInternal("Sync", link, subject);
      messages.push(syncMessage);
    }
    session.out.send(link, Buffer.concat(messages));
    return false;
  }

  /** An internal query has returned this error. Returns whether `link.filter` now hides it from the session. */
  recover(link: NodeLink, error: Uint8Array): boolean {
    const onError = this.#onError;
    this.#onError = undefined;
    if (onError === undefined || this.#state !== "running" || link.lost || link.hasFailed)
      return false;
    // pg_cancel_backend() is meant for the client's statement. Only the text distinguishes it from a timeout.
    if (fieldOf(error, "M")?.endsWith("due to user request")) return false;
    const { ports, out } = this.#session;
    ports.recorder.internalQueryFailed?.(link, error);
    onError.fallback();
    if (onError.method === "none") return false;
    const recovery = new QueryRecovery(link, onError.method);
    link.filter = recovery;
    out.send(link, recovery.request);
    return true;
  }

  /** Runs `sql` within the segment, which a simple query would end. `done` is called on success. */
  run(link: NodeLink, sql: string, done: () => void): void {
    this.#session.observer?.toNode(link.id, sql);
    this.#expect(link, { kind: "internal_query", failed: () => {}, onResult: done });
    this.#session.out.send(link, runInternal(sql));
  }

  /**
   * Sends a query in the same write as the client's last message. Nothing waits for the response.
   * Call `markLeftover` after an error.
   */
  piggyback(
    link: NodeLink,
    sql: string,
    onResult: (values: readonly (string | null)[] | undefined) => void,
  ): void {
    const { observer, responses, out } = this.#session;
    observer?.toNode(link.id, sql);
    this.#clear(link);
    for (const kind of [...runKinds, "Sync"] as const) {
      const pending = responses.expectInternal(kind, link);
      if (kind === "Execute")
        pending.collect = (row) => onResult(this.#session.router.decodeRow(row));
    }
    out.append(link, Buffer.concat([runInternal(sql), syncMessage]));
  }

  /** A failed internal statement may still be prepared on this node. */
  markLeftover(link: NodeLink): void {
    this.#leftovers = writableSet(this.#leftovers);
    this.#leftovers.add(link);
  }

  /** Called on connection release. Returns whether an internal statement may still exist there. */
  released(link: NodeLink): boolean {
    return this.#leftovers.size > 0 && this.#leftovers.delete(link);
  }

  /** Returns whether the cancelled message is waiting for an internal query or a retry. */
  onCancel(): boolean {
    const { responses, router } = this.#session;
    const awaitsRetry = router.session.isRetrying && responses.at(0)?.visibility === "nothing";
    if (this.#state === "running" || awaitsRetry) this.#state = "cancelled";
    return this.#state === "cancelled";
  }

  /**
   * Call when no responses are pending. Returns whether a cancel request missed the internal query
   * and must fail the waiting message.
   */
  takeCancelled(): boolean {
    const isCancelled = this.#state === "cancelled";
    this.#state = "none";
    return isCancelled;
  }

  failed(link: NodeLink, marker: QueryMarker): void {
    this.#state = "none";
    this.markLeftover(link);
    this.#session.ports.recorder.waits.clear();
    this.#session.cache?.onLookupFailed();
    marker.failed();
  }

  #isFree(link: NodeLink): boolean {
    const session = this.#session;
    return session.responses.empty && session.nodes.mayFollow(link);
  }

  /** Queues the responses to `runInternal`. Returns the Execute's. */
  #expect(link: NodeLink, marker: QueryMarker): PendingResponse {
    const { responses } = this.#session;
    this.#clear(link);
    const expect = (kind: "Parse" | "Bind" | "Execute" | "Close") =>
      responses.expectInternal(kind, link, marker, "errors");
    expect("Parse");
    expect("Bind");
    const response = expect("Execute");
    // In a transaction the portal would outlive its statement and block reuse of the name.
    expect("Close");
    expect("Close");
    return response;
  }

  #clear(link: NodeLink): void {
    if (!this.#leftovers.delete(link)) return;
    const { responses, out } = this.#session;
    for (let i = 0; i < 2; i++) responses.expectInternal("Close", link);
    out.send(link, closeInternal);
  }

  #modelLink(lookups: readonly CatalogLookup[]): NodeLink {
    const { router, responses, primaryLink } = this.#session;
    const link = responses.links[modelQueryNode(router, lookups)];
    return link === undefined || link.skipping || link.status === FAILED ? primaryLink : link;
  }
}

/** Whether a lookup on a standby would take the transaction's snapshot before the freshness check. */
const mayTakeStaleSnapshot = (router: SessionRouter): boolean =>
  router.fence !== undefined && router.lookups.snapshotIsOld;

/** A mere poll uses the standby on which the session reads, which keeps serving while the primary is down. */
function modelQueryNode(router: SessionRouter, lookups: readonly CatalogLookup[]): NodeId {
  if (mayTakeStaleSnapshot(router)) return router.routedPrimary;
  const { loadBalanceNode, session, modelNode } = router;
  const isReading = session.status === "I" || (session.block.isMovable && !session.writing);
  const pollsStandby = isReading && router.replaysWal && router.catalog.model.isOnlyDue(lookups);
  return pollsStandby && loadBalanceNode !== undefined ? loadBalanceNode : modelNode;
}
