/**
 * The query cache for one session. Results are looked up before a message is sent. On a cacheable
 * miss, the response is recorded as it is forwarded. `SessionChanges` reports the session's writes.
 *
 * The cache key covers everything that can affect the rows: database, role, all session settings as
 * reported by the server, SQL, and bound values with their formats. Missing metadata is first
 * queried on the session's connection; without it nothing is cached.
 */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import {
  affectsLiterals,
  type CacheHint,
  cacheHintOf,
} from "../../../core/sql/analysis/cache_analysis.ts";
import { isRollbackTo } from "../../../core/sql/analysis/transaction_end.ts";
import {
  hasRelativeTime,
  isRelativeTime,
  mayHaveStrings,
} from "../../../core/sql/syntax/parse_time.ts";
import { isComparableName } from "../../../core/sql/syntax/parse_tree.ts";
import type { NodeLink, PendingResponse } from "../../protocol/pending_response.ts";
import { commitOf } from "../../protocol/transaction_ends.ts";
import type { CachedDatabase, ReadSet } from "../../query_cache/cached_database.ts";
import type { QueryCache } from "../../query_cache/query_cache.ts";
import type { CachedResult, ResultSpace } from "../../query_cache/result_store.ts";
import type { Fetched, SharedResults } from "../../query_cache/shared_results.ts";
import type { ServerKey } from "../../query_cache/standby_progress.ts";
import type { ReadMark } from "../../query_cache/table_versions.ts";
import type { Protocol } from "../../routing/route.ts";
import type { Prepared } from "../statements/statements.ts";
import { CacheMetadata, type LookupRunner } from "./cache_metadata.ts";
import { PostCommitQueries } from "./post_commit_queries.ts";
import { ResponseRecorder } from "./response_recorder.ts";
import { type CachedSession, SessionChanges } from "./session_changes.ts";

export interface CacheDeps {
  readonly cache: QueryCache;
  readonly database: string;
  /** The server process for the session on this node; 0 when it is not known. */
  pidOf(link: NodeLink): number;
  /**
   * Identifies the connection to this node. In transaction pooling, the newest one that could be
   * acquired.
   */
  connectionOf(link: NodeLink): object;
  /** `Backend.serverId` of the connection that would get a statement now. */
  serverIdOf(link: NodeLink): string | undefined;
  /** The major version of this node's server; 0 when it is not known. */
  majorOf(link: NodeLink): number;
  recordHit(sql: string): void;
}

/** A statement whose result is looked up. */
export type Lookup = {
  readonly analysis: StatementAnalysis;
  readonly sql: string;
  /** Identifies the statement among all others with the same settings. */
  readonly key: string;
  /** The bound values as the client has sent them. */
  readonly values: string;
  readonly link: NodeLink;
  readonly protocol: Protocol;
  /** The read has yet to pass the WAL fence, so a miss is looked up again afterwards. */
  readonly isBeforeFence: boolean;
};

/** A shared cache request for one message, and its result. */
type Fetch = { readonly key: string; result: Fetched | undefined };

/** A cached response, from this process or from the shared cache. */
export type CacheHit = Pick<CachedResult, "bytes">;

export class SessionCache {
  readonly #deps: CacheDeps;
  readonly #cache: QueryCache;
  readonly #database: CachedDatabase;
  readonly #session: CachedSession;
  readonly #runner: LookupRunner;
  readonly #metadata: CacheMetadata;
  readonly #changes: SessionChanges;
  /** The session has changed settings in a transaction that may not be committed. */
  #hasUncommittedSettings = false;
  /** A read of this transaction was served from the cache, so no server has seen it. */
  #hasCachedRead = false;
  /** Counts reported changes of settings that affect how literals are parsed, such as TimeZone. */
  #styleGeneration = 0;
  #recorder: ResponseRecorder | undefined;
  #fetch: Fetch | undefined;
  #isClosed = false;
  /**
   * The backend PID running the pending statement. In transaction pooling a lost connection belongs
   * to no session.
   */
  #writerPid = 0;
  readonly #postCommit: PostCommitQueries;

  constructor(deps: CacheDeps, session: CachedSession, runner: LookupRunner) {
    this.#deps = deps;
    this.#cache = deps.cache;
    this.#database = deps.cache.versions.database(deps.database);
    this.#session = session;
    this.#runner = runner;
    session.router.tracksChanges = true;
    this.#metadata = new CacheMetadata(deps.cache, this.#database, session, runner, (link) =>
      this.#serverOf(link),
    );
    this.#changes = new SessionChanges(deps.cache, this.#database, session);
    for (const link of session.responses.links) if (link !== undefined) this.onConnected(link);
    this.#postCommit = new PostCommitQueries(this.#cache, session, runner.background);
  }

  /** Whether results are stored. Otherwise the cache only records changes. */
  get cachesResults(): boolean {
    return this.#cache.cachesResults;
  }

  /** The session has a new connection to this node. */
  onConnected(link: NodeLink): void {
    this.#openSince(link);
    this.#metadata.spaces[link.id] = undefined;
  }

  #serverOf(link: NodeLink | undefined): ServerKey {
    return (link && this.#deps.serverIdOf(link)) ?? this.#openSince(link);
  }

  /** When the connection was opened, on the clock of `StandbyProgress`. */
  #openSince(link: NodeLink | undefined): number {
    if (link === undefined) return Number.POSITIVE_INFINITY;
    return this.#cache.standbys.since(this.#deps.connectionOf(link));
  }

  // ---------------------------------------------------------------- lookup

  /**
   * Returns the cached response, "pass" to forward the message, or "wait" to retry it after an
   * internal query. Call only for a single-node message with no responses pending.
   */
  lookUp(lookup: Lookup): CacheHit | "pass" | "wait" {
    if (!this.cachesResults) return "pass";
    this.#stopRecording();
    const { analysis, protocol } = lookup;
    const { cache } = analysis;
    if (analysis.statement.kind !== "select" || analysis.multiStatement) return "pass";
    const hint = cacheHintOf(lookup.sql);
    const wanted = hint === "force" ? cache.isForceCacheable : cache.isCacheable && hint === "none";
    if (!wanted && cache.functions.length === 0) return "pass";
    const state = this.#checkUsable(lookup.link, protocol);
    if (state !== "open") return state;
    if (!wanted)
      return this.#metadata.cacheability(analysis, hint, protocol) === "wait" ? "wait" : "pass";
    const space = this.#metadata.spaceOf(lookup.link);
    if (space === "unknown")
      return this.#metadata.runLookups([{ kind: "settings" }], protocol, lookup.link);
    if (space === undefined) return "pass";
    const shadowed = this.#metadata.isShadowed(analysis, protocol);
    if (shadowed !== false) return shadowed;
    if (this.#cache.currentCatalog(this.#database) === undefined) {
      const catalog = this.#metadata.catalogFor(analysis);
      if (catalog === undefined) return "pass";
      if (!("facts" in catalog)) return this.#runner.catalog(catalog, protocol) || "wait";
    }
    const result = this.#cache.find(space, lookup.key);
    if (result !== undefined) return this.#hit(result, lookup.sql);
    if (lookup.isBeforeFence) return "pass";
    const verdict = this.#metadata.cacheability(analysis, hint, protocol);
    if (verdict === "wait") return "wait";
    return verdict === "never" ? "pass" : this.#onMiss(lookup, hint, space, verdict);
  }

  /** Whether the session may currently read from and write to the cache. */
  #checkUsable(link: NodeLink, protocol: Protocol): "open" | "pass" | "wait" {
    const { responses, router, transaction, primaryLink } = this.#session;
    if (responses.clientFull || primaryLink.lost || primaryLink.inSegment) return "pass";
    // The session may still be on a former primary, which lacks some writes.
    if (primaryLink.id !== router.primary) return "pass";
    const { reportedStatus, isolation, failed } = transaction;
    if (reportedStatus === "E" || !this.#changes.isClean) return "pass";
    if (reportedStatus === "I") return "open";
    if (failed) return "pass";
    // Only the block's own server can report the settings that are part of the key.
    if (transaction.hasLocalSettings && transaction.block.node !== link.id) return "pass";
    if (isolation === "unknown")
      return this.#runner.catalog([{ kind: "isolation" }], protocol) || "wait";
    return isolation === "read_committed" ? "open" : "pass";
  }

  #hit<F extends CacheHit>(found: F, sql: string): F {
    this.#cache.hits++;
    this.#deps.recordHit(sql);
    this.#session.router.fence?.onCacheHit();
    if (this.#session.transaction.isOpen) this.#hasCachedRead = true;
    return found;
  }

  // ---------------------------------------------------------------- storing

  /** Checks the shared cache, then decides whether to record the response. */
  #onMiss(
    { key, sql, values, link, protocol }: Lookup,
    hint: CacheHint,
    space: ResultSpace,
    reads: ReadSet,
  ): CacheHit | "pass" | "wait" {
    // memcached keys cannot distinguish queries that differ only in bytes of another encoding.
    if (!isComparableName(key)) return "pass";
    if (hint !== "force" && (hasRelativeTime(sql) || isRelativeTime(values))) return "pass";
    const mark = this.#cache.versions.begin(reads);
    if (mark === undefined) return "pass";
    let stamps: readonly Uint8Array[] | undefined;
    if (this.#cache.shared !== undefined) {
      const fetched = this.#fetchShared(
        this.#cache.shared,
        this.#cache.sharedKey(space, key),
        mark,
      );
      if (fetched === "wait") return "wait";
      if (fetched.kind === "none") return "pass";
      if (fetched.kind === "hit") return this.#hit(fetched, sql);
      ({ stamps } = fetched);
    }
    if (link !== this.#session.primaryLink) {
      const step = this.#checkReplayed(link, mark, protocol);
      if (step !== "yes") return step;
    }
    this.#recorder = new ResponseRecorder(this.#cache, { space, key, mark, link, stamps });
    return "pass";
  }

  /** Returns "wait" until the shared cache responds. */
  #fetchShared(shared: SharedResults, key: string, mark: ReadMark): Fetched | "wait" {
    const request = this.#fetch;
    if (request?.key === key) {
      if (request.result === undefined) return "wait";
      this.#fetch = undefined;
      return request.result;
    }
    if (!shared.isReady) return { kind: "none" };
    const fetch: Fetch = { key, result: undefined };
    this.#fetch = fetch;
    void shared.fetch(key, mark.reads.dependencies).then((result) => {
      // Another session may have run DDL meanwhile; if so, decide again.
      if (this.#cache.versions.isValid(mark)) fetch.result = result;
      else this.#discardFetch(fetch);
      if (!this.#isClosed) this.#session.resume();
      this.#discardFetch(fetch);
    });
    return "wait";
  }

  /** A result that its own message did not use would be stale for the next one. */
  #discardFetch(fetch: Fetch): void {
    if (this.#fetch === fetch) this.#fetch = undefined;
  }

  /** Whether the node has replayed all changes known to the cache. */
  #checkReplayed(
    link: NodeLink,
    { changedAt }: ReadMark,
    protocol: Protocol,
  ): "yes" | "pass" | "wait" {
    const { standbys } = this.#cache;
    if (standbys.hasReplayed(this.#serverOf(link), changedAt, this.#openSince(link))) {
      return "yes";
    }
    if (!this.#reportsWalPosition(link)) return "pass";
    const next = standbys.nextQuery(this.#serverOf(link), changedAt);
    if (next === "nothing") return "pass";
    if (next === "replayed")
      return this.#metadata.runLookups([{ kind: "replayed" }], protocol, link);
    return this.#metadata.runLookups([{ kind: "position" }], protocol);
  }

  /** Whether the position in the WAL shows how far this node has replayed. */
  #reportsWalPosition(link: NodeLink): boolean {
    const { router, primaryLink } = this.#session;
    if (!this.#metadata.mayQueryPositions) return false;
    return router.replaysWal && Math.min(...[link, primaryLink].map(this.#deps.majorOf)) >= 10;
  }

  /** Called when a failed lookup has failed its statement. */
  onLookupFailed(): void {
    this.#session.router.catalog.catalogAccess.invalidate();
  }

  /** Call just before sending a statement that missed the cache. */
  startRecording(): void {
    if (this.#recorder !== undefined) this.#session.responses.tap = this.#tap;
  }
  readonly #tap = (bytes: Uint8Array): void => {
    if (this.#recorder?.add(bytes) === false) this.#stopRecording();
  };

  /** Sets the pending response that ends the recording. */
  track(pending: PendingResponse): void {
    if (this.#recorder?.track(pending) === false) this.#stopRecording();
  }

  #stopRecording(): void {
    if (this.#recorder === undefined) return;
    this.#recorder = undefined;
    this.#session.responses.tap = undefined;
  }

  /** Stores the response if it was recorded. */
  onResponseComplete(pending: PendingResponse): void {
    const recorder = this.#recorder;
    if (recorder?.endsWith(pending) !== true) return;
    this.#stopRecording();
    if (!pending.failed && !pending.interrupted && this.#changes.isClean) recorder.store();
  }

  // ---------------------------------------------------------------- session events

  /**
   * Whether a statement may be sent now; otherwise it is retried. Undefined means unknown effects.
   */
  maySend(analysis: StatementAnalysis | undefined): boolean {
    return this.#changes.maySend(analysis);
  }

  /** Must be called before each statement is sent. `link` is undefined if pgpool responds to it. */
  onSent(analysis: StatementAnalysis, link: NodeLink | undefined): void {
    this.#fetch = undefined; // its message has bypassed the cache
    const mayWrite = link === this.#session.primaryLink;
    if (mayWrite) this.#onSentToPrimary();
    else if (changesNothing(analysis) && this.#changes.isClean) return;
    if (analysis.cache.mayChangeSession || analysis.nodeSettingScope !== "nothing")
      this.#invalidateSettings(analysis.multiStatement);
    else if (this.#changes.functionEffect(analysis) !== "reads") this.#invalidateSettings(false);
    // A change of settings since the savepoint, or in the transaction, may be undone.
    if (
      this.#hasUncommittedSettings &&
      (commitOf(analysis) !== "none" || isRollbackTo(analysis.statement))
    ) {
      this.#metadata.spaces.length = 0;
    }
    // A function or trigger may change a setting, or create a temporary table under a name that the session has already read.
    if (this.cachesResults && mayWrite && this.#changes.mayRunCode(analysis)) {
      this.#invalidateSettings(analysis.multiStatement);
      this.#session.router.catalog.temporaries.invalidate();
    }
    this.#changes.onSent(analysis, mayWrite);
    this.#postCommit.onSent(analysis);
  }

  /** Called after a message that may commit was sent to `link`. */
  checkOrphans(link: NodeLink): void {
    if (this.#changes.areCommitting) this.#postCommit.checkOrphans(link);
  }

  #onSentToPrimary(): void {
    this.#writerPid = this.#deps.pidOf(this.#session.primaryLink);
  }

  /** The client calls a function by its OID. */
  onFunctionCall(): void {
    this.#onSentToPrimary();
    this.#invalidateSettings(false);
    if (this.cachesResults) this.#session.router.catalog.temporaries.invalidate();
    this.#changes.onFunctionCall();
  }

  /** Incremented by DDL in this database. */
  get ddlGeneration(): number {
    return this.#database.generation;
  }

  onParse(statement: Prepared): void {
    statement.ddlGeneration = this.ddlGeneration;
    statement.styleGeneration = this.#styleGeneration;
  }

  /**
   * Whether parsing the SQL again would give the same statement, so that it may share results with
   * other clients.
   */
  isCurrent({ ddlGeneration, styleGeneration, sql }: Prepared): boolean {
    return (
      ddlGeneration === this.ddlGeneration &&
      (styleGeneration === this.#styleGeneration || !mayHaveStrings(sql))
    );
  }

  /** `isMultiStatement`: one statement may change settings while another begins a transaction. */
  #invalidateSettings(isMultiStatement: boolean): void {
    this.#metadata.spaces.length = 0;
    if (isMultiStatement || this.#session.transaction.isOpen || !this.#session.responses.empty)
      this.#hasUncommittedSettings = true;
  }

  /** A server has reported a changed setting. `name` is given for the primary's reports, which the client gets. */
  parameterChanged(link: NodeLink, name: string | undefined): void {
    if (name !== undefined && affectsLiterals(name)) this.#styleGeneration++;
    this.#metadata.spaces[link.id] = undefined;
  }

  /**
   * Called when no responses are pending. If the transaction has ended, its changes are committed.
   */
  onDrained(): void {
    const { primaryLink, transaction } = this.#session;
    if (primaryLink.inSegment) return; // the following Sync will commit the work of the segment
    const isIdle = !transaction.isOpen;
    this.#postCommit.onDrained(isIdle);
    this.#changes.onDrained(isIdle);
    if (!isIdle) return;
    if (this.#hasUncommittedSettings) this.#metadata.spaces.length = 0;
    this.#hasUncommittedSettings = false;
    this.#hasCachedRead = false;
  }

  /**
   * The connection to the primary was lost, or the session ends. The result of running statements is
   * unknown until the server process has ended.
   */
  onAbandoned(): void {
    this.#stopRecording();
    this.#changes.onAbandoned(this.#writerPid);
  }

  onClosed(): void {
    this.onAbandoned();
    this.#isClosed = true;
    this.#changes.onClosed();
  }

  /**
   * Returns and clears whether a read of this transaction was served from the cache. PostgreSQL
   * rejects certain statements after a read.
   */
  takeUnseen(): boolean {
    const hadCachedRead = this.#hasCachedRead;
    this.#hasCachedRead = false;
    return hadCachedRead;
  }

  /** A SELECT has succeeded on a server. */
  recordSelect(): void {
    this.#cache.selects++;
  }
}

/** Most reads call no function, and change neither data nor settings on a standby. */
const changesNothing = ({ isStatelessRead, cache }: StatementAnalysis): boolean =>
  isStatelessRead && cache.functions.length === 0;
