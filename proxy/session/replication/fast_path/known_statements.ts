/**
 * Matches the Queries of stateless transactions by their bytes. A hit skips decoding, analysis and
 * routing, as long as the session has done nothing else (`DeferredState.epoch`).
 */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import type { Rewriting } from "../../../../core/sql/rewrite/rewrite.ts";
import { RewritingTemplate } from "../../../../core/sql/rewrite/rewrite_template.ts";
import { KNOWN_SIZE_MAX } from "../../forwarding/fast_path/known_requests.ts";
import type { RepetitionCounter } from "../../forwarding/fast_path/relayed_routes.ts";
import { LastRequest, RequestPattern } from "../../forwarding/fast_path/request_pattern.ts";
import { text } from "../../protocol/messages.ts";
import { requestKey } from "../../protocol/request_keys.ts";
import type { SegmentsHost } from "../extended/segments_host.ts";
import type { NodeQuery } from "../replicated_queries.ts";

/**
 * Patterns are cached from a client's 16th to its 48th miss, so short sessions pay nothing. The
 * cache is cleared after 256 misses.
 */
const MISSES_MIN = 16;
const MISSES_LEARNED_MAX = 48;
const MISSES_MAX = 256;

const none: readonly never[] = [];
const NEVER = -1;

/** The Queries that match one pattern. `raw` and `sql` are those of the last one. */
export class KnownStatement extends LastRequest implements NodeQuery {
  readonly form: RequestPattern;
  readonly facts: StatementFacts;
  readonly locks = none;
  /** Undefined once building a template has failed; it is not retried. */
  #pattern: Uint8Array | undefined;
  /** The epoch of the last routing decision, whose result is in the fields below. */
  period = NEVER;
  why: NodeQuery["why"];
  replicas: NodeQuery["replicas"];
  /** The catalog generation used for defaults and locks, if the statement has any. */
  generation: number | undefined;
  template: RewritingTemplate | undefined;
  /** One per replica; undefined if each statement must be reported individually. */
  counters: readonly RepetitionCounter[] | undefined;

  constructor({ raw, facts, why, replicas }: NodeQuery, pattern: Uint8Array) {
    super();
    this.form = new RequestPattern(raw, pattern);
    this.facts = facts;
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
  keepDecision({ sql, why, replicas, rewriting }: NodeQuery): boolean {
    if (this.#pattern === undefined) return false;
    this.why = why;
    this.replicas = replicas;
    this.template = rewriting && RewritingTemplate.of(this.#pattern, sql, rewriting);
    if (rewriting === undefined || this.template !== undefined) return true;
    this.period = NEVER;
    this.#pattern = undefined;
    return false;
  }
}

export class KnownStatements {
  readonly #session: SegmentsHost;
  #known: KnownStatement[] = [];
  /** The `requestKey` of each entry. */
  #keys: number[] = [];
  #misses = 0;

  constructor(session: SegmentsHost) {
    this.#session = session;
  }

  /** The entry that matches these bytes, if its route is still valid. */
  find(bytes: Uint8Array, period: number): KnownStatement | undefined {
    const known = this.#matching(bytes);
    if (known?.period !== period) return undefined;
    const { generation } = known;
    const isCurrent = generation === undefined || generation === this.#generation;
    return isCurrent ? known : undefined;
  }

  get #generation(): number {
    return this.#session.router.catalog.generation;
  }

  #matching(bytes: Uint8Array): KnownStatement | undefined {
    const keys = this.#keys;
    if (keys.length === 0 || bytes.length > KNOWN_SIZE_MAX) return undefined;
    const key = requestKey(bytes);
    for (let at = 0; at < keys.length; at++) {
      const known = keys[at] === key ? this.#known[at] : undefined;
      if (known?.form.matches(bytes)) return known;
    }
    return undefined;
  }

  /** Called after routing a statement while state updates are deferred. */
  decided(query: NodeQuery, period: number): void {
    const { raw, facts } = query;
    // String arguments of a function may name prepared statements.
    if (facts.calledFunctions.length > 0 || raw.length > KNOWN_SIZE_MAX) return;
    const known = this.#matching(raw) ?? this.#learn(query);
    if (known === undefined || !known.keepDecision(query)) return;
    known.period = period;
    const usesCatalogs = facts.fills.length > 0 || facts.inserts.length > 0;
    known.generation = usesCatalogs ? this.#generation : undefined;
    known.counters = this.#countersOf(query);
  }

  #learn(query: NodeQuery): KnownStatement | undefined {
    if (++this.#misses >= MISSES_MAX) this.forget();
    if (this.#misses < MISSES_MIN || this.#misses >= MISSES_LEARNED_MAX) return undefined;
    const pattern = this.#session.router.patternOf(query.sql);
    if (pattern === undefined) return undefined;
    const known = new KnownStatement(query, pattern);
    // A string with a backslash does not match the placeholder derived from it.
    if (!known.form.matches(query.raw)) return undefined;
    this.#known.push(known);
    this.#keys.push(requestKey(query.raw));
    return known;
  }

  #countersOf({ facts, why, replicas }: NodeQuery): RepetitionCounter[] | undefined {
    const { notes } = this.#session.ports;
    const counterOf = notes.counterOf?.bind(notes);
    if (counterOf === undefined || notes.areLogged === true) return undefined;
    return replicas.map((replica, at) => counterOf(replica, facts, why, at > 0));
  }

  /** Called once per second, since catalog entries may have expired. */
  tick(): void {
    for (const known of this.#known) if (known.generation !== undefined) known.period = NEVER;
  }

  forget(): void {
    if (this.#misses === 0) return;
    this.#known = [];
    this.#keys = [];
    this.#misses = 0;
  }
}
