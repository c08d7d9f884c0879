/**
 * In native replication, the transaction block in which pgpool runs the client's implicit transaction. It keeps the
 * locks on the main node until all nodes have run the statements, and undoes these when one node refuses.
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
  /** Whether the open block has nothing but CALL and DO. */
  #hasOnlyCode = false;

  constructor(host: ReplicaGroupHost, group: ReplicaGroup, ends: GroupEnds) {
    this.#host = host;
    this.#group = group;
    this.#ends = ends;
  }

  /** Ends or begins the block as these messages need it. Returns whether it has begun, or an error that ends them. */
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

  /** Whether the messages must run in a new block; or an error that ends them. */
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
   * Handles a transaction statement behind other work of its segment, where the client has no transaction
   * block but pgpool has one. PostgreSQL lets BEGIN make that work part of the new block, and lets COMMIT
   * commit it. A statement that needs a block is an error, which undoes the work. A query
   * string with its own transactions ends pgpool's transaction too. So does a CALL or
   * DO that may commit, behind nothing but others of their kind. Returns the error of that end.
   */
  *#meet({ facts, protocol }: NodeRequest): Script<Uint8Array | undefined> {
    if (begins(facts) && !facts.multiStatement) {
      this.#host.router.transaction.own = "adopted";
      return undefined;
    }
    if (facts.inBlock !== "refused" || facts.statement.kind === "unparsable") return undefined;
    // Code that may commit would fail in the block. Other writes before it keep the block, so that its error undoes them.
    if (runsCode(facts) && this.#hasOnlyCode) {
      const isAtomic = yield* this.#isAtomicCall(facts);
      if (isAtomic === false) return yield* this.#ends.finish(protocol);
      return isAtomic === true ? undefined : isAtomic;
    }
    const lasts = commitsOwn(facts);
    // PostgreSQL refuses the same statements in a block, and the error undoes the earlier work, as in a
    // pipeline.
    const isError = facts.statement.kind === "transaction" || (needsBlock(facts) && !this.#isBlock);
    if (!lasts && !isError) return undefined;
    if (!lasts) this.#group.abandon();
    const error = yield* this.#ends.finish(protocol);
    return lasts ? error : undefined;
  }

  /** From PostgreSQL 18 on, the statements behind the first one of a pipeline are in a transaction block. */
  get #isBlock(): boolean {
    const { main } = this.#group;
    return main !== undefined && this.#host.replication.majorOf(main) >= 18;
  }

  /**
   * Whether the statement calls a procedure whose code cannot commit; or the error of that question, such as that of a
   * cancel request. The answer is not cached, as an outdated one would make the CALL fail.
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
