/**
 * Serves query cache hits for requests that are byte-identical to an earlier one from any client. A
 * hit leaves the session unchanged, so state checks are skipped while `Responses.isSteady` holds.
 * The general path, `CachedResponses`, decodes the messages.
 */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import type { KeptResult } from "../../../cache/result_store.ts";
import type { SessionContext } from "../../handler/ports.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { Extended } from "../extended.ts";

/** A request just served from the query cache on the general path. */
type Answered = {
  /** The entire received chunk. */
  readonly bytes: Uint8Array;
  readonly sql: string;
  readonly facts: StatementFacts;
  /** The statement of a Bind. */
  readonly statement: Prepared | undefined;
  readonly result: KeptResult;
};

export class RepeatedHits {
  readonly #session: SessionContext;
  readonly #extended: Extended;

  constructor(session: SessionContext, extended: Extended) {
    this.#session = session;
    this.#extended = extended;
  }

  /** Requires that `StatelessRequests.isIdle` was true before the response. */
  note({ bytes, sql, facts, statement, result }: Answered): void {
    const { replies, cache } = this.#session;
    replies.isSteady = true;
    if (cache === undefined) return;
    const known = cache.requests.find(bytes);
    const identity = statement?.identity ?? "";
    if (known?.result === result && known.facts === facts && known.identity === identity) return;
    cache.requests.add({ bytes, sql, facts, name: statement?.name, identity, result });
  }

  /** Returns whether the request was served from the cache. */
  answer(bytes: Uint8Array): boolean {
    const { replies, cache, router, ports } = this.#session;
    if (!replies.isSteady || !replies.empty || replies.clientFull) return false;
    const known = cache?.requests.find(bytes);
    if (cache === undefined || known === undefined) return false;
    const { name, facts, sql } = known;
    const { statements } = this.#extended.names;
    if (name !== undefined) {
      const statement = statements.parsed(name);
      if (statement === undefined || statement.hasNoParse) return false;
      if (!cache.isCurrent(statement)) return false;
      if (statement.identity !== known.identity) return false;
    }
    const node = router.plain.knownNode(facts);
    const answer = node === undefined ? undefined : cache.again(known, node);
    if (answer === undefined) return false;
    if (name === undefined) statements.delete("");
    ports.notes.statement(sql);
    replies.toClient(answer);
    return true;
  }
}
