/**
 * Matches the Queries of stateless transactions by their bytes. A hit skips decoding, analysis and
 * routing, as long as the session has done nothing else (`DeferredState.epoch`).
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { Rewriting } from "../../../../core/sql/rewrite/rewrite.ts";
import { RewritingTemplate } from "../../../../core/sql/rewrite/rewrite_template.ts";
import { text } from "../../../protocol/messages.ts";
import { requestKey } from "../../../protocol/request_keys.ts";
import { CACHED_REQUEST_SIZE_MAX } from "../../forwarding/fast_path/fast_path_cache.ts";
import { LastRequest, RequestPattern } from "../../forwarding/fast_path/request_pattern.ts";
import type { StatementCounter } from "../../handler/ports.ts";
import type { SegmentsHost } from "../extended/segments_host.ts";
import type { NodeQuery } from "../replicated_queries.ts";

/**
 * Patterns are cached from a client's 16th to its 48th miss, so short sessions pay nothing. The
 * cache is cleared after 256 misses.
 */
const MISSES_MIN = 16;
const MISSES_CACHED_MAX = 48;
const MISSES_MAX = 256;

const none: readonly never[] = [];
const NEVER = -1;

/** The Queries that match one pattern. `raw` and `sql` are those of the last one. */
export class CachedQuery extends LastRequest implements NodeQuery {
  readonly form: RequestPattern;
  readonly analysis: StatementAnalysis;
  readonly locks = none;
  /** Undefined once building a template has failed; it is not retried. */
  #pattern: Uint8Array | undefined;
  /** The epoch of the last routing decision, whose result is in the fields below. */
  epoch = NEVER;
  why: NodeQuery["why"];
  replicas: NodeQuery["replicas"];
  /** The catalog generation used for defaults and locks, if the statement has any. */
  generation: number | undefined;
  template: RewritingTemplate | undefined;
  /** One per replica; undefined if each statement must be reported individually. */
  counters: readonly StatementCounter[] | undefined;

  constructor({ raw, analysis, why, replicas }: NodeQuery, pattern: Uint8Array) {
    super();
    this.form = new RequestPattern(raw, pattern);
    this.analysis = analysis;
    this.why = why;
    this.replicas = replicas;
    this.#pattern = pattern;
  }

  get raw(): Uint8Array {
    return this.request;
  }

  get sql(): string {
    const { request } = this;
    return text(request, 5, request.length - 1);
  }

  get rewriting(): Rewriting | undefined {
    return this.template?.rewritingOf(this.sql);
  }

  /** Returns false, permanently, if other queries of this pattern may need a different rewrite. */
  cacheDecision({ sql, why, replicas, rewriting }: NodeQuery): boolean {
    if (this.#pattern === undefined) return false;
    this.why = why;
    this.replicas = replicas;
    this.template = rewriting && RewritingTemplate.of(this.#pattern, sql, rewriting);
    if (rewriting === undefined || this.template !== undefined) return true;
    this.epoch = NEVER;
    this.#pattern = undefined;
    return false;
  }
}

export class QueryPatternCache {
  readonly #session: SegmentsHost;
  #entries: CachedQuery[] = [];
  /** The `requestKey` of each entry. */
  #keys: number[] = [];
  #misses = 0;

  constructor(session: SegmentsHost) {
    this.#session = session;
  }

  /** The entry that matches these bytes, if its route is still valid. */
  find(bytes: Uint8Array, epoch: number): CachedQuery | undefined {
    const cached = this.#matching(bytes);
    if (cached?.epoch !== epoch) return undefined;
    const { generation } = cached;
    const isCurrent = generation === undefined || generation === this.#generation;
    return isCurrent ? cached : undefined;
  }

  get #generation(): number {
    return this.#session.router.catalog.database.generation;
  }

  #matching(bytes: Uint8Array): CachedQuery | undefined {
    const keys = this.#keys;
    if (keys.length === 0 || bytes.length > CACHED_REQUEST_SIZE_MAX) return undefined;
    const key = requestKey(bytes);
    for (let at = 0; at < keys.length; at++) {
      const cached = keys[at] === key ? this.#entries[at] : undefined;
      if (cached?.form.matches(bytes)) return cached;
    }
    return undefined;
  }

  /** Called after routing a statement while state updates are deferred. */
  onRouted(query: NodeQuery, epoch: number): void {
    const { raw, analysis } = query;
    // String arguments of a function may name prepared statements.
    if (analysis.calledFunctions.length > 0 || raw.length > CACHED_REQUEST_SIZE_MAX) return;
    const cached = this.#matching(raw) ?? this.#onMiss(query);
    if (cached === undefined || !cached.cacheDecision(query)) return;
    cached.epoch = epoch;
    const usesCatalogs = analysis.fills.length > 0 || analysis.inserts.length > 0;
    cached.generation = usesCatalogs ? this.#generation : undefined;
    cached.counters = this.#countersOf(query);
  }

  #onMiss(query: NodeQuery): CachedQuery | undefined {
    if (++this.#misses >= MISSES_MAX) this.clear();
    if (this.#misses < MISSES_MIN || this.#misses >= MISSES_CACHED_MAX) return undefined;
    const pattern = this.#session.router.patternOf(query.sql);
    if (pattern === undefined) return undefined;
    const cached = new CachedQuery(query, pattern);
    // A string with a backslash does not match the placeholder derived from it.
    if (!cached.form.matches(query.raw)) return undefined;
    this.#entries.push(cached);
    this.#keys.push(requestKey(query.raw));
    return cached;
  }

  #countersOf({ analysis, why, replicas }: NodeQuery): StatementCounter[] | undefined {
    const { recorder } = this.#session.ports;
    const counterOf = recorder.counterOf?.bind(recorder);
    if (counterOf === undefined || recorder.areLogged === true) return undefined;
    return replicas.map((replica, at) => counterOf(replica, analysis, why, at > 0));
  }

  /** Called once per second, since catalog entries may have expired. */
  tick(): void {
    for (const cached of this.#entries) if (cached.generation !== undefined) cached.epoch = NEVER;
  }

  clear(): void {
    if (this.#misses === 0) return;
    this.#entries = [];
    this.#keys = [];
    this.#misses = 0;
  }
}
