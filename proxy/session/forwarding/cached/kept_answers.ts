/**
 * Serves requests from the query cache: a simple query, or one extended-protocol statement from
 * Parse or Bind to Sync.
 */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { readyForQuery } from "../../../../core/wire/backend.ts";
import { KeptResult } from "../../../cache/result_store.ts";
import type { SessionCache } from "../../cache/session_cache.ts";
import type { SessionContext } from "../../handler/ports.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import { takesSnapshot } from "../../protocol/effects.ts";
import { byteText, endOfText, text } from "../../protocol/messages.ts";
import { endOfFrame } from "../../protocol/server_frames.ts";
import { type StatementRequest, statementRequestAt } from "../../protocol/statement_request.ts";
import { Prepared } from "../../statements/statements.ts";
import type { Extended } from "../extended.ts";
import type { Outcome } from "../fast_path/plain_requests.ts";
import { RepeatedHits } from "./repeated_hits.ts";

const idleSize = readyForQuery("I").length;

export class KeptAnswers {
  readonly #session: SessionContext;
  readonly #extended: Extended;
  readonly repeated: RepeatedHits;
  /** Chunk offset of the end of the last request served. */
  end = 0;

  constructor(session: SessionContext, extended: Extended) {
    this.#session = session;
    this.#extended = extended;
    this.repeated = new RepeatedHits(session, extended);
  }

  /** Whether this is a stateless read in an idle session, so that its route can be cached. */
  isQuietFor(facts: StatementFacts): boolean {
    const { plain } = this.#extended;
    return plain.isPlainRead(facts) && plain.isQuiet;
  }

  /**
   * Tries to serve a Query from the cache. `message` is set if the Query filled its chunk and the
   * session is idle.
   */
  query(
    cache: SessionCache,
    facts: StatementFacts,
    sql: string,
    links: readonly NodeLink[],
    message: Uint8Array | undefined,
  ): "answered" | "pass" | "stall" {
    const [link] = links;
    if (link === undefined || links.length > 1 || !this.#session.replies.empty) return "pass";
    const found = cache.look({ facts, sql, key: sql, values: "", link, protocol: "simple" });
    if (found === "pass" || found === "stall") return found;
    this.#session.ports.notes.statement(sql);
    this.#extended.querySent(facts);
    this.#answer(found.bytes);
    if (message !== undefined && found instanceof KeptResult)
      this.repeated.note({ bytes: message, sql, facts, statement: undefined, result: found });
    return "answered";
  }

  /**
   * Tries to serve an extended-protocol batch from the cache. A hit sets `end` to the end of the
   * Sync.
   */
  unit(bytes: Uint8Array, at: number): Outcome {
    const session = this.#session;
    const { cache, replies, router } = session;
    if (cache === undefined || !replies.empty || session.segment.discarding) return "usual";
    const unit = statementRequestAt(bytes, at);
    const statement = unit?.isLimited === false ? this.#statementOf(unit, bytes) : undefined;
    if (unit === undefined || statement === undefined) return "usual";
    const { facts, sql } = statement;
    if (facts.statement.kind !== "select" || !cache.isCurrent(statement)) return "usual";
    const isQuiet = this.isQuietFor(facts);
    const route = isQuiet
      ? router.plain.decide(facts, sql, "extended")
      : router.decide(facts, sql, "extended");
    if (route.kind === "ask") {
      this.#extended.questions.first(route, "extended", takesSnapshot(facts, "Parse"));
      return "asks";
    }
    const [link, another] = route.kind === "nodes" ? session.nodes.linksOf(route.nodes) : [];
    if (link === undefined || another !== undefined) return "usual";
    const values = byteText(bytes, unit.valuesAt, unit.bindEnd);
    const parts = `${unit.parse === undefined ? "" : "P"}${unit.describes ? "D" : ""}`;
    const key = `${sql}\0${parts}\0${statement.parameterTypes}\0${values}`;
    const found = cache.look({ facts, sql, key, values, link, protocol: "extended" });
    if (found === "stall") return "asks";
    if (found === "pass") {
      cache.listen();
      return "usual";
    }
    session.ports.notes.statement(sql);
    this.#answered(unit, statement);
    this.#observe(bytes, at, unit.end);
    this.end = unit.end;
    this.#answer(found.bytes);
    if (isQuiet && at === 0 && unit.end === bytes.length && found instanceof KeptResult)
      this.repeated.note({ bytes, sql, facts, statement, result: found });
    return "sent";
  }

  /** The batch's statement, if the query cache may serve it now. */
  #statementOf(unit: StatementRequest, bytes: Uint8Array): Prepared | undefined {
    const { names } = this.#extended;
    const { transaction, segment, router, cache } = this.#session;
    if (transaction.isOpen || segment.isOpen) return undefined;
    const { parse, nameAt, valuesAt } = unit;
    const name = text(bytes, nameAt, valuesAt - 1);
    if (names.owns("S", name)) return undefined;
    if (parse === undefined) {
      const known = names.statements.parsed(name);
      return known?.state === "confirmed" && !known.hasNoParse ? known : undefined;
    }
    const sqlEnd = endOfText(bytes, parse.at + 6, parse.end);
    if (sqlEnd < 0) return undefined;
    const sql = router.sqlIn(bytes, parse.at + 6, sqlEnd);
    const statement = new Prepared({
      name: "",
      sql,
      facts: router.facts(sql),
      message: bytes.slice(parse.at, parse.end),
      links: [],
      why: "read",
      serial: names.nextSerial(),
    });
    statement.origin = "cache";
    statement.state = "confirmed"; // a node had parsed the statement when the result was stored
    cache?.parsed(statement);
    return statement;
  }

  /** No server received these messages, so a later Bind must prepare the statement on its node. */
  #answered({ parse }: StatementRequest, statement: Prepared): void {
    const { names } = this.#extended;
    if (parse !== undefined) names.statements.set("", statement);
    names.portals.delete("");
    names.own?.clearPortals();
  }

  /** Skips the first message, which the observer has already seen. */
  #observe(bytes: Uint8Array, from: number, to: number): void {
    const { observer } = this.#session;
    if (observer === undefined) return;
    for (let at = endOfFrame(bytes, from); at < to; ) {
      const end = endOfFrame(bytes, at);
      observer.fromClient(bytes, at, end);
      at = end;
    }
  }

  /** Sends a cached response. It is stored with an idle ReadyForQuery. */
  #answer(bytes: Uint8Array): void {
    const { replies, transaction } = this.#session;
    if (!transaction.isOpen) {
      replies.toClient(bytes);
      return;
    }
    replies.toClient(bytes.subarray(0, -idleSize));
    replies.ready();
  }
}
