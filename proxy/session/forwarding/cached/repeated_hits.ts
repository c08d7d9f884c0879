/**
 * Answers a request from the query cache that any client has sent before with the same bytes. After such an
 * answer the session is as it was before. So the next request needs no check of the session's state, as long
 * as nothing else happens to it (`Replies.isSteady`). The general way (`KeptAnswers`) reads the messages.
 */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import type { KeptResult } from "../../../cache/result_store.ts";
import type { SessionContext } from "../../handler/ports.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { Extended } from "../extended.ts";

/** A request that the query cache has just answered in the general way. */
type Answered = {
  /** All bytes that were received together. */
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

  /** May only be called when `PlainRequests.isQuiet` was true before the answer. */
  note({ bytes, sql, facts, statement, result }: Answered): void {
    const { replies, cache } = this.#session;
    replies.isSteady = true;
    if (cache === undefined) return;
    const known = cache.requests.find(bytes);
    const identity = statement?.identity ?? "";
    if (known?.result === result && known.facts === facts && known.identity === identity) return;
    cache.requests.add({ bytes, sql, facts, name: statement?.name, identity, result });
  }

  /** Whether these bytes were such a request, which has its answer now. */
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
