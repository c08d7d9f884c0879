/**
 * The extended query protocol in native replication (manual: "Extended Query"). No response is
 * required before a Sync, Flush or Execute, so pgpool batches messages up to one of these. If the
 * segment continues, the batch runs in an internal transaction that ends at the client's Sync. This
 * lets pgpool end every batch with an internal Sync.
 */
import { isAnsweredByPgpool } from "../../../../core/admin/in_text.ts";
import type { RouteReason } from "../../../../core/routing/reasons.ts";
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { frameOf } from "../../../../core/wire/frame.ts";
import { readsCopyData } from "../../protocol/effects.ts";
import {
  closeComplete,
  endOfText,
  noEndOfText,
  parseComplete,
  text,
  WHOLE_SIZE_MAX,
} from "../../protocol/messages.ts";
import { closeOf, describeOf, syncMessage } from "../../protocol/own_messages.ts";
import { mayFollowFailure } from "../../protocol/transaction_ends.ts";
import { areSame, columnsChanged, columnsOf, mayChange } from "../../statements/columns.ts";
import { alreadyPrepared } from "../../statements/own_statements.ts";
import { Portal } from "../../statements/statements.ts";
import type { Destination } from "../destinations.ts";
import { Exchange } from "../exchange.ts";
import { commitsOwn } from "../node_requests.ts";
import type { Replica } from "../replica.ts";
import type { Script, Values } from "../scripts.ts";
import { Batch } from "./batch.ts";
import {
  boundWith,
  describeAnew,
  forgets,
  ownPending,
  type Pending,
  ReplicatedStatement,
  sameNodes,
  unknown,
} from "./segment_messages.ts";
import type { SegmentsHost } from "./segments_host.ts";
import { StatementCopies } from "./statement_copies.ts";

type Place = { readonly replicas: readonly Replica[]; readonly why: RouteReason };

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
    const nameEnd = endOfText(raw, 5, raw.length);
    const sqlEnd = endOfText(raw, nameEnd + 1, raw.length);
    if (sqlEnd < 0) return session.violation(noEndOfText);
    const name = text(raw, 5, nameEnd);
    const isLong = raw.length > WHOLE_SIZE_MAX;
    const sql = isLong
      ? router.beginningIn(raw, nameEnd + 1, sqlEnd)
      : router.sqlIn(raw, nameEnd + 1, sqlEnd);
    const facts = isLong ? router.factsOfBeginning(sql) : router.facts(sql);
    const { standardStrings, encoding } = router;
    const isNew = !isLong && !names.statements.isTaken(name);
    if (yield* this.batch.isCutOff(isNew ? { facts, sql } : undefined)) return;
    // The batched statements may have changed how SQL is decoded.
    if (router.standardStrings !== standardStrings || router.encoding !== encoding)
      return yield* this.parse(raw);
    if (isAnsweredByPgpool(facts) || names.ownDeallocated(facts) !== undefined) {
      return yield* this.#parseOwn(name, facts, sql);
    }
    if (name !== "" && names.owns("S", name)) return yield* this.#refuse(alreadyPrepared(name));
    if (!isLong && facts.reason === "unparsable") session.ports.notes.unparsable(sql);
    const known = names.statements.parsedNamed(name) ?? this.copies.madeBySql(name);
    if (known !== undefined) {
      // Such a statement is parsed even in a failed transaction, where a node that lacks the old
      // one could not prepare it.
      const isParsed = mayFollowFailure(facts) || facts.statement.kind === "empty";
      if (isParsed && session.group.failed && !known.isOnAll(this.copies.knowing(known)))
        return yield* this.#refuse(alreadyPrepared(name));
      // PostgreSQL will report that the name exists. The old statement stays.
      const why = "prepared_statement";
      const pending = { bytes: raw, label: "Parse", statement: known, why } as const;
      yield* this.batch.add(pending, this.copies.knowing(known));
      // The Parse must fail before a Bind is routed as one of the old statement, which may be a COMMIT.
      return yield* this.runPending();
    }
    const way =
      destinations.decideAtOnce(facts, sql, "extended", this.batch.takesSnapshots) ??
      (yield* this.#decide(facts, sql));
    if (way === undefined) return;
    if (way.kind === "unknown") return yield* this.#refuse(way.error);
    const links = way.kind === "proxy" ? this.#main() : way.replicas;
    const why = way.kind === "proxy" ? "read" : way.why;
    this.copies.renewExecuted(facts);
    // Copies the message, as a view would keep the whole received chunk in memory.
    const message = name === "" ? raw : raw.slice();
    const serial = names.nextSerial();
    const statement = new ReplicatedStatement({ name, sql, facts, message, links, why, serial });
    const placeOf = statement.rewrite(destinations.rewriting(facts, sql, links));
    statement.basis = router.texts.basisOf(facts);
    statement.locks = destinations.locks(facts, sql, links);
    const { parse: bytes = message, constants: question } = statement;
    const pending = { bytes, question, label: "Parse", statement, why, placeOf } as const;
    yield* this.batch.add(pending, links, () => names.parse(statement));
  }

  /** Catalog lookups run after the batched statements. Undefined if those failed. */
  *#decide(facts: StatementFacts, sql: string): Script<Destination | undefined> {
    // The portal lookup must see a Bind that is still in the batch.
    if (this.#session.destinations.mayNamePortal(facts)) yield* this.runPending();
    if (!this.batch.isAtStart) yield* this.batch.isCutOff();
    if (this.#session.discarding) return undefined;
    return yield* this.#session.destinations.decide(facts, sql, "extended");
  }

  *bind(raw: Uint8Array): Script {
    const session = this.#session;
    const { names } = session;
    const portalEnd = endOfText(raw, 5, raw.length);
    const nameEnd = endOfText(raw, portalEnd + 1, raw.length);
    if (nameEnd < 0) return session.violation(noEndOfText);
    const portalName = text(raw, 5, portalEnd);
    const name = text(raw, portalEnd + 1, nameEnd);
    if (yield* this.batch.isCutOff(names.statements.parsed(name))) return;
    if (names.owns("S", name)) return yield* this.#toOwn(raw);
    names.own?.forgetPortal(portalName);
    const statement = names.statements.parsed(name) ?? this.copies.madeBySql(name);
    if (statement === undefined) {
      yield* this.batch.add(unknown(raw, "Bind", "S", name), this.#main());
      return;
    }
    const place = yield* this.#placeOf(statement);
    if (place === undefined || session.discarding) return;
    const { replicas, why } = place;
    const refusal = yield* this.#changedColumns(statement, replicas);
    if (refusal !== undefined) return yield* this.#refuse(refusal);
    if (statement.constants !== undefined) yield* this.#renewConstants(statement, replicas);
    const { added } = statement;
    const question = added && {
      asked: added.asked,
      apply: (values: Values) => boundWith(raw, added.first, values),
    };
    const pending = { bytes: raw, question, label: "Bind", statement, why } as const;
    if (portalName !== "" && (yield* this.#isRefusedName(portalName, pending))) return;
    yield* this.batch.add(pending, replicas, () =>
      names.bind(new Portal(portalName, statement, replicas, why, 0)),
    );
  }

  /** The SQL embeds values from the main node as literals, so each execution needs a new Parse. */
  *#renewConstants(statement: ReplicatedStatement, replicas: readonly Replica[]): Script {
    if (this.batch.parseOf(statement) !== undefined || this.#session.group.failed) return;
    const { name, message, constants: question } = statement;
    yield* this.batch.add(ownPending(closeOf(name)), replicas);
    yield* this.batch.add({ ...ownPending(message), question }, replicas);
  }

  /**
   * A portal of this name may still be open, and only the nodes that have it would reject the Bind.
   * Try the Bind on one of them; if it succeeds, close the new portal without the client noticing.
   */
  *#isRefusedName(name: string, bind: Pending): Script<boolean> {
    const session = this.#session;
    const portal = session.names.portals.get(name);
    if (portal === undefined || portal.isOpen === "no") return false;
    const holder = session.group.alive(portal.links).slice(0, 1);
    if (holder.length === 0) return false;
    yield* this.batch.add({ ...bind, portal, isOwn: true }, holder);
    yield* this.batch.add(ownPending(closeOf(name, "P")), holder);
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
    const { name, parse, on, facts } = statement;
    if (parse === undefined || !mayChange(facts) || group.failed) return undefined;
    const lacking = replicas.find((each) => !on.includes(each));
    const knowing = lacking && group.members.find((each) => on.includes(each));
    if (lacking === undefined || knowing === undefined) return undefined;
    yield* this.batch.runPendingBefore(statement);
    if (this.#session.discarding) return undefined;
    const described = describeOf(name);
    const told = knowing.ask(new Exchange("kept"), Buffer.concat([described, syncMessage]));
    const found = lacking.ask(new Exchange("kept"), describeAnew(parse));
    yield "answers";
    if (told.error !== undefined) return told.error;
    const [before, now] = [told, found].map(({ kept }) => {
      const last = kept.at(-1);
      return last && columnsOf(last);
    });
    // When the node cannot parse the statement, it will report that at the Bind.
    const isSame = found.error !== undefined || areSame(before, now, false);
    return isSame ? undefined : columnsChanged;
  }

  /**
   * The nodes for a Bind: those of the Parse if that was just sent, otherwise those that routing chooses
   * now.
   */
  *#placeOf(statement: ReplicatedStatement): Script<Place | undefined> {
    const { destinations } = this.#session;
    const parsed = this.batch.parseOf(statement);
    if (parsed !== undefined) return { replicas: this.batch.replicasOf(parsed), why: parsed.why };
    const { facts, sql } = statement;
    const way =
      destinations.decideAtOnce(facts, sql, "extended", this.batch.takesSnapshots) ??
      (yield* this.#decide(facts, sql));
    if (way === undefined) return undefined;
    if (way.kind === "unknown") return yield* this.#refuse(way.error);
    if (way.kind === "proxy") return { replicas: this.#main(), why: "read" };
    statement.locks = destinations.locks(facts, sql, way.replicas);
    this.copies.renewExecuted(facts);
    if (statement.parse === undefined) statement.added = this.copies.addedBySql(statement.name);
    if (this.copies.isOutdated(statement)) {
      // The batched messages use the previous version of the statement.
      if (this.batch.concerns(statement)) yield* this.runPending();
      this.copies.renew(statement, way.replicas);
    }
    return way;
  }

  *describe(raw: Uint8Array): Script {
    const session = this.#session;
    const earlier = session.names.named(raw, 0, raw.length);
    if (earlier === undefined) return session.violation(noEndOfText);
    if (yield* this.batch.isCutOff(earlier.portal?.statement ?? earlier.statement)) return;
    // Responses received meanwhile may have removed the name.
    const target = session.names.named(raw, 0, raw.length) ?? earlier;
    const { portal, kind, name } = target;
    if (session.names.owns(kind, name)) return yield* this.#toOwn(raw);
    const statement = target.statement ?? this.#bySql(kind, name);
    const replicas = statement ? this.copies.knowing(statement) : (portal?.links ?? this.#main());
    // A Describe joins the batch if it needs the same nodes. Otherwise it goes to the node whose
    // response is forwarded.
    const isJoined = this.isPending && sameNodes(replicas, this.batch.replicas);
    const isKnown = statement !== undefined || portal !== undefined;
    yield* this.batch.add(
      {
        ...{ bytes: raw, label: undefined, statement, portal, why: "read" },
        forget: isKnown ? undefined : forgets(kind, name),
        hides: statement?.added?.first,
      },
      isJoined ? replicas : replicas.slice(0, 1),
    );
  }

  *execute(raw: Uint8Array): Script {
    const session = this.#session;
    const { names, group } = session;
    const nameEnd = endOfText(raw, 5, raw.length - 4); // the row limit follows the name
    if (nameEnd < 0) return session.violation(noEndOfText);
    const name = text(raw, 5, nameEnd);
    if (yield* this.batch.isCutOff(names.portals.get(name)?.statement)) return;
    if (names.owns("P", name)) return yield* this.#toOwn(raw);
    const portal = names.portals.get(name);
    // The internal transaction is committed before such an Execute, so the portal must be confirmed
    // first.
    const commits = portal !== undefined && group.internal && commitsOwn(portal.statement.facts);
    if (commits) yield* this.runPending();
    if (session.discarding) return;
    if (portal === undefined || (commits && portal.isOpen === "no")) {
      // It may be a cursor from DECLARE, which exists on all nodes.
      const replicas = name === "" ? this.#main() : group.members;
      const executes = this.copies.foreign(name);
      return yield* this.batch.add({ ...unknown(raw, "Execute", "P", name), executes }, replicas);
    }
    const { statement, why } = portal;
    const links = statement.facts.cursor ? yield* this.#holdersFor(portal) : portal.links;
    if (links === undefined) return;
    const pending = { bytes: raw, label: "Execute", statement, portal, why } as const;
    yield* this.batch.add({ ...pending, executes: statement }, links);
    if (session.discarding) return;
    names.executeSent(name);
    session.noteSent(statement.facts, statement.sql, false);
    // The client may send COPY data at once, and the server ignores a Sync before them.
    if (readsCopyData(statement.facts)) yield* this.runPending();
  }

  /**
   * The nodes for a statement that names a cursor. The portal of a read may have taken that name
   * since the Bind.
   */
  *#holdersFor({
    statement: { facts, sql },
    links,
  }: Portal<ReplicatedStatement, Replica>): Script<readonly Replica[] | undefined> {
    const { destinations, group } = this.#session;
    if (!sameNodes(group.alive(links), group.members) || !destinations.mayNamePortal(facts))
      return links;
    const way = yield* this.#decide(facts, sql);
    if (way?.kind === "unknown") return yield* this.#refuse(way.error);
    return way?.kind === "proxy" ? links : way?.replicas;
  }

  *close(raw: Uint8Array): Script {
    const session = this.#session;
    const { names, group } = session;
    const earlier = names.named(raw, 0, raw.length);
    if (earlier === undefined) return session.violation(noEndOfText);
    // A Close may follow whatever an empty statement may follow.
    if (yield* this.batch.isCutOff({ facts: session.router.facts(""), sql: "" })) return;
    const target = names.named(raw, 0, raw.length) ?? earlier;
    const { portal, kind, name } = target;
    if (names.owns(kind, name)) return yield* this.#toOwn(raw);
    const statement = target.statement ?? this.#bySql(kind, name);
    const pending = { bytes: raw, label: undefined, statement, why: "read" } as const;
    const known = statement ? this.copies.knowing(statement) : portal?.links;
    if (known !== undefined) {
      yield* this.batch.add(pending, known, () => names.close(kind, name));
    } else if (name === "" || group.failed) {
      yield* this.runPending();
      if (!session.discarding) session.toClient(closeComplete);
    } else yield* this.batch.add(pending, group.members);
  }

  /** `hasNextRequest`: the next segment has arrived, including its Sync. */
  *sync(isFollowed: boolean): Script {
    const { group, names } = this.#session;
    const batch = this.batch;
    if (isFollowed && batch.keepBegin(this.sync(false))) return;
    const end = this.#endSegment();
    if ((this.#session.isFollowed || batch.isBehindOthers) && batch.mayGoAhead)
      yield* batch.readAhead(end);
    else yield* batch.isBehindOthers ? batch.behindOthers(end) : end;
    if (!group.inTransaction) names.transactionEnded();
  }

  *#endSegment(): Script {
    const session = this.#session;
    const { group, router, lastCommit } = session;
    const told = this.isPending && (yield* this.batch.run(true));
    session.discarding = false;
    if (!told) {
      const facts = this.batch.lastFacts;
      const error = yield* session.ends.finish("extended", lastCommit);
      if (error !== undefined) {
        session.toClient(error);
        session.noteDone(facts ?? router.facts(""), true, group.members);
      }
      session.ready();
    }
    router.noteReady(router.transaction.told);
  }

  #main(): readonly Replica[] {
    return this.#session.group.members.slice(0, 1);
  }

  #bySql(kind: "S" | "P", name: string): ReplicatedStatement | undefined {
    return kind === "S" ? this.copies.madeBySql(name) : undefined;
  }

  // ---------------------------------------------------------------- internal statements

  *#parseOwn(name: string, facts: StatementFacts, sql: string): Script {
    const session = this.#session;
    yield* this.runPending();
    if (session.discarding) return;
    const error = session.own.parse(name, sql, facts, session.group.failed);
    if (error !== undefined) return yield* this.#refuse(error);
    session.toClient(parseComplete);
  }

  *#toOwn(raw: Uint8Array): Script {
    const session = this.#session;
    yield* this.runPending();
    if (session.discarding) return;
    const answer = yield* session.destinations.known(() =>
      session.own.answer(frameOf(raw), session.group.failed),
    );
    switch (answer.kind) {
      case "unknown":
        return yield* this.#refuse(answer.error);
      case "error":
        return yield* this.#refuse(answer.response);
      case "broken":
        return session.violation(answer.why);
      case "done":
        session.toClient(answer.bytes);
    }
  }

  /**
   * Sends a pgpool error. The segment's earlier work is in the same transaction, so it is rolled
   * back.
   */
  *#refuse(error: Uint8Array): Script<undefined> {
    const session = this.#session;
    yield* this.runPending();
    if (session.discarding) return undefined;
    yield* session.group.fail(error);
    session.noteDone(session.router.facts(""), true, session.group.members);
    session.discarding = true;
    return undefined;
  }
}
