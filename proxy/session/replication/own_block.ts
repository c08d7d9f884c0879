/**
 * Native replication: the internal transaction block that wraps the client's implicit transaction.
 * It holds locks on the main node until all nodes have run the statements, and rolls back if any
 * node fails.
 */

import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { withNamesFor } from "../../../core/sql/syntax/any_encoding.ts";
import { catalogAccessSql } from "../../cache/catalog_access.ts";
import { isAtomicSql } from "../../cache/function_question.ts";
import { IDLE } from "../protocol/due_response.ts";
import { begins, needsBlock, runsCode } from "../protocol/effects.ts";
import { cancelled } from "../protocol/messages.ts";
import { fieldOf } from "../protocol/server_frames.ts";
import type { GroupEnds } from "./group_ends.ts";
import { commitsOwn } from "./node_requests.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { NodeRequest, ReplicaGroupHost, Script } from "./scripts.ts";

const INSUFFICIENT_PRIVILEGE = "42501";

export class OwnBlock {
  readonly #host: ReplicaGroupHost;
  readonly #group: ReplicaGroup;
  readonly #ends: GroupEnds;
  #hasOnlyCode = false;

  constructor(host: ReplicaGroupHost, group: ReplicaGroup, ends: GroupEnds) {
    this.#host = host;
    this.#group = group;
    this.#ends = ends;
  }

  /**
   * Ends or begins the block as the request requires. Returns whether one was begun, or an error
   * that fails the request.
   */
  *prepare(unit: NodeRequest, targets: readonly Replica[]): Script<boolean | Uint8Array> {
    const group = this.#group;
    const error = group.internal && unit.executes ? yield* this.#meet(unit) : undefined;
    if (error !== undefined) return error;
    const opens = yield* this.#isNeeded(unit, targets);
    if (opens === true) group.noteOwn("open");
    if (unit.lasting)
      this.#hasOnlyCode = runsCode(unit.facts) && (opens === true || this.#hasOnlyCode);
    return opens;
  }

  /** Returns whether the request needs a new block, or an error that fails it. */
  *#isNeeded(unit: NodeRequest, targets: readonly Replica[]): Script<boolean | Uint8Array> {
    const { facts, executes, last, lasting } = unit;
    const group = this.#group;
    if (group.internal || group.main?.status !== IDLE) return false;
    const mayDiffer = executes && (targets.length > 1 || group.isSnapshotMode);
    if (facts.inBlock === "refused") return mayDiffer && (yield* this.#isAtomicCall(facts));
    // the following messages belong to the same transaction, wherever they go
    return (!last && lasting) || (mayDiffer && facts.inBlock === "undone");
  }

  /**
   * Handles transaction control after other work in the segment, while only the internal block is
   * open. As in PostgreSQL, BEGIN adopts that work and COMMIT commits it. A statement that requires
   * a block fails and rolls it back. The internal block also ends before a query string with
   * transaction control, and before a CALL or DO that may commit if only CALL and DO preceded it.
   * Returns any error from ending the block.
   */
  *#meet({ facts, protocol }: NodeRequest): Script<Uint8Array | undefined> {
    if (begins(facts) && !facts.multiStatement) {
      this.#host.router.transaction.own = "adopted";
      return undefined;
    }
    if (facts.inBlock !== "refused" || facts.statement.kind === "unparsable") return undefined;
    // A CALL or DO that commits would fail in the block. After other writes the block stays open,
    // so that the error rolls them back.
    if (runsCode(facts) && this.#hasOnlyCode) {
      const isAtomic = yield* this.#isAtomicCall(facts);
      if (isAtomic === false) return yield* this.#ends.finish(protocol);
      return isAtomic === true ? undefined : isAtomic;
    }
    const lasts = commitsOwn(facts);
    // PostgreSQL rejects the same statements in a block, and the error rolls back earlier work, as
    // in a pipeline.
    const isError = facts.statement.kind === "transaction" || (needsBlock(facts) && !this.#isBlock);
    if (!lasts && !isError) return undefined;
    if (!lasts) this.#group.abandon();
    const error = yield* this.#ends.finish(protocol);
    return lasts ? error : undefined;
  }

  /** Since PostgreSQL 18, statements after the first in a pipeline run in a transaction block. */
  get #isBlock(): boolean {
    const { main } = this.#group;
    return main !== undefined && this.#host.replication.majorOf(main) >= 18;
  }

  /**
   * Returns whether the called procedure cannot commit, or the lookup's error (e.g. a cancel). Not
   * cached, since a stale result would make the CALL fail.
   */
  *#isAtomicCall({ procedure }: StatementFacts): Script<boolean | Uint8Array> {
    if (procedure === undefined) return false;
    const group = this.#group;
    const { encoding, catalog } = this.#host.router;
    const { catalogAccess } = catalog;
    const sql = withNamesFor(encoding, isAtomicSql(procedure));
    const cancelsBefore = group.cancels.ofClient;
    for (let { main } = group; main !== undefined; { main } = group) {
      if (catalogAccess.isGranted === false) return false;
      const asksAccess = group.internal && catalogAccess.isGranted === undefined;
      const answer = yield* group.askRow(main, asksAccess ? `SELECT ${catalogAccessSql}` : sql);
      if (answer === undefined || catalogAccess.note(answer.values?.[0])) continue;
      const { values, error } = answer;
      if (error === undefined && group.cancels.ofClient > cancelsBefore) return cancelled;
      if (error === undefined) return values?.[0] === "t";
      catalogAccess.doubt();
      // A user who may not read pg_proc may still call the procedure, unless the error has made the block fail.
      return fieldOf(error, "C") === INSUFFICIENT_PRIVILEGE && !group.internal ? false : error;
    }
    return yield* group.nobodyLeft();
  }
}
