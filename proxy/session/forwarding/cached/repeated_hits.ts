/**
 * Serves query cache hits for requests that are byte-identical to an earlier one from any client. A
 * hit leaves the session unchanged, so state checks are skipped while `Responses.isSteady` holds.
 * The general path, `CachedResponses`, decodes the messages.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { CachedResult } from "../../../cache/result_store.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import type { Extended } from "../extended.ts";

/** A request just served from the query cache on the general path. */
type CacheHit = {
  /** The entire received chunk. */
  readonly bytes: Uint8Array;
  readonly sql: string;
  readonly analysis: StatementAnalysis;
  /** The statement of a Bind. */
  readonly statement: Prepared | undefined;
  readonly result: CachedResult;
};

export class RepeatedHits {
  readonly #session: SessionContext;
  readonly #extended: Extended;

  constructor(session: SessionContext, extended: Extended) {
    this.#session = session;
    this.#extended = extended;
  }

  /** Requires that `StatelessRequests.isIdle` was true before the response. */
  record({ bytes, sql, analysis, statement, result }: CacheHit): void {
    const { responses, cache } = this.#session;
    responses.enterSteadyState();
    if (cache === undefined) return;
    const cached = cache.requests.find(bytes);
    const identity = statement?.identity ?? "";
    if (cached?.result === result && cached.analysis === analysis && cached.identity === identity)
      return;
    cache.requests.add({ bytes, sql, analysis, name: statement?.name, identity, result });
  }

  /** Returns whether the request was served from the cache. */
  respond(bytes: Uint8Array): boolean {
    const { responses, cache, router, ports } = this.#session;
    if (!responses.isSteady || !responses.empty || responses.clientFull) return false;
    const cached = cache?.requests.find(bytes);
    if (cache === undefined || cached === undefined) return false;
    const { name, analysis, sql } = cached;
    if (ports.blocks?.errorFor(cached) !== undefined) return false;
    const { statements } = this.#extended.names;
    if (name !== undefined) {
      const statement = statements.parsed(name);
      if (statement === undefined || statement.hasNoParse) return false;
      if (!cache.isCurrent(statement)) return false;
      if (statement.identity !== cached.identity) return false;
    }
    const node = router.stateless.cachedNode(analysis);
    const respond = node === undefined ? undefined : cache.cachedResponse(cached, node);
    if (respond === undefined) return false;
    if (name === undefined) statements.delete("");
    ports.recorder.statement(sql);
    responses.toClient(respond);
    return true;
  }
}
