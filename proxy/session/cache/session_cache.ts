/**
 * The query cache for one session. Results are looked up before a message is sent. On a cacheable
 * miss, the response is recorded as it is forwarded. `SessionChanges` reports the session's writes.
 *
 * The cache key covers everything that can affect the rows: database, role, all session settings as
 * reported by the server, SQL, and bound values with their formats. Missing metadata is first
 * queried on the session's connection; without it nothing is cached.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  type CacheHint,
  cacheHintOf,
  concernsConstants,
  isSteadyText,
  isSteadyValue,
  mayHaveStrings,
} from "../../../core/sql/analysis/cache_facts.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { undoesPart } from "../../../core/sql/analysis/transaction_end.ts";
import { isReadable } from "../../../core/sql/syntax/parse_tree.ts";
import type { CachedDatabase, Reads } from "../../cache/cached_database.ts";
import { FreshReads } from "../../cache/fresh_reads.ts";
import type { KeptRequest, KeptRequests } from "../../cache/kept_requests.ts";
import type { QueryCache } from "../../cache/query_cache.ts";
import type { KeptResult, ResultSpace } from "../../cache/result_store.ts";
import type { Fetched, SharedResults } from "../../cache/shared_results.ts";
import type { ServerKey } from "../../cache/standby_progress.ts";
import { type ReadingSession, StrictReads } from "../../cache/strict_reads.ts";
import type { ReadMark } from "../../cache/table_versions.ts";
import type { FreshnessQuestions } from "../../routing/freshness.ts";
import type { Protocol } from "../../routing/route.ts";
import type { DueResponse, NodeLink } from "../protocol/due_response.ts";
import { commitOf } from "../protocol/transaction_ends.ts";
import type { Prepared } from "../statements/statements.ts";
import { type Asker, CacheKnowledge } from "./cache_knowledge.ts";
import { CommitQuestions } from "./commit_questions.ts";
import { RecordedAnswer } from "./recorded_answer.ts";
import { type CachedSession, SessionChanges } from "./session_changes.ts";

export interface CacheWorld {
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
  readonly readConsistency: Config["read_consistency"];
  noteHit(sql: string): void;
}

/** A statement whose result is looked up. */
export type Lookup = {
  readonly facts: StatementFacts;
  readonly sql: string;
  /** Identifies the statement among all others with the same settings. */
  readonly key: string;
  /** The bound values as the client has sent them. */
  readonly values: string;
  readonly link: NodeLink;
  readonly protocol: Protocol;
};

/** A shared cache request for one message, and its result. */
type Fetch = { readonly key: string; answer: Fetched | undefined };

/** A cached response, from this process or from the shared cache. */
export type Found = Pick<KeptResult, "bytes">;

export class SessionCache {
  readonly #world: CacheWorld;
  readonly #cache: QueryCache;
  readonly #database: CachedDatabase;
  readonly #session: CachedSession;
  readonly #ask: Asker;
  readonly #known: CacheKnowledge;
  readonly #changes: SessionChanges;
  /** The session has changed settings in a transaction that may not be committed. */
  #unsettledHere = false;
  /** A read of this transaction was served from the cache, so no server has seen it. */
  #readUnseen = false;
  /** Counts reported changes of settings that affect how literals are parsed, such as TimeZone. */
  #styles = 0;
  #recorded: RecordedAnswer | undefined;
  #fetch: Fetch | undefined;
  #isOver = false;
  #asksPrimary = false;
  /**
   * The backend PID running the pending statement. In transaction pooling a lost connection belongs
   * to no session.
   */
  #writer = 0;
  /** Undefined while `read_consistency` is `eventual`. */
  readonly freshness: FreshReads | StrictReads | undefined;
  readonly #behindCommit: CommitQuestions;

  constructor(world: CacheWorld, session: CachedSession, ask: Asker) {
    this.#world = world;
    this.#cache = world.cache;
    this.#database = world.cache.versions.database(world.database);
    this.#session = session;
    this.#ask = ask;
    this.#known = new CacheKnowledge(world.cache, this.#database, session, ask, (link) =>
      this.#serverOf(link),
    );
    this.#changes = new SessionChanges(world.cache, this.#database, session);
    for (const link of session.replies.links) if (link !== undefined) this.connected(link);
    const { readConsistency: scope } = world;
    if (scope !== "eventual") this.freshness = this.#newFreshness(scope);
    this.#behindCommit = new CommitQuestions(this.#cache, session, this.#changes, ask.aside);
  }

  #newFreshness(scope: "session" | "global" | "strict"): FreshReads | StrictReads {
    const session: ReadingSession = {
      serverOf: (node) => this.#serverOf(this.#session.replies.links[node]),
      openSince: (node) => this.#openSince(this.#session.replies.links[node]),
      tellsPosition: (node) => {
        const link = this.#session.replies.links[node];
        return link !== undefined && this.#tellsPosition(link);
      },
      mayAsk: () => this.#session.replies.empty,
      mayReadCatalogs: () => this.#session.router.catalog.catalogAccess.isGranted,
      uncommitted: () => this.#changes.uncommitted,
      keepsSnapshot: () => this.#session.router.questions.snapshotIsOld,
    };
    const cache = this.#cache;
    if (scope === "strict") return new StrictReads(cache, session);
    return new FreshReads({ cache, database: this.#database, scope, session });
  }

  /** Whether results are stored. Otherwise the cache only records changes. */
  get keepsResults(): boolean {
    return this.#cache.keepsResults;
  }

  /** Whether each read must be looked up, or announced to other pgpools. */
  get mustSeeReads(): boolean {
    return this.#cache.keepsResults || this.#cache.shared !== undefined;
  }

  /** The session has a new connection to this node. */
  connected(link: NodeLink): void {
    this.#openSince(link);
    this.#known.spaces[link.id] = undefined;
  }

  #serverOf(link: NodeLink | undefined): ServerKey {
    return (link && this.#world.serverIdOf(link)) ?? this.#openSince(link);
  }

  /** When the connection was opened, on the clock of `StandbyProgress`. */
  #openSince(link: NodeLink | undefined): number {
    if (link === undefined) return Number.POSITIVE_INFINITY;
    return this.#cache.standbys.since(this.#world.connectionOf(link));
  }

  // ---------------------------------------------------------------- lookup

  /**
   * Returns the cached response, "pass" to forward the message, or "stall" to retry it after an
   * internal query. Call only for a single-node message with no responses pending.
   */
  look(lookup: Lookup): Found | "pass" | "stall" {
    if (!this.keepsResults) return "pass";
    this.#drop();
    const { facts, protocol } = lookup;
    const { cache } = facts;
    if (facts.statement.kind !== "select" || facts.multiStatement) return "pass";
    const hint = cacheHintOf(lookup.sql);
    const wanted = hint === "force" ? cache.mayForce : cache.mayKeep && hint === "none";
    if (!wanted && cache.functions.length === 0) return "pass";
    const known = this.#isOpen(protocol);
    if (known !== "open") return known;
    if (!wanted) return this.#known.verdict(facts, hint, protocol) === "stall" ? "stall" : "pass";
    const space = this.#known.spaceOf(lookup.link);
    if (space === "unknown")
      return this.#known.askAll([{ kind: "settings" }], protocol, lookup.link);
    if (space === undefined) return "pass";
    const shadowed = this.#known.isShadowed(facts, protocol);
    if (shadowed !== false) return shadowed;
    if (this.#known.mustRenew(lookup.link))
      return this.#known.askAll([{ kind: "database" }], protocol);
    const result = this.#cache.find(space, lookup.key);
    if (result !== undefined) return this.#hit(result, lookup.sql);
    const verdict = this.#known.verdict(facts, hint, protocol);
    if (verdict === "stall") return "stall";
    return verdict === "never" ? "pass" : this.#consider(lookup, hint, space, verdict);
  }

  /** Whether the session may currently read from and write to the cache. */
  #isOpen(protocol: Protocol): "open" | "pass" | "stall" {
    const { replies, router, transaction, primaryLink } = this.#session;
    if (replies.clientFull || primaryLink.lost || primaryLink.inSegment) return "pass";
    // The session may still be on a former primary, which lacks some writes.
    if (primaryLink.id !== router.primary) return "pass";
    const { told, isolation, failed } = transaction;
    if (told === "E" || !this.#changes.none) return "pass";
    if (told === "I") return "open";
    if (failed) return "pass";
    if (isolation === "unknown")
      return this.#ask.catalog([{ kind: "isolation" }], protocol) || "stall";
    return isolation === "read_committed" ? "open" : "pass";
  }

  /** Requests that were served from the local cache. */
  get requests(): KeptRequests {
    return this.#cache.requests;
  }

  /** The cached response to a repeated request, if valid for this session and node. */
  again({ result, sql, facts }: KeptRequest, node: NodeId): Uint8Array | undefined {
    const cache = this.#cache;
    const known = this.#known.spaces[node];
    if (known?.space !== result.space || cache.coarseNow >= known.until) return undefined;
    if (this.#known.mayBeShadowed(facts)) return undefined;
    return cache.store.use(result, cache.clock) ? this.#hit(result, sql).bytes : undefined;
  }

  #hit<F extends Found>(found: F, sql: string): F {
    this.#cache.hits++;
    this.#world.noteHit(sql);
    this.freshness?.sawPrimary(); // the result may be newer than a standby
    this.freshness?.answered(); // routed to a standby, but not sent there
    if (this.#session.transaction.isOpen) this.#readUnseen = true;
    return found;
  }

  // ---------------------------------------------------------------- storing

  /** Checks the shared cache, then decides whether to record the response. */
  #consider(
    { key, sql, values, link, protocol }: Lookup,
    hint: CacheHint,
    space: ResultSpace,
    reads: Reads,
  ): Found | "pass" | "stall" {
    // memcached keys cannot distinguish queries that differ only in bytes of another encoding.
    if (!isReadable(key)) return "pass";
    if (hint !== "force" && !(isSteadyText(sql) && isSteadyValue(values))) return "pass";
    const mark = this.#cache.versions.begin(reads);
    if (mark === undefined) return "pass";
    let stamps: readonly Uint8Array[] | undefined;
    if (this.#cache.shared !== undefined) {
      const fetched = this.#fetched(this.#cache.shared, this.#cache.sharedKey(space, key), mark);
      if (fetched === "stall") return "stall";
      if (fetched.kind === "none") return "pass";
      if (fetched.kind === "hit") return this.#hit(fetched, sql);
      ({ stamps } = fetched);
    }
    if (link !== this.#session.primaryLink) {
      const step = this.#showsAll(link, mark, protocol);
      if (step !== "yes") return step;
    }
    this.#recorded = new RecordedAnswer(this.#cache, { space, key, mark, link, stamps });
    return "pass";
  }

  /** Returns "stall" until the shared cache responds. */
  #fetched(shared: SharedResults, key: string, mark: ReadMark): Fetched | "stall" {
    const asked = this.#fetch;
    if (asked?.key === key) {
      if (asked.answer === undefined) return "stall";
      this.#fetch = undefined;
      return asked.answer;
    }
    if (!shared.isReady) return { kind: "none" };
    const fetch: Fetch = { key, answer: undefined };
    this.#fetch = fetch;
    void shared.fetch(key, mark.reads.dependencies).then((answer) => {
      // Another session may have run DDL meanwhile; if so, decide again.
      if (this.#cache.versions.holds(mark)) fetch.answer = answer;
      else if (this.#fetch === fetch) this.#fetch = undefined;
      if (!this.#isOver) this.#session.resume();
    });
    return "stall";
  }

  /** Whether the node has replayed all changes known to the cache. */
  #showsAll(link: NodeLink, { changedAt }: ReadMark, protocol: Protocol): "yes" | "pass" | "stall" {
    const { standbys } = this.#cache;
    if (standbys.shows(this.#serverOf(link), changedAt, this.#openSince(link))) {
      return "yes";
    }
    if (!this.#tellsPosition(link)) return "pass";
    const next = standbys.next(this.#serverOf(link), changedAt);
    if (next === "nothing") return "pass";
    if (next === "replayed") return this.#known.askAll([{ kind: "replayed" }], protocol, link);
    return this.#known.askAll([{ kind: "position" }], protocol);
  }

  /** Whether the position in the WAL shows how far this node has replayed. */
  #tellsPosition(link: NodeLink): boolean {
    const { router, primaryLink } = this.#session;
    if (!this.#known.mayQueryPositions) return false;
    return router.replaysWal && Math.min(...[link, primaryLink].map(this.#world.majorOf)) >= 10;
  }

  /** Queries standby progress for routing. The message is retried afterwards. */
  askFreshness(asked: FreshnessQuestions | "ahead", protocol: Protocol): void {
    if (asked === "ahead") {
      const { waits } = this.#session.ports.notes;
      waits.begin();
      this.freshness?.whenEven(() => {
        waits.end();
        this.#session.resume();
      });
      return;
    }
    const { questions, node } = asked;
    const link = node === undefined ? undefined : this.#session.replies.links[node];
    this.#known.askAll(questions, protocol, link);
  }

  /** Called when a failed lookup has failed its statement. */
  questionFailed(): void {
    this.freshness?.readFailed();
    this.#session.router.catalog.catalogAccess.doubt();
  }

  /** Call just before sending a statement that missed the cache. */
  listen(): void {
    if (this.#recorded !== undefined) this.#session.replies.tap = this.#tap;
  }
  readonly #tap = (bytes: Uint8Array): void => {
    if (this.#recorded?.add(bytes) === false) this.#drop();
  };

  /** Sets the pending response that ends the recording. */
  follow(due: DueResponse): void {
    if (this.#recorded?.follow(due) === false) this.#drop();
  }

  #drop(): void {
    if (this.#recorded === undefined) return;
    this.#recorded = undefined;
    this.#session.replies.tap = undefined;
  }

  /** Stores the response if it was recorded. */
  settled(due: DueResponse): void {
    const recorded = this.#recorded;
    if (recorded?.endsWith(due) !== true) return;
    this.#drop();
    if (!due.failed && !due.interrupted && this.#changes.none) recorded.store();
  }

  // ---------------------------------------------------------------- session events

  /**
   * Whether a statement may be sent now; otherwise it is retried. Undefined means unknown effects.
   */
  mayGo(facts: StatementFacts | undefined): boolean {
    return this.#changes.mayGo(facts);
  }

  /** Must be called before each statement is sent to a server. */
  sent(facts: StatementFacts, links: readonly NodeLink[]): void {
    const mayWrite = links.includes(this.#session.primaryLink);
    if (mayWrite) this.#goesToPrimary();
    else if (changesNothing(facts) && this.#changes.none) return;
    if (facts.cache.unsettles || facts.setsHere !== "nothing") this.#unsettle(facts.multiStatement);
    else if (this.#changes.natureOf(facts) !== "reads") this.#unsettle(false);
    // A change of settings since the savepoint, or in the transaction, may be undone.
    if (this.#unsettledHere && (commitOf(facts) !== "none" || undoesPart(facts.statement))) {
      this.#known.spaces.length = 0;
    }
    // A function or trigger may change a setting, or create a temporary table under a name that the session has already read.
    if (this.keepsResults && mayWrite && this.#changes.mayRunCode(facts)) {
      this.#unsettle(facts.multiStatement);
      this.#session.router.catalog.forgetTemporaries();
    }
    this.#changes.sent(facts, mayWrite);
    this.#behindCommit.sent(facts);
  }

  /**
   * Called after a message that may commit was sent to `links`; `end` is its end offset in the
   * chunk. A check for orphaned writers takes priority, leaving the WAL position to the next read.
   */
  askPosition(links: readonly NodeLink[], end: number): void {
    const questions = this.#behindCommit;
    if (!questions.mayFollow(links) || questions.askForWriters(end)) return;
    const isUseful = this.freshness instanceof FreshReads && this.#cache.standbys.isOutdated;
    if (isUseful && this.#hasStandby()) questions.askPosition(end);
  }

  #hasStandby(): boolean {
    const { primaryLink, replies } = this.#session;
    const isOther = (link: NodeLink | undefined) => link !== undefined && link !== primaryLink;
    return replies.links.some(isOther) && this.#tellsPosition(primaryLink);
  }

  #goesToPrimary(): void {
    this.#asksPrimary = true;
    this.#writer = this.#world.pidOf(this.#session.primaryLink);
  }

  /** The client calls a function by its OID. */
  sentUnknown(): void {
    this.#goesToPrimary();
    this.#unsettle(false);
    if (this.keepsResults) this.#session.router.catalog.forgetTemporaries();
    this.#changes.sentUnknown();
  }

  /** Incremented by DDL in this database. */
  get definitions(): number {
    return this.#database.generation;
  }

  parsed(statement: Prepared): void {
    statement.definitions = this.definitions;
    statement.styles = this.#styles;
  }

  /**
   * Whether parsing the SQL again would give the same statement, so that it may share results with
   * other clients.
   */
  isCurrent({ definitions, styles, sql }: Prepared): boolean {
    return definitions === this.definitions && (styles === this.#styles || !mayHaveStrings(sql));
  }

  /** `isMultiStatement`: one statement may change settings while another begins a transaction. */
  #unsettle(among: boolean): void {
    this.#known.spaces.length = 0;
    if (among || this.#session.transaction.isOpen || !this.#session.replies.empty)
      this.#unsettledHere = true;
  }

  /** A server has reported a changed setting. `name` is given for the primary's reports, which the client gets. */
  parameterChanged(link: NodeLink, name: string | undefined): void {
    if (name !== undefined && concernsConstants(name)) this.#styles++;
    this.#known.spaces[link.id] = undefined;
  }

  /**
   * Called when no responses are pending. If the transaction has ended, its changes are committed.
   */
  drained(): void {
    this.freshness?.answered();
    const { primaryLink, transaction } = this.#session;
    if (primaryLink.inSegment) return; // the following Sync will commit the work of the segment
    const isOver = !transaction.isOpen;
    this.#behindCommit.drained(isOver);
    if (this.#asksPrimary) this.freshness?.sawPrimary();
    this.#asksPrimary = false;
    if (!isOver) return;
    this.freshness?.transactionEnded();
    if (this.#unsettledHere) this.#known.spaces.length = 0;
    this.#unsettledHere = false;
    this.#readUnseen = false;
  }

  /**
   * The connection to the primary was lost, or the session ends. The result of running statements is
   * unknown until the server process has ended.
   */
  abandoned(): void {
    this.#drop();
    this.#changes.abandoned(this.#writer);
  }

  ended(): void {
    this.abandoned();
    this.#isOver = true;
    this.#changes.ended();
  }

  /**
   * Returns and clears whether a read of this transaction was served from the cache. PostgreSQL
   * rejects certain statements after a read.
   */
  takeUnseen(): boolean {
    const unseen = this.#readUnseen;
    this.#readUnseen = false;
    return unseen;
  }

  /** A SELECT has succeeded on a server. */
  noteSelect(): void {
    this.#cache.selects++;
  }
}

/** Most reads call no function, and change neither data nor settings on a standby. */
const changesNothing = ({ isPlainRead, cache }: StatementFacts): boolean =>
  isPlainRead && cache.functions.length === 0;
