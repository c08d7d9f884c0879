/** Runs simple queries and function calls in native replication. */

import type { TextPart } from "../../../core/admin/in_text.ts";
import type { ProxyReason, RouteReason } from "../../../core/routing/reasons.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import {
  leavesBlockOpen,
  mayPrecedeSnapshot,
  needsParts,
  partsBeforeSnapshot,
  partsBehindDefinitions,
  type QueryPart,
  queryParts,
} from "../../../core/sql/analysis/query_parts.ts";
import { mayUseDefaults } from "../../../core/sql/analysis/replicated_facts.ts";
import type { InsertLock } from "../../../core/sql/rewrite/insert_lock.ts";
import {
  literals,
  placeBefore,
  type Rewriting,
  withLiterals,
} from "../../../core/sql/rewrite/rewrite.ts";
import type { Protocol } from "../../routing/route.ts";
import { anyWriteSql, mayReadCopyData } from "../protocol/effects.ts";
import {
  cancelled,
  noEndOfText,
  type PlaceOf,
  placeBehind,
  queryMessage,
  WHOLE_SIZE_MAX,
  withPlace,
} from "../protocol/messages.ts";
import type { StatementText } from "../statements/statement_ahead.ts";
import type { AskingFailed, Destination } from "./destinations.ts";
import { answerEarly } from "./early_answers.ts";
import { leadsInBlock, needsNoOrder, opens } from "./extended/batch_rules.ts";
import type { Segments } from "./extended/segments.ts";
import type { SegmentsHost } from "./extended/segments_host.ts";
import { LargeObjects } from "./large_objects.ts";
import { looksAtData } from "./node_requests.ts";
import { preludeOf } from "./prelude.ts";
import type { Replica } from "./replica.ts";
import type { Asked, Outcome, Script, Values } from "./scripts.ts";

const none: readonly never[] = [];
const simpleUnit = {
  protocol: "simple",
  executes: true,
  last: true,
  lasting: true,
  along: undefined,
  numbered: none,
  before: () => undefined,
  parameters: undefined,
} as const;
const notRun: Outcome = { failed: true, completed: 0, untold: undefined, readyTold: false };

/** A simple query, and what it needs on its nodes. */
export type NodeQuery = {
  readonly raw: Uint8Array;
  readonly sql: string;
  readonly facts: StatementFacts;
  readonly why: RouteReason;
  /** The main node is the first one. */
  readonly replicas: readonly Replica[];
  readonly rewriting: Rewriting | undefined;
  readonly locks: readonly InsertLock[];
  /**
   * Set if the SQL is part of the client's query string, following `before`. `isInBlock`:
   * PostgreSQL runs the whole string in one block, which affects statements such as LOCK or VACUUM.
   */
  readonly part?: {
    readonly before: string;
    readonly isLast: boolean;
    readonly isInBlock: boolean;
  };
};

/**
 * Whether the main node gets the original SQL and a timestamp request in one write. This works
 * inside a transaction, where all statements share one timestamp.
 */
export const isAskedAlong = ({ rewriting, facts }: NodeQuery): boolean =>
  rewriting?.steady === true && facts.inBlock === "undone";

/**
 * The number of CommandComplete messages forwarded, which come from the first node that is not
 * lost.
 */
const statementsHeard = (asked: readonly Asked[]): number =>
  asked.find(({ exchange }) => !exchange.lost)?.exchange.statementsHeard ?? 0;

export class ReplicatedQueries {
  readonly #session: SegmentsHost;
  readonly #segments: Segments;
  readonly #largeObjects: LargeObjects;

  constructor(session: SegmentsHost, segments: Segments) {
    this.#session = session;
    this.#segments = segments;
    this.#largeObjects = new LargeObjects(session.group);
  }

  /** Runs a Query that is followed by a complete segment. A BEGIN is batched with that segment. */
  *queryBeforeSegment(raw: Uint8Array): Script {
    const { router, group, names } = this.#session;
    if (
      this.#segments.batch.isAtStart &&
      raw.length <= WHOLE_SIZE_MAX &&
      raw[raw.length - 1] === 0
    ) {
      const sql = router.sqlIn(raw, 5, raw.length - 1);
      const facts = router.facts(sql);
      if (opens(facts, group)) {
        names.querySent(facts, false);
        this.#session.noteSent(facts, sql);
        const next = this.#segments.batch.isEmpty ? this.#session.nextStatement : undefined;
        if (next && leadsInBlock(next) && answerEarly(this.#session, { facts, sql }, raw)) return;
        const way = { why: "replicated", replicas: group.members } as const;
        const alone = this.run({ raw, sql, facts, ...way, rewriting: undefined, locks: none });
        return yield* this.#segments.batch.addBegin({ facts, sql }, alone);
      }
    }
    yield* this.query(raw);
  }

  /** `originalSql`: the client's SQL, if pgpool has changed it. */
  *query(raw: Uint8Array, said?: string): Script {
    const { router, destinations, names, own } = this.#session;
    const isLong = raw.length > WHOLE_SIZE_MAX;
    const sql = isLong
      ? router.beginningIn(raw, 5, raw.length)
      : router.sqlIn(raw, 5, raw.length - 1);
    if (raw[raw.length - 1] !== 0) {
      this.#session.violation(noEndOfText);
      return;
    }
    const { batch } = this.#segments;
    const factsOf = () => (isLong ? router.factsOfBeginning(sql) : router.facts(sql));
    const { encoding } = router;
    if (!batch.isEmpty) yield* batch.runPending({ facts: factsOf(), sql });
    if (this.#session.discarding) return;
    if (router.encoding !== encoding) return yield* this.query(raw, said);
    const facts = factsOf();
    const withCommands = said === undefined && !isLong ? own.partsOf(sql, facts) : undefined;
    if (withCommands !== undefined) return yield* this.#answerParts(withCommands, sql, facts);
    const parts = this.#cut(sql, facts);
    if (parts.length > 1) return yield* this.#runParts({ sql, facts }, parts, said);
    const way =
      destinations.decideAtOnce(facts, sql, "simple") ?? (yield* this.#decide(facts, sql));
    if (way.kind === "unknown") return yield* this.#answer(way, facts);
    if (way.kind === "proxy" || names.ownDeallocated(facts) !== undefined) {
      const refused = this.#session.group.failed ? "failed_transaction" : undefined;
      const why = way.kind === "proxy" ? way.why : refused;
      yield* this.#reply(why, sql, facts);
      return;
    }
    const query = this.#queryFor(raw, sql, facts, way);
    this.#session.noteSent(facts, said ?? sql, !isLong);
    if (batch.isEmpty && answerEarly(this.#session, query, raw)) return;
    const run = this.run(query);
    const [first] = way.replicas;
    const isInPipeline = this.#session.isFollowed || batch.isBehindOthers;
    if (
      isInPipeline &&
      needsNoOrder(query, this.#session.group) &&
      batch.mayReadAhead(way.replicas)
    )
      yield* batch.readAhead(run, first);
    else yield* batch.isEmpty ? run : batch.behindOthers(run, first);
  }

  /** Catalog lookups wait for in-flight reads. */
  *#decide(facts: StatementFacts, sql: string): Script<Destination> {
    const { batch } = this.#segments;
    if (!batch.isAtStart) yield* batch.hearAhead();
    return yield* this.#session.destinations.decide(facts, sql, "simple");
  }

  #cut(sql: string, facts: StatementFacts): readonly QueryPart[] {
    const { router, group, names } = this.#session;
    if (!facts.multiStatement || group.internal) return none;
    // Do not split: internal statement names reach the nodes only within a multi-statement query.
    if (names.statements.ownNamesIn(facts).length > 0) return none;
    const status = router.transaction.told;
    const context = { status, factsOf: (part: string) => router.facts(part) };
    const areSeveral = group.members.length > 1;
    let parts: readonly QueryPart[] = [{ from: 0, to: sql.length }];
    const lacksSnapshot =
      group.isSnapshotMode && !group.hasSnapshot && leavesBlockOpen(facts, sql, status);
    if (areSeveral && (lacksSnapshot || needsParts(facts, sql, status)))
      parts = queryParts(sql, context);
    else if (!group.hasSnapshot && mayPrecedeSnapshot(facts, status))
      parts = partsBeforeSnapshot(sql, context);
    if (!areSeveral || !mayUseDefaults(facts)) return parts;
    return parts.flatMap((part) => partsBehindDefinitions(sql, part, context.factsOf));
  }

  /** Runs each part of a query string on all nodes before the next one, up to the first error. */
  *#runParts(whole: StatementText, parts: readonly QueryPart[], said = whole.sql): Script {
    const session = this.#session;
    const { router, group, destinations } = session;
    const cancelsBefore = group.cancels.ofClient;
    session.forgetNextRequest();
    yield* this.#segments.batch.hearAhead();
    session.ports.notes.statement(said);
    const isOneBlock = whole.facts.inBlock === "undone";
    for (const [index, { from, to, isInBlock = isOneBlock }] of parts.entries()) {
      const sql = whole.sql.slice(from, to);
      const facts = router.facts(sql);
      const way = yield* destinations.decide(facts, sql, "simple");
      if (way.kind === "unknown") return yield* this.#answer(way, facts);
      if (group.cancels.ofClient > cancelsBefore)
        return yield* this.#answer({ kind: "unknown", error: cancelled }, facts);
      // All nodes run a whole query string, also its reads, which may have effects that pgpool cannot see.
      const nodes = { why: "multi_statement", replicas: group.members } as const;
      const part = {
        before: whole.sql.slice(0, from),
        isLast: index === parts.length - 1,
        isInBlock,
      };
      const query = this.#queryFor(queryMessage(sql), sql, facts, nodes);
      router.noteSent(facts);
      const hasFailed = yield* this.#run({ ...query, part }, none);
      if (hasFailed || session.isClientGone) return;
    }
  }

  #queryFor(
    raw: Uint8Array,
    sql: string,
    facts: StatementFacts,
    { why, replicas }: Pick<NodeQuery, "why" | "replicas">,
  ): NodeQuery {
    const { destinations, names, group } = this.#session;
    names.querySent(facts, group.failed);
    this.#segments.copies.renewExecuted(facts);
    const rewriting = destinations.rewriting(facts, sql, replicas);
    const locks = destinations.locks(facts, sql, replicas);
    return { raw, sql, facts, why, replicas, rewriting, locks };
  }

  /** Runs a query on its nodes. The fast path has already sent it to those in `sent`. */
  *run(query: NodeQuery, sent: readonly Replica[] = none): Script {
    yield* this.#run(query, sent);
  }

  /** Returns whether the query has failed. */
  *#run(query: NodeQuery, sent: readonly Replica[]): Script<boolean> {
    const { raw, sql, facts, why, replicas, rewriting, locks, part } = query;
    const last = part?.isLast ?? true;
    let message = raw;
    let placeOf: PlaceOf | undefined;
    const question = rewriting && {
      asked: rewriting.asked,
      answer: (values: Values) => {
        message = queryMessage(withLiterals(sql, rewriting, values));
        placeOf = (place) => placeBefore(sql, rewriting, literals(values), place);
      },
    };
    const isSteady = isAskedAlong(query);
    const prelude = preludeOf({
      group: this.#session.group,
      protocol: "simple",
      locks,
      questions: question === undefined || isSteady ? [] : [question],
    });
    const asked: Asked[] = [];
    const outcome = yield* this.#session.runs.run(
      {
        ...simpleUnit,
        sql,
        facts: part?.isInBlock ? { ...facts, inBlock: "undone" } : facts,
        last,
        looks: looksAtData(facts),
        repeatable: facts.destination === "either",
        prelude,
        along: isSteady ? question?.answer : undefined,
        numbered: locks,
        message: () => message,
        before: (replica) => this.#segments.copies.carried(facts, sql, replica),
        note: (replica, exchange) => {
          asked.push({ replica, exchange });
          const changed = part === undefined ? placeOf : placeBehind(part.before, placeOf);
          if (changed !== undefined) exchange.instead = (error) => withPlace(error, changed);
          if (!sent.includes(replica)) this.#session.ports.notes.sent(replica, "", sql, facts, why);
        },
      },
      replicas,
    );
    const { copies } = this.#segments;
    if (outcome.failed)
      copies.doneBeforeError(query, outcome.lostAfter ?? statementsHeard(asked), asked);
    if (last || outcome.failed) {
      const isRefused = yield* this.#conclude(facts, outcome, replicas, "simple");
      if (isRefused && !outcome.failed)
        copies.doneBeforeError(query, Number.POSITIVE_INFINITY, asked);
    } else {
      if (outcome.untold !== undefined) this.#session.toClient(outcome.untold);
      this.#session.queryDone(facts, false, replicas);
    }
    return outcome.failed;
  }

  *functionCall(raw: Uint8Array): Script {
    yield* this.#segments.runPending();
    if (this.#session.discarding) return;
    const facts = this.#session.router.facts(anyWriteSql);
    const replicas = this.#session.group.members;
    let message = raw;
    const numbered = yield* this.#largeObjects.preludeOf(raw, replicas, (bytes) => {
      message = bytes;
    });
    const outcome = yield* this.#session.runs.run(
      {
        ...simpleUnit,
        protocol: "extended", // an internal Query would destroy the client's unnamed statement
        sql: "function call",
        facts,
        looks: true,
        repeatable: false,
        prelude: numbered,
        message: () => message,
        note: () => {},
      },
      replicas,
    );
    yield* this.#conclude(facts, outcome, replicas, "extended");
  }

  /**
   * Ends the internal transaction and sends ReadyForQuery. Returns whether ending it failed on a
   * node.
   */
  *#conclude(
    facts: StatementFacts,
    { failed, untold, readyTold }: Outcome,
    replicas: readonly Replica[],
    protocol: Protocol,
  ): Script<boolean> {
    let error: Uint8Array | undefined;
    if (!readyTold) {
      // The router is not notified of DDL until below. COPY may have consumed the Sync or Flush
      // after the Query.
      const mustWait = facts.redefines !== "nothing" || mayReadCopyData(facts);
      const last = mustWait ? undefined : this.#session.lastCommit;
      if (this.#session.group.internal) error = yield* this.#session.ends.finish(protocol, last);
      this.#session.ready(failed ? undefined : (error ?? untold));
    }
    this.#session.queryDone(facts, failed || error !== undefined, replicas);
    return error !== undefined;
  }

  *#reply(why: ProxyReason | undefined, sql: string, facts: StatementFacts): Script {
    yield* this.#segments.runPending();
    yield* this.#answer(
      yield* this.#session.destinations.known(() => this.#session.own.reply(why, sql, facts)),
      facts,
    );
  }

  /** Handles a multi-statement query that includes pgpool commands. */
  *#answerParts(parts: readonly TextPart[], sql: string, facts: StatementFacts): Script {
    yield* this.#segments.runPending();
    const answer = yield* this.#session.destinations.known(() =>
      this.#session.own.replyToParts(parts),
    );
    if (typeof answer === "string") {
      yield* this.query(queryMessage(answer), sql);
      return;
    }
    if (answer instanceof Uint8Array) this.#session.ports.notes.statement(sql);
    yield* this.#answer(answer, facts);
  }

  /** Sends an internal response to a Query, which also ends the open segment. */
  *#answer(answer: Uint8Array | AskingFailed, facts: StatementFacts): Script {
    this.#session.names.querySent(facts, this.#session.group.failed);
    if (!(answer instanceof Uint8Array)) {
      yield* this.#segments.runPending();
      yield* this.#session.group.fail(answer.error);
      yield* this.#conclude(facts, notRun, this.#session.group.members, "simple");
      return;
    }
    this.#session.toClient(answer);
    const error = yield* this.#session.ends.finish("simple", this.#session.lastCommit);
    if (error !== undefined) this.#session.toClient(error);
    this.#session.ready();
  }
}
