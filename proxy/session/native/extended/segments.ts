/**
 * The extended query protocol in native replication (manual: "Extended Query"). No response is
 * required before a Sync, Flush or Execute, so pgpool batches messages up to one of these. If the
 * segment continues, the batch runs in an internal transaction that ends at the client's Sync. This
 * lets pgpool end every batch with an internal Sync.
 */
import { isAdminStatement } from "../../../../core/reports/show/multi_statement.ts";
import type { RouteReason } from "../../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { frameOf } from "../../../../core/wire/frame.ts";
import { readsCopyData } from "../../../protocol/effects.ts";
import { closeOf, describeOf, syncMessage } from "../../../protocol/internal_messages.ts";
import {
  closeComplete,
  cstringEnd,
  invalidString,
  parseComplete,
  text,
} from "../../../protocol/messages.ts";
import { isAllowedWhenAborted } from "../../../protocol/transaction_ends.ts";
import {
  areSameColumns,
  columnsChanged,
  columnsOf,
  mayChangeColumns,
} from "../../statements/columns.ts";
import { alreadyPrepared } from "../../statements/internal_statements.ts";
import { Portal } from "../../statements/statements.ts";
import type { Destination } from "../destinations.ts";
import { Exchange } from "../exchange.ts";
import { commitsInternal } from "../node_requests.ts";
import type { Replica } from "../replica.ts";
import type { Script, Values } from "../scripts.ts";
import { Batch } from "./batch.ts";
import {
  type BatchMessage,
  boundWith,
  closeIfUnnamed,
  internalMessage,
  parseAndDescribe,
  ReplicatedStatement,
  sameNodes,
  unknownNameMessage,
} from "./segment_messages.ts";
import type { SegmentsHost } from "./segments_host.ts";
import { StatementCopies } from "./statement_copies.ts";

type BindTarget = { readonly replicas: readonly Replica[]; readonly why: RouteReason };

export class Segments {
  readonly #session: SegmentsHost;
  readonly copies: StatementCopies;
  readonly batch: Batch;

  constructor(session: SegmentsHost) {
    this.#session = session;
    this.copies = new StatementCopies(session);
    this.batch = new Batch(session, this.copies);
  }

  get isPending(): boolean {
    return !this.batch.isEmpty;
  }

  runPending(): Script {
    return this.batch.runPending();
  }

  // ---------------------------------------------------------------- messages

  *parse(raw: Uint8Array): Script {
    const session = this.#session;
    const { router, names, destinations } = session;
    const nameEnd = cstringEnd(raw, 5, raw.length);
    const sqlEnd = cstringEnd(raw, nameEnd + 1, raw.length);
    if (sqlEnd < 0) return session.violation(invalidString);
    const name = text(raw, 5, nameEnd);
    const sql = router.decodeSql(raw, nameEnd + 1, sqlEnd);
    const analysis = router.analysis(sql);
    const { standardStrings, encoding } = router;
    const isNew = !names.statements.isTaken(name);
    if (yield* this.batch.flushBefore(isNew ? { analysis, sql } : undefined)) return;
    // The batched statements may have changed how SQL is decoded.
    if (router.standardStrings !== standardStrings || router.encoding !== encoding)
      return yield* this.parse(raw);
    if (isAdminStatement(analysis) || names.deallocatedInternal(analysis) !== undefined) {
      return yield* this.#parseInternal(name, analysis, sql);
    }
    if (name !== "" && names.isInternal("S", name))
      return yield* this.#reject(alreadyPrepared(name));
    if (analysis.reason === "unparsable") session.ports.recorder.unparsable(sql);
    const known = names.statements.parsedNamed(name) ?? this.copies.preparedBySql(name);
    if (known !== undefined) {
      // Such a statement is parsed even in a failed transaction, where a node that lacks the old
      // one could not prepare it.
      const isParsed = isAllowedWhenAborted(analysis) || analysis.statement.kind === "empty";
      if (isParsed && session.group.failed && !known.isOnAll(this.copies.holdersOf(known)))
        return yield* this.#reject(alreadyPrepared(name));
      // PostgreSQL will report that the name exists. The old statement stays.
      const why = "prepared_statement";
      const pending = { bytes: raw, label: "Parse", statement: known, why } as const;
      yield* this.batch.add(pending, this.copies.holdersOf(known));
      // The Parse must fail before a Bind is routed as one of the old statement, which may be a COMMIT.
      return yield* this.runPending();
    }
    const destination =
      destinations.tryDecide(analysis, sql, "extended", this.batch.takesSnapshots) ??
      (yield* this.#decide(analysis, sql));
    if (destination === undefined) return;
    if (destination.kind === "unknown") return yield* this.#reject(destination.error);
    const links = destination.kind === "proxy" ? this.#main() : destination.replicas;
    const why = destination.kind === "proxy" ? "read" : destination.why;
    this.copies.reprepareExecuted(analysis);
    // Copies the message, as a view would keep the whole received chunk in memory.
    const message = name === "" ? raw : raw.slice();
    const serial = names.nextSerial();
    const statement = new ReplicatedStatement({ name, sql, analysis, message, links, why, serial });
    const mapPosition = statement.rewrite(destinations.rewriting(analysis, sql, links));
    statement.rewriteDeps = router.rewriter.dependenciesOf(analysis);
    statement.locks = destinations.locks(analysis, sql, links);
    const { parse: bytes = message, constants: lookup } = statement;
    const pending = { bytes, lookup, label: "Parse", statement, why, mapPosition } as const;
    yield* this.batch.add(pending, links, () => names.parse(statement));
  }

  /** Catalog lookups run after the batched statements. Undefined if those failed. */
  *#decide(analysis: StatementAnalysis, sql: string): Script<Destination | undefined> {
    // The portal lookup must see a Bind that is still in the batch.
    if (this.#session.destinations.mayNamePortal(analysis)) yield* this.runPending();
    if (!this.batch.isAtStart) yield* this.batch.flushBefore();
    if (this.#session.discarding) return undefined;
    return yield* this.#session.destinations.decide(analysis, sql, "extended");
  }

  *bind(raw: Uint8Array): Script {
    const session = this.#session;
    const { names } = session;
    const portalEnd = cstringEnd(raw, 5, raw.length);
    const nameEnd = cstringEnd(raw, portalEnd + 1, raw.length);
    if (nameEnd < 0) return session.violation(invalidString);
    const portalName = text(raw, 5, portalEnd);
    const name = text(raw, portalEnd + 1, nameEnd);
    if (yield* this.batch.flushBefore(names.statements.parsed(name))) return;
    if (names.isInternal("S", name)) return yield* this.#handleInternal(raw);
    names.internal?.deletePortal(portalName);
    const statement = names.statements.parsed(name) ?? this.copies.preparedBySql(name);
    if (statement === undefined) {
      yield* this.batch.add(unknownNameMessage(raw, "Bind", "S", name), this.#main());
      return;
    }
    const target = yield* this.#bindTarget(statement);
    if (target === undefined || session.discarding) return;
    const { replicas, why } = target;
    const rejection = yield* this.#changedColumns(statement, replicas);
    if (rejection !== undefined) return yield* this.#reject(rejection);
    if (statement.constants !== undefined) yield* this.#refreshConstants(statement, replicas);
    const { added } = statement;
    const lookup = added && {
      expressions: added.expressions,
      apply: (values: Values) => boundWith(raw, added.first, values),
    };
    const pending = { bytes: raw, lookup, label: "Bind", statement, why } as const;
    if (portalName !== "" && (yield* this.#isDuplicatePortal(portalName, pending))) return;
    yield* this.batch.add(pending, replicas, () =>
      names.bind(new Portal(portalName, statement, replicas, why, 0)),
    );
  }

  /** The SQL embeds values from the main node as literals, so each execution needs a new Parse. */
  *#refreshConstants(statement: ReplicatedStatement, replicas: readonly Replica[]): Script {
    if (this.batch.parseOf(statement) !== undefined || this.#session.group.failed) return;
    const { name, message, constants: lookup } = statement;
    yield* this.batch.add(internalMessage(closeOf(name)), replicas);
    yield* this.batch.add({ ...internalMessage(message), lookup }, replicas);
  }

  /**
   * A portal of this name may still be open, and only the nodes that have it would reject the Bind.
   * Try the Bind on one of them; if it succeeds, close the new portal without the client noticing.
   */
  *#isDuplicatePortal(name: string, bind: BatchMessage): Script<boolean> {
    const session = this.#session;
    const portal = session.names.portals.get(name);
    if (portal === undefined || portal.isOpen === "no") return false;
    const holder = session.group.alive(portal.links).slice(0, 1);
    if (holder.length === 0) return false;
    yield* this.batch.add({ ...bind, portal, isInternal: true }, holder);
    yield* this.batch.add(internalMessage(closeOf(name, "P")), holder);
    yield* this.runPending();
    return session.discarding;
  }

  /**
   * Returns an error if preparing the statement on another node would change its result columns
   * (see `ColumnCheck`).
   */
  *#changedColumns(
    statement: ReplicatedStatement,
    replicas: readonly Replica[],
  ): Script<Uint8Array | undefined> {
    const { group } = this.#session;
    const { name, parse, on, analysis } = statement;
    if (parse === undefined || !mayChangeColumns(analysis) || group.failed) return undefined;
    const missing = replicas.find((each) => !on.includes(each));
    const holder = missing && group.members.find((each) => on.includes(each));
    if (missing === undefined || holder === undefined) return undefined;
    yield* this.batch.runPendingBefore(statement);
    if (this.#session.discarding) return undefined;
    const described = describeOf(name);
    const reported = holder.send(new Exchange("buffered"), Buffer.concat([described, syncMessage]));
    const found = missing.send(new Exchange("buffered"), parseAndDescribe(parse));
    yield "responses";
    if (reported.error !== undefined) return reported.error;
    const [before, now] = [reported, found].map(({ buffered }) => {
      const last = buffered.at(-1);
      return last && columnsOf(last);
    });
    // When the node cannot parse the statement, it will report that at the Bind.
    const isSame = found.error !== undefined || areSameColumns(before, now, false);
    return isSame ? undefined : columnsChanged;
  }

  /**
   * The nodes for a Bind: those of the Parse if that was just sent, otherwise those that routing chooses
   * now.
   */
  *#bindTarget(statement: ReplicatedStatement): Script<BindTarget | undefined> {
    const { destinations } = this.#session;
    const parsed = this.batch.parseOf(statement);
    if (parsed !== undefined) return { replicas: this.batch.replicasOf(parsed), why: parsed.why };
    const { analysis, sql } = statement;
    const destination =
      destinations.tryDecide(analysis, sql, "extended", this.batch.takesSnapshots) ??
      (yield* this.#decide(analysis, sql));
    if (destination === undefined) return undefined;
    if (destination.kind === "unknown") return yield* this.#reject(destination.error);
    if (destination.kind === "proxy") return { replicas: this.#main(), why: "read" };
    statement.locks = destinations.locks(analysis, sql, destination.replicas);
    this.copies.reprepareExecuted(analysis);
    if (statement.parse === undefined) statement.added = this.copies.addedBySql(statement.name);
    if (this.copies.isOutdated(statement)) {
      // The batched messages use the previous version of the statement.
      if (this.batch.references(statement)) yield* this.runPending();
      this.copies.reprepare(statement, destination.replicas);
    }
    return destination;
  }

  *describe(raw: Uint8Array): Script {
    const session = this.#session;
    const earlier = session.names.named(raw, 0, raw.length);
    if (earlier === undefined) return session.violation(invalidString);
    if (yield* this.batch.flushBefore(earlier.portal?.statement ?? earlier.statement)) return;
    // Responses received meanwhile may have removed the name.
    const target = session.names.named(raw, 0, raw.length) ?? earlier;
    const { portal, kind, name } = target;
    if (session.names.isInternal(kind, name)) return yield* this.#handleInternal(raw);
    const statement = target.statement ?? this.#bySql(kind, name);
    const replicas = statement ? this.copies.holdersOf(statement) : (portal?.links ?? this.#main());
    // A Describe joins the batch if it needs the same nodes. Otherwise it goes to the node whose
    // response is forwarded.
    const isJoined = this.isPending && sameNodes(replicas, this.batch.replicas);
    const isKnown = statement !== undefined || portal !== undefined;
    yield* this.batch.add(
      {
        ...{ bytes: raw, label: undefined, statement, portal, why: "read" },
        closeFirst: isKnown ? undefined : closeIfUnnamed(kind, name),
        firstHiddenParam: statement?.added?.first,
      },
      isJoined ? replicas : replicas.slice(0, 1),
    );
  }

  *execute(raw: Uint8Array): Script {
    const session = this.#session;
    const { names, group } = session;
    const nameEnd = cstringEnd(raw, 5, raw.length - 4); // the row limit follows the name
    if (nameEnd < 0) return session.violation(invalidString);
    const name = text(raw, 5, nameEnd);
    if (yield* this.batch.flushBefore(names.portals.get(name)?.statement)) return;
    if (names.isInternal("P", name)) return yield* this.#handleInternal(raw);
    const portal = names.portals.get(name);
    // The internal transaction is committed before such an Execute, so the portal must be confirmed
    // first.
    const commits =
      portal !== undefined && group.internal && commitsInternal(portal.statement.analysis);
    if (commits) yield* this.runPending();
    if (session.discarding) return;
    if (portal === undefined || (commits && portal.isOpen === "no")) {
      // It may be a cursor from DECLARE, which exists on all nodes.
      const replicas = name === "" ? this.#main() : group.members;
      const executes = this.copies.unknownStatement(name);
      return yield* this.batch.add(
        { ...unknownNameMessage(raw, "Execute", "P", name), executes },
        replicas,
      );
    }
    const { statement, why } = portal;
    const links = statement.analysis.cursor ? yield* this.#holdersFor(portal) : portal.links;
    if (links === undefined) return;
    const pending = { bytes: raw, label: "Execute", statement, portal, why } as const;
    yield* this.batch.add({ ...pending, executes: statement }, links);
    if (session.discarding) return;
    names.executeSent(name);
    session.onSent(statement.analysis, statement.sql, false);
    // The client may send COPY data at once, and the server ignores a Sync before them.
    if (readsCopyData(statement.analysis)) yield* this.runPending();
  }

  /**
   * The nodes for a statement that names a cursor. The portal of a read may have taken that name
   * since the Bind.
   */
  *#holdersFor({
    statement: { analysis, sql },
    links,
  }: Portal<ReplicatedStatement, Replica>): Script<readonly Replica[] | undefined> {
    const { destinations, group } = this.#session;
    if (!sameNodes(group.alive(links), group.members) || !destinations.mayNamePortal(analysis))
      return links;
    const destination = yield* this.#decide(analysis, sql);
    if (destination?.kind === "unknown") return yield* this.#reject(destination.error);
    return destination?.kind === "proxy" ? links : destination?.replicas;
  }

  *close(raw: Uint8Array): Script {
    const session = this.#session;
    const { names, group } = session;
    const earlier = names.named(raw, 0, raw.length);
    if (earlier === undefined) return session.violation(invalidString);
    // A Close may follow whatever an empty statement may follow.
    if (yield* this.batch.flushBefore({ analysis: session.router.analysis(""), sql: "" })) return;
    const target = names.named(raw, 0, raw.length) ?? earlier;
    const { portal, kind, name } = target;
    if (names.isInternal(kind, name)) return yield* this.#handleInternal(raw);
    const statement = target.statement ?? this.#bySql(kind, name);
    const pending = { bytes: raw, label: undefined, statement, why: "read" } as const;
    const known = statement ? this.copies.holdersOf(statement) : portal?.links;
    if (known !== undefined) {
      yield* this.batch.add(pending, known, () => names.close(kind, name));
    } else if (name === "" || group.failed) {
      yield* this.runPending();
      if (!session.discarding) session.toClient(closeComplete);
    } else yield* this.batch.add(pending, group.members);
  }

  /** `hasNextRequest`: the next segment has arrived, including its Sync. */
  *sync(hasNextRequest: boolean): Script {
    const { group, names } = this.#session;
    const batch = this.batch;
    if (hasNextRequest && batch.deferBegin(this.sync(false))) return;
    const end = this.#endSegment();
    if ((this.#session.hasNextRequest || batch.hasInFlight) && batch.mayPipelineSegment)
      yield* batch.pipeline(end);
    else yield* batch.hasInFlight ? batch.afterInFlight(end) : end;
    if (!group.inTransaction) names.transactionEnded();
  }

  *#endSegment(): Script {
    const session = this.#session;
    const { group, router, lastCommit } = session;
    const reported = this.isPending && (yield* this.batch.run(true));
    session.discarding = false;
    if (!reported) {
      const analysis = this.batch.lastAnalysis;
      const error = yield* session.coordinator.finish("extended", lastCommit);
      if (error !== undefined) {
        session.toClient(error);
        session.onDone(analysis ?? router.analysis(""), true, group.members);
      }
      session.ready();
    }
    router.onReady(router.transaction.reportedStatus);
  }

  #main(): readonly Replica[] {
    return this.#session.group.members.slice(0, 1);
  }

  #bySql(kind: "S" | "P", name: string): ReplicatedStatement | undefined {
    return kind === "S" ? this.copies.preparedBySql(name) : undefined;
  }

  // ---------------------------------------------------------------- internal statements

  *#parseInternal(name: string, analysis: StatementAnalysis, sql: string): Script {
    const session = this.#session;
    yield* this.runPending();
    if (session.discarding) return;
    const error = session.internalResponses.parse(name, sql, analysis, session.group.failed);
    if (error !== undefined) return yield* this.#reject(error);
    session.toClient(parseComplete);
  }

  *#handleInternal(raw: Uint8Array): Script {
    const session = this.#session;
    yield* this.runPending();
    if (session.discarding) return;
    const response = yield* session.destinations.withLookups(() =>
      session.internalResponses.response(frameOf(raw), session.group.failed),
    );
    switch (response.kind) {
      case "unknown":
        return yield* this.#reject(response.error);
      case "error":
        return yield* this.#reject(response.response);
      case "broken":
        return session.violation(response.why);
      case "done":
        session.toClient(response.bytes);
    }
  }

  /** A failed Parse of the unnamed statement destroys the previous one. */
  *rejectStatement(error: Uint8Array, replacesUnnamed: boolean): Script {
    yield* this.runPending();
    if (replacesUnnamed && !this.#session.discarding) this.#session.names.statements.delete("");
    yield* this.#reject(error);
  }

  /**
   * Sends a pgpool error. The segment's earlier work is in the same transaction, so it is rolled
   * back.
   */
  *#reject(error: Uint8Array): Script<undefined> {
    const session = this.#session;
    yield* this.runPending();
    if (session.discarding) return undefined;
    yield* session.group.fail(error);
    session.onDone(session.router.analysis(""), true, session.group.members);
    session.discarding = true;
    return undefined;
  }
}
