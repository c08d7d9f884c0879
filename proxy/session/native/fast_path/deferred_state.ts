/**
 * Defers session state updates on the fast path. A transaction of stateless statements leaves the
 * state unchanged, so nothing is recorded unless something else happens before COMMIT. Then `apply`
 * records what has run.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { Destination } from "../destinations.ts";
import type { SegmentsHost } from "../extended/segments_host.ts";
import type { NodeQuery } from "../replicated_queries.ts";

const isPureRead = ({ fastPathKind, calledFunctions }: StatementAnalysis): boolean =>
  fastPathKind === "read" && calledFunctions.length === 0;

export class DeferredState {
  readonly #session: SegmentsHost;
  /** Incremented by any session event that may change the route of a stateless statement. */
  epoch = 0;
  /** The BEGIN and first write of the unrecorded transaction. Later writes change no state. */
  #begin: StatementAnalysis | undefined;
  #write: StatementAnalysis | undefined;
  /** That transaction's pending statement. */
  #running: StatementAnalysis | undefined;
  /** The destination of reads after a write, cached until the next `apply`. */
  #readDestination: Extract<Destination, { kind: "replicas" }> | undefined;

  constructor(session: SegmentsHost) {
    this.#session = session;
  }

  /** Whether a transaction is open and has run only stateless statements. */
  get isDeferring(): boolean {
    return this.#begin !== undefined;
  }

  /** Whether that transaction has written. */
  get hasWrite(): boolean {
    return this.#write !== undefined;
  }

  /** Whether a statement of this kind can continue or begin an unrecorded transaction. */
  allows(plainKind: StatementAnalysis["fastPathKind"]): boolean {
    if (plainKind === "read") return this.#write !== undefined;
    return plainKind === "begin" ? !this.isDeferring : this.isDeferring;
  }

  /** Routes a statement. Only a read depends on what its transaction has done. */
  decide(analysis: StatementAnalysis, sql: string): Destination | undefined {
    const { destinations, group } = this.#session;
    if (analysis.fastPathKind !== "read") return destinations.tryDecide(analysis, sql, "simple");
    const cached = this.#write && isPureRead(analysis) ? this.#readDestination : undefined;
    if (cached !== undefined && cached.replicas[0] === group.main) return cached;
    if (this.#begin !== undefined) this.apply();
    const destination = destinations.tryDecide(analysis, sql, "simple");
    if (destination?.kind === "replicas" && destination.why === "wrote_in_transaction")
      this.#readDestination = destination;
    return destination;
  }

  onSent(analysis: StatementAnalysis): void {
    const { names, router } = this.#session;
    if (!analysis.isStateless) this.apply();
    if (this.#begin === undefined) {
      names.querySent(analysis, false);
      // The session's first write is recorded, as its triggers may create temporary tables.
      const opens =
        analysis.fastPathKind === "begin" &&
        analysis.isStateless &&
        analysis.serializes === "nothing";
      if (opens && !router.writesAffectRouting && router.catalog.temporaries.arePossible)
        this.#begin = analysis;
      else router.onSent(analysis);
    }
    if (this.#begin !== undefined) this.#running = analysis;
  }

  /** Called when all nodes have sent a success response. */
  onDone(query: NodeQuery): void {
    const { analysis, replicas } = query;
    if (this.#begin === undefined) {
      if (isPureRead(analysis)) {
        this.#session.group.recordRead(analysis, replicas);
        return;
      }
      this.epoch++;
      this.#session.executor.recordExecuted(query, false);
      this.#session.onQueryDone(analysis, false, replicas);
      return;
    }
    this.#running = undefined;
    if (analysis.fastPathKind === "write") this.#write ??= analysis;
    if (analysis.fastPathKind !== "commit") return;
    this.#begin = this.#write = undefined;
    // A portal may have been bound before the BEGIN, without a Sync.
    this.#session.names.transactionEnded();
  }

  /** Must be called before anything else reads or changes the session's state. */
  apply(): void {
    this.epoch++;
    this.recordLastStatements();
    const begin = this.#begin;
    const write = this.#write;
    const running = this.#running;
    this.#begin = this.#write = this.#running = this.#readDestination = undefined;
    if (begin !== undefined && begin !== running) this.#record(begin);
    if (write !== undefined) this.#record(write);
    if (running !== undefined) this.#session.router.onSent(running);
  }

  recordLastStatements(): void {
    const { group, ports } = this.#session;
    for (const replica of group.members) {
      if (replica.lastCounted !== undefined)
        ports.recorder.setLastStatement?.(replica, replica.lastCounted.sql);
      replica.lastCounted = undefined;
    }
  }

  #record(analysis: StatementAnalysis): void {
    const session = this.#session;
    session.router.onSent(analysis);
    session.onQueryDone(analysis, false, session.group.members);
  }
}
