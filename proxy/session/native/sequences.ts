/**
 * Resynchronizes sequences after a failed INSERT. Nodes assign the same values because insert_lock
 * serializes INSERTs per table. An INSERT that failed on one node has consumed values there but
 * must not run on the others. The transaction still holds the lock, so no other session uses the
 * sequences meanwhile.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import {
  catchUpSql,
  parseSequenceValues,
  sequenceValuesSql,
} from "../../../core/sql/rewrite/sequences.ts";
import { quoteName } from "../../../core/sql/syntax/quoting.ts";
import { mayBeMultiStatement } from "../../protocol/effects.ts";
import { FAILED, IDLE } from "../../protocol/pending_response.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import type { AbandonedWork } from "./abandoned_work.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { InternalResult, NodeRequest, ReplicaGroupHost, Script } from "./scripts.ts";

/** The savepoints of the open transaction, the innermost last; undefined when they are not known. */
export class Savepoints {
  #names: string[] | undefined = [];

  /** Whether this savepoint is known to exist. */
  has(name: string): boolean {
    return this.#names?.includes(name) === true;
  }

  /**
   * The statement that rolls back to the innermost savepoint, or restarts the transaction with the
   * same characteristics.
   */
  get undo(): string | undefined {
    if (this.#names === undefined) return undefined;
    const last = this.#names.at(-1);
    return last === undefined ? "ROLLBACK AND CHAIN" : `ROLLBACK TO ${quoteName(last)}`;
  }

  /**
   * A statement has succeeded, or a query string has run up to an error. `status` is the transaction status
   * afterwards.
   */
  record(analysis: StatementAnalysis, sql: string, status: number, failed: boolean): void {
    if (status === IDLE) {
      this.#names = [];
      return;
    }
    const { statement } = analysis;
    if (mayBeMultiStatement(analysis)) {
      if (controlWords.test(sql)) this.#names = undefined;
      return;
    }
    if (failed || statement.kind !== "transaction") return;
    const { control } = statement;
    switch (control.kind) {
      case "savepoint":
        this.#names?.push(control.name);
        return;
      case "release":
        this.#popTo(control.name, false);
        return;
      case "rollback_to":
        this.#popTo(control.name, true);
        return;
      case "commit":
      case "rollback":
        this.#names = []; // and a new transaction has begun
        return;
      case "begin":
      case "two_phase":
        return;
    }
  }

  #popTo(name: string, keepsTarget: boolean): void {
    const names = this.#names;
    const at = names?.lastIndexOf(name) ?? -1;
    if (at >= 0) names?.splice(keepsTarget ? at + 1 : at);
  }
}

const controlWords = /\b(?:savepoint|release|rollback|begin|start|commit|end|abort)\b/i;

/** Handles sequence values that failed statements consumed on only some nodes. */
export class SequenceSync {
  readonly #host: ReplicaGroupHost;
  readonly #group: ReplicaGroup;
  readonly #abandoned: AbandonedWork;
  readonly savepoints = new Savepoints();

  constructor(host: ReplicaGroupHost, group: ReplicaGroup, abandoned: AbandonedWork) {
    this.#host = host;
    this.#group = group;
    this.#abandoned = abandoned;
  }

  /**
   * Advances sequences to match the first node, which got furthest. The transaction has failed on
   * some of the nodes.
   */
  *sync(request: NodeRequest, replicas: readonly Replica[]): Script {
    if (request.sequenceLocks.length === 0) return;
    const undo = this.#group.internal ? "ROLLBACK AND CHAIN" : this.savepoints.undo;
    if (undo === undefined) {
      this.warn(request, "savepoints were set among other statements");
      return;
    }
    for (const replica of replicas) this.#group.open(replica);
    this.#abandoned.onMainStart();
    this.#abandoned.setRunningOn(replicas);
    const why = yield* this.#catchUp(request, replicas, undo);
    this.#abandoned.setRunningOn();
    this.#abandoned.clearCancelled();
    if (why !== undefined) this.warn(request, why);
  }

  /**
   * Like `sync`, when it is unknown which node got furthest. The statement must have succeeded on
   * one node, which still holds the lock.
   */
  *syncAll(request: NodeRequest, replicas: readonly Replica[]): Script {
    for (const first of replicas)
      yield* this.sync(request, [first, ...replicas.filter((each) => each !== first)]);
  }

  /** After `undo` a failed transaction accepts statements again. Returns the reason if not all sequences were set. */
  *#catchUp(
    { sequenceLocks, protocol }: NodeRequest,
    replicas: readonly Replica[],
    undo: string,
  ): Script<string | undefined> {
    const query = (some: readonly Replica[], sql: string) => this.#group.query(some, sql, protocol);
    const failed = replicas.filter(({ status }) => status === FAILED);
    const undone = yield* query(failed, undo);
    if (undone.some(({ error }) => error !== undefined)) return errorOf(undone);
    const [first, ...others] = replicas.filter(({ lost }) => !lost);
    if (first === undefined || others.length === 0) return undefined;
    const reported = yield* query([first], sequenceValuesSql(sequenceLocks));
    if (reported.some(({ error }) => error !== undefined)) return errorOf(reported);
    if (first.lost) return `node ${first.id} was lost`;
    const { values, unreadable } = parseSequenceValues(
      this.#host.router.decodeRow(reported[0]?.rows[0])?.[0],
    );
    if (values.length > 0) {
      const taken = yield* query(others, catchUpSql(values));
      if (taken.some(({ error }) => error !== undefined)) return errorOf(taken);
    }
    return unreadable.length > 0 ? unreadable.join(", ") : undefined;
  }

  warn({ sequenceLocks, sql }: NodeRequest, why: string): void {
    if (sequenceLocks.length === 0) return;
    const tables = sequenceLocks.map(({ table }) => table).join(", ");
    const message = `sequences of ${tables} may differ among the nodes`;
    this.#host.replication.warn(message, `${why}: ${sql}`);
  }
}

function errorOf(responses: readonly InternalResult[]): string {
  const error = responses.find((each) => each.error !== undefined)?.error;
  return (error && fieldOf(error, "M")) ?? "unknown error";
}
