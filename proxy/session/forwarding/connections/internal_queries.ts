/**
 * Runs internal queries on the session's connections, in order with the client's. After an error
 * the session recovers and takes a safe route. If it cannot, the client's statement gets the error.
 */

import { emptySet, writableSet } from "../../../../core/base/shared_empty.ts";
import type { LookupQuery } from "../../../catalog/lookups/lookup_queries.ts";
import {
  closeInternal,
  flushMessage,
  runInternal,
  syncMessage,
} from "../../../protocol/internal_messages.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { fieldOf } from "../../../protocol/server_frames.ts";
import type { Protocol } from "../../../routing/route.ts";
import { expectResponses, sendInternal } from "../queue/internal_sends.ts";
import type { InternalWait } from "../queue/internal_wait.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { AWAITED, type QueryMarker } from "../queue/subjects.ts";
import type { SessionNodes } from "./nodes.ts";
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
    readonly internalWait: InternalWait;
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
  /** How to handle an error of the pending query. */
  #onError: { readonly method: RecoveryMethod; readonly fallback: () => void } | undefined;

  constructor(session: InternalQueriesContext) {
    this.#session = session;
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
    if (!this.mayQuery(link)) return session.waitDrained();
    const { before = [], sql, after = [] } = typeof query === "string" ? { sql: query } : query;
    const { waits } = session.ports.recorder;
    waits.begin();
    session.internalWait.restart();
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
    this.#clear(link);
    const collect = (row: Uint8Array) => rows.push(row.slice());
    const messages = statements.map((statement) => {
      const run = runInternal(statement);
      const handling =
        statement === sql
          ? { subject: marker, collect }
          : { subject: queryMarker(session, protocol) };
      expectResponses(session, link, run, { ...handling, visibility: "errors" });
      return run;
    });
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
    if (
      onError === undefined ||
      !this.#session.internalWait.isRunning ||
      link.lost ||
      link.hasFailed
    )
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
    this.#clear(link);
    const subject = { kind: "internal_query", failed: () => {}, onResult: done } as const;
    sendInternal(this.#session, link, runInternal(sql), { subject, visibility: "errors" });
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
    const { observer, out, router } = this.#session;
    observer?.toNode(link.id, sql);
    this.#clear(link);
    const messages = Buffer.concat([runInternal(sql), syncMessage]);
    const collect = (row: Uint8Array) => onResult(router.decodeRow(row));
    expectResponses(this.#session, link, messages, { collect });
    out.append(link, messages);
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

  failed(link: NodeLink, marker: QueryMarker): void {
    this.#session.internalWait.end();
    this.markLeftover(link);
    this.#session.ports.recorder.waits.clear();
    this.#session.cache?.onLookupFailed();
    marker.failed();
  }

  mayQuery(link: NodeLink): boolean {
    const session = this.#session;
    return session.responses.empty && session.nodes.mayFollow(link);
  }

  #clear(link: NodeLink): void {
    if (this.#leftovers.delete(link)) sendInternal(this.#session, link, closeInternal);
  }
}
