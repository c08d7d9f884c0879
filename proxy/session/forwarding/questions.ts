/**
 * Runs internal queries on the session's connections, in order with the client's. After an error
 * the session recovers and takes a safe route. If it cannot, the client's statement gets the error.
 */

import { emptySet, ownSet } from "../../../core/base/shared_empty.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { CatalogQuestion } from "../../routing/catalog_lookups.ts";
import type { Protocol } from "../../routing/route.ts";
import type { AskRoute } from "../../routing/routes.ts";
import type { SessionContext } from "../handler/ports.ts";
import { type DueResponse, FAILED, type NodeLink } from "../protocol/due_response.ts";
import {
  flushMessage,
  forgetOwn,
  runKinds,
  runOwn,
  syncMessage,
} from "../protocol/own_messages.ts";
import { fieldOf } from "../protocol/server_frames.ts";
import type { SessionRouter } from "../routing/router.ts";
import {
  QueryRecovery,
  type RecoveryMethod,
  recoveryMethod,
  releaseSql,
  savepointSql,
} from "./query_recovery.ts";

/**
 * Marks the last response that a simple query waits for. An earlier error becomes the query's
 * response.
 */
export const AWAITED = "awaited";

/** Marks responses to an internal query. */
export type Asking = {
  readonly kind: "ask";
  readonly protocol?: Protocol;
  failed(): void;
  answered(): void;
};

/** Marks an internal query whose error becomes the response to the client's message. */
export const askingFor = (
  { segment }: SessionContext,
  protocol: Protocol,
  answered = () => {},
): Asking => ({
  kind: "ask",
  protocol,
  failed: () => {
    if (protocol === "extended") segment.discarding = true;
  },
  answered,
});

export const isAsking = (subject: unknown): subject is Asking =>
  typeof subject === "object" && subject !== null && "kind" in subject && subject.kind === "ask";

export class Questions {
  readonly #session: SessionContext;
  /** Nodes where a failed internal statement may still be prepared. */
  #left: Set<NodeLink> = emptySet;
  /**
   * Whether a client message is waiting for an internal query. `cancelled`: a cancel request
   * arrived meanwhile.
   */
  #state: "none" | "asked" | "cancelled" = "none";
  /** How to handle an error of the pending query. */
  #onError: { readonly method: RecoveryMethod; readonly fallback: () => void } | undefined;

  constructor(session: SessionContext) {
    this.#session = session;
  }

  /**
   * Runs catalog lookups on the session's connection, which sees uncommitted objects. Always stalls
   * the statement, which is retried after the response.
   */
  catalog(questions: readonly CatalogQuestion[], protocol: Protocol, mayLook: boolean): false {
    const { nodes, primaryLink } = this.#session;
    if (nodes.unbegun?.has(primaryLink) === true) return this.#askReader(questions, protocol);
    return this.#ask(this.#linkToAsk(questions), questions, protocol, mayLook);
  }

  #ask(
    link: NodeLink,
    questions: readonly CatalogQuestion[],
    protocol: Protocol,
    mayLook: boolean,
  ): false {
    const { router } = this.#session;
    if (!this.#isFree(link)) return this.#session.waitDrained();
    // The isolation level has no safe default, and reading it needs no privilege or lock.
    const readsCatalogs = questions.some(({ kind }) => kind !== "isolation");
    return this.row(
      link,
      router.questions.sqlOf(questions, mayLook),
      protocol,
      (values) => router.questions.answered(questions, values, link.id),
      readsCatalogs ? () => router.questions.suspend() : undefined,
    );
  }

  /**
   * Queries the statement's likely node while the primary's BEGIN is deferred. A standby that
   * defaults to serializable accepts only SHOW.
   */
  #askReader(questions: readonly CatalogQuestion[], protocol: Protocol): false {
    const { router, primaryLink, ports } = this.#session;
    const isolation = questions.filter(({ kind }) => kind === "isolation");
    const node = router.loadBalanceNode;
    const reader = node === undefined ? undefined : this.#session.replies.links[node];
    if (isolation.length === 0) return this.#ask(reader ?? primaryLink, questions, protocol, true);
    const link = ports.leases?.setsIsolation === true ? primaryLink : (reader ?? primaryLink);
    return this.#ask(link, isolation, protocol, false);
  }

  /** Runs the lookups that a routing decision depends on. */
  first({ questions, freshness }: AskRoute, protocol: Protocol, mayLook: boolean): false {
    const { cache } = this.#session;
    if (freshness === undefined || cache === undefined)
      return this.catalog(questions, protocol, mayLook);
    cache.askFreshness(freshness, protocol);
    return false;
  }

  /**
   * Queries one row and passes its columns to `onResult`. On error calls `fallback`, which must let
   * the waiting statement be routed without this query.
   */
  row(
    link: NodeLink,
    sql: string,
    protocol: Protocol,
    answered: (values: readonly (string | null)[] | undefined) => void,
    fallback?: () => void,
  ): false {
    const session = this.#session;
    if (!this.#isFree(link)) return session.waitDrained();
    const { waits } = session.ports.notes;
    waits.begin();
    this.#state = "asked";
    const rows: Uint8Array[] = [];
    const asking = askingFor(session, protocol, () => {
      waits.end();
      answered(session.router.valuesIn(rows[0]));
    });
    session.observer?.toNode(link.id, sql);
    this.#onError = fallback && { method: recoveryMethod(session, link), fallback };
    const statements =
      this.#onError?.method === "savepoint" ? [savepointSql, sql, releaseSql] : [sql];
    for (const statement of statements) {
      if (statement === sql) this.#expect(link, asking).collect = (row) => rows.push(row.slice());
      else this.#expect(link, askingFor(session, protocol));
    }
    const messages = statements.map(runOwn);
    if (link.inSegment) messages.push(flushMessage);
    else {
      const subject = protocol === "simple" ? AWAITED : asking;
      session.replies.expectOwn("Sync", link, subject);
      messages.push(syncMessage);
    }
    session.out.send(link, Buffer.concat(messages));
    return false;
  }

  /** An internal query has returned this error. Returns whether `link.filter` now hides it from the session. */
  recover(link: NodeLink, error: Uint8Array): boolean {
    const onError = this.#onError;
    this.#onError = undefined;
    if (onError === undefined || this.#state !== "asked" || link.lost || link.hasFailed)
      return false;
    // pg_cancel_backend() is meant for the client's statement. Only the text distinguishes it from a timeout.
    if (fieldOf(error, "M")?.endsWith("due to user request")) return false;
    const { ports, out } = this.#session;
    ports.notes.internalQueryFailed?.(link, error);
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
    this.#expect(link, { kind: "ask", failed: () => {}, answered: done });
    this.#session.out.send(link, runOwn(sql));
  }

  /**
   * Sends a query in the same write as the client message that ends at `end`. Nothing waits for the
   * response. Call `markLeftover` after an error.
   */
  along(
    link: NodeLink,
    sql: string,
    end: number,
    answered: (values: readonly (string | null)[] | undefined) => void,
  ): void {
    const { observer, replies, out } = this.#session;
    observer?.toNode(link.id, sql);
    this.#clear(link);
    for (const kind of [...runKinds, "Sync"] as const) {
      const due = replies.expectOwn(kind, link);
      if (kind === "Execute") due.collect = (row) => answered(this.#session.router.valuesIn(row));
    }
    out.put([link], Buffer.concat([runOwn(sql), syncMessage]), end);
  }

  /** A failed internal statement may still be prepared on this node. */
  left(link: NodeLink): void {
    this.#left = ownSet(this.#left);
    this.#left.add(link);
  }

  /** Called on connection release. Returns whether an internal statement may still exist there. */
  released(link: NodeLink): boolean {
    return this.#left.size > 0 && this.#left.delete(link);
  }

  /** Returns whether the cancelled message is waiting for an internal query. */
  noteCancel(): boolean {
    if (this.#state === "asked") this.#state = "cancelled";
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

  failed(link: NodeLink, asking: Asking): void {
    this.#state = "none";
    this.left(link);
    this.#session.ports.notes.waits.forget();
    this.#session.cache?.questionFailed();
    asking.failed();
  }

  #isFree(link: NodeLink): boolean {
    const session = this.#session;
    return session.replies.empty && session.nodes.mayFollow(link.alone, link);
  }

  /** Queues the responses to `runInternal`. Returns the Execute's. */
  #expect(link: NodeLink, asking: Asking): DueResponse {
    const { replies } = this.#session;
    this.#clear(link);
    const expect = (kind: "Parse" | "Bind" | "Execute" | "Close") => {
      const due = replies.expectOwn(kind, link, asking);
      due.shows = "errors";
      return due;
    };
    expect("Parse");
    expect("Bind");
    const answer = expect("Execute");
    // In a transaction the portal would outlive its statement and block reuse of the name.
    expect("Close");
    expect("Close");
    return answer;
  }

  #clear(link: NodeLink): void {
    if (!this.#left.delete(link)) return;
    const { replies, out } = this.#session;
    for (let i = 0; i < 2; i++) replies.expectOwn("Close", link);
    out.send(link, forgetOwn);
  }

  #linkToAsk(questions: readonly CatalogQuestion[]): NodeLink {
    const { router, replies, primaryLink } = this.#session;
    const node = askedNode(router, questions);
    const link = node === undefined ? undefined : replies.links[node];
    return link === undefined || link.skipping || link.status === FAILED ? primaryLink : link;
  }
}

/**
 * The node for catalog lookups (relcache_query_target); undefined for the primary. Only the primary
 * sees uncommitted changes and temporary tables.
 */
function askedNode(
  router: SessionRouter,
  questions: readonly CatalogQuestion[],
): NodeId | undefined {
  if (!router.rules.asksReadingNode || !router.catalog.standbyKnows) return undefined;
  // The lookup would take the transaction's snapshot before the standby is known to be up to date.
  if (router.freshness !== undefined && router.questions.snapshotIsOld) return undefined;
  const own = questions.some(({ kind }) => kind !== "relation" && kind !== "function");
  return own ? undefined : router.loadBalanceNode;
}
