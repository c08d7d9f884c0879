/**
 * Serves requests from the query cache: a simple query, or one extended-protocol statement from
 * Parse or Bind to Sync.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { readyForQuery } from "../../../../core/wire/backend.ts";
import { takesSnapshot } from "../../../protocol/effects.ts";
import { cstringEnd, latin1Text, text } from "../../../protocol/messages.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { type StatementRequest, statementRequestAt } from "../../../protocol/statement_request.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import type { LookupRoute } from "../../../routing/routes.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import { Prepared } from "../../statements/statements.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { StatementLocations } from "../prepared/statement_locations.ts";
import type { CopyIn } from "../queue/copy_in.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { LookupsContext } from "../route/lookups.ts";
import { resolveRoute } from "../route/lookups.ts";
import { isIdle, isStatelessRead } from "../transactions/idle_session.ts";

type CachedResponsesContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "transaction" | "names" | "cache"
> &
  LookupsContext & {
    readonly nodes: SessionNodes;
    readonly block: TransactionBlock;
    readonly copyIn: CopyIn;
    readonly locations: StatementLocations;
    readonly segment: Segment;
  };

const idleSize = readyForQuery("I").length;

export class CachedResponses {
  readonly #session: CachedResponsesContext;

  constructor(session: CachedResponsesContext) {
    this.#session = session;
  }

  /** Whether this is a stateless read in an idle session, so that its route can be cached. */
  isIdleRead(analysis: StatementAnalysis): boolean {
    return isStatelessRead(this.#session, analysis) && isIdle(this.#session);
  }

  /**
   * The standby of an idle read that is about to pass the WAL fence. A hit needs no fence, so the
   * cache is searched first.
   */
  fencedLink({ freshness }: LookupRoute): NodeLink | undefined {
    const { router, responses } = this.#session;
    const node = freshness && freshness.step !== "reject" ? router.fence?.node : undefined;
    return node === undefined ? undefined : responses.links[node];
  }

  /** Tries to serve a Query from the cache. */
  query(
    { analysis, sql }: StatementText,
    link: NodeLink,
    isBeforeFence = false,
  ): "hit" | "pass" | "wait" {
    const { cache, responses } = this.#session;
    if (cache === undefined || !responses.empty) return "pass";
    const found = cache.lookUp({
      analysis,
      sql,
      key: sql,
      values: "",
      link,
      protocol: "simple",
      isBeforeFence,
    });
    if (found === "pass" || found === "wait") return found;
    this.#session.ports.recorder.statement(sql);
    this.#session.locations.onQuery(analysis);
    this.#respond(found.bytes);
    return "hit";
  }

  /** Tries to serve the messages from a Parse or Bind up to Sync. Returns them on a hit. */
  batch(bytes: Uint8Array, at: number): StatementRequest | "pass" | "wait" {
    const session = this.#session;
    const { cache, responses, router } = session;
    if (cache === undefined || !responses.empty || session.segment.discarding) return "pass";
    const batch = statementRequestAt(bytes, at);
    const statement = batch?.isLimited === false ? this.#statementOf(batch, bytes) : undefined;
    if (batch === undefined || statement === undefined) return "pass";
    const { analysis, sql } = statement;
    if (analysis.statement.kind !== "select" || !cache.isCurrent(statement)) return "pass";
    const isIdleRead = this.isIdleRead(analysis);
    const route = isIdleRead
      ? router.stateless.decide(analysis, sql, "extended")
      : router.decide(analysis, sql, "extended");
    const isBeforeFence = route.kind === "lookup";
    const fenced = isBeforeFence && isIdleRead ? this.fencedLink(route) : undefined;
    if (isBeforeFence && fenced === undefined) return this.#resolve(route, analysis);
    const link = route.kind === "nodes" ? session.nodes.linkTo(route.main) : fenced;
    if (link === undefined) return "pass";
    const values = latin1Text(bytes, batch.valuesAt, batch.bindEnd);
    const parts = `${batch.parse === undefined ? "" : "P"}${batch.describes ? "D" : ""}`;
    const key = `${sql}\0${parts}\0${statement.parameterTypes}\0${values}`;
    const found = cache.lookUp({
      analysis,
      sql,
      key,
      values,
      link,
      protocol: "extended",
      isBeforeFence,
    });
    if (found === "wait") return "wait";
    if (found === "pass") {
      if (isBeforeFence) return this.#resolve(route, analysis);
      cache.startRecording();
      return "pass";
    }
    session.ports.recorder.statement(sql);
    this.#updateNames(batch, statement);

    this.#respond(found.bytes);
    return batch;
  }

  #resolve(route: LookupRoute, analysis: StatementAnalysis): "wait" {
    resolveRoute(this.#session, route, "extended", takesSnapshot(analysis, "Parse"));
    return "wait";
  }

  /** The batch's statement, if the query cache may serve it now. */
  #statementOf(batch: StatementRequest, bytes: Uint8Array): Prepared | undefined {
    const { names } = this.#session;
    const { transaction, segment, router, cache } = this.#session;
    if (transaction.isOpen || segment.isOpen) return undefined;
    const { parse, nameAt, valuesAt } = batch;
    const name = text(bytes, nameAt, valuesAt - 1);
    if (names.isInternal("S", name)) return undefined;
    if (parse === undefined) {
      const known = names.statements.parsed(name);
      return known?.state === "confirmed" && !known.hasNoParse ? known : undefined;
    }
    const sqlEnd = cstringEnd(bytes, parse.at + 6, parse.end);
    if (sqlEnd < 0) return undefined;
    const sql = router.decodeSql(bytes, parse.at + 6, sqlEnd);
    const statement = new Prepared({
      name: "",
      sql,
      analysis: router.analysis(sql),
      message: bytes.slice(parse.at, parse.end),
      links: [],
      why: "read",
      serial: names.nextSerial(),
    });
    statement.origin = "cache";
    statement.confirm(); // a node had parsed the statement when the result was stored
    cache?.onParse(statement);
    return statement;
  }

  /** No server received these messages, so a later Bind must prepare the statement on its node. */
  #updateNames({ parse }: StatementRequest, statement: Prepared): void {
    const { names } = this.#session;
    if (parse !== undefined) names.statements.set("", statement);
    names.portals.delete("");
    names.internal?.clearPortals();
  }

  /** Sends a cached response. It is stored with an idle ReadyForQuery. */
  #respond(bytes: Uint8Array): void {
    const { responses, transaction } = this.#session;
    if (!transaction.isOpen) {
      responses.toClient(bytes);
      return;
    }
    responses.toClient(bytes.subarray(0, -idleSize));
    responses.sendReady();
  }
}
