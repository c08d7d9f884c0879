/**
 * Defers session state updates on the fast path. A transaction of stateless statements leaves the
 * state unchanged, so nothing is recorded unless something else happens before COMMIT. Then `apply`
 * records what has run.
 */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import type { Destination } from "../destinations.ts";
import type { SegmentsHost } from "../extended/segments_host.ts";
import type { NodeQuery } from "../replicated_queries.ts";

const isMereRead = ({ plainKind, calledFunctions }: StatementFacts): boolean =>
  plainKind === "read" && calledFunctions.length === 0;

export class PlainNotes {
  readonly #session: SegmentsHost;
  /** Incremented by any session event that may change the route of a stateless statement. */
  period = 0;
  /** The BEGIN and first write of the unrecorded transaction. Later writes change no state. */
  #begin: StatementFacts | undefined;
  #write: StatementFacts | undefined;
  /** That transaction's pending statement. */
  #running: StatementFacts | undefined;
  /** The destination of reads after a write, cached until the next `apply`. */
  #wayOfReads: Extract<Destination, { kind: "replicas" }> | undefined;

  constructor(session: SegmentsHost) {
    this.#session = session;
  }

  /** Whether a transaction is open and has run only stateless statements. */
  get areLeftOut(): boolean {
    return this.#begin !== undefined;
  }

  /** Whether that transaction has written. */
  get hasWrite(): boolean {
    return this.#write !== undefined;
  }

  /** Whether a statement of this kind can continue or begin an unrecorded transaction. */
  allows(plainKind: StatementFacts["plainKind"]): boolean {
    if (plainKind === "read") return this.#write !== undefined;
    return plainKind === "begin" ? !this.areLeftOut : this.areLeftOut;
  }

  /** Routes a statement. Only a read depends on what its transaction has done. */
  decide(facts: StatementFacts, sql: string): Destination | undefined {
    const { destinations, group } = this.#session;
    if (facts.plainKind !== "read") return destinations.decideAtOnce(facts, sql, "simple");
    const known = this.#write && isMereRead(facts) ? this.#wayOfReads : undefined;
    if (known !== undefined && known.replicas[0] === group.main) return known;
    if (this.#begin !== undefined) this.catchUp();
    const way = destinations.decideAtOnce(facts, sql, "simple");
    if (way?.kind === "replicas" && way.why === "wrote_in_transaction") this.#wayOfReads = way;
    return way;
  }

  sent(facts: StatementFacts): void {
    const { names, router } = this.#session;
    if (!facts.isPlain) this.catchUp();
    if (this.#begin === undefined) {
      names.querySent(facts, false);
      // The session's first write is recorded, as its triggers may create temporary tables.
      const opens = facts.plainKind === "begin" && facts.isPlain && facts.serializes === "nothing";
      if (opens && !router.mindsWrites && router.catalog.temporariesPossible) this.#begin = facts;
      else router.noteSent(facts);
    }
    if (this.#begin !== undefined) this.#running = facts;
  }

  /** Called when all nodes have sent a success response. */
  done(query: NodeQuery): void {
    const { facts, replicas } = query;
    if (this.#begin === undefined) {
      if (isMereRead(facts)) {
        this.#session.group.noteRead(facts, replicas);
        return;
      }
      this.period++;
      this.#session.runs.noteRun(query, false);
      this.#session.queryDone(facts, false, replicas);
      return;
    }
    this.#running = undefined;
    if (facts.plainKind === "write") this.#write ??= facts;
    if (facts.plainKind !== "commit") return;
    this.#begin = this.#write = undefined;
    // A portal may have been bound before the BEGIN, without a Sync.
    this.#session.names.transactionEnded();
  }

  /** Must be called before anything else reads or changes the session's state. */
  catchUp(): void {
    this.period++;
    this.noteLastStatements();
    const begin = this.#begin;
    const write = this.#write;
    const running = this.#running;
    this.#begin = this.#write = this.#running = this.#wayOfReads = undefined;
    if (begin !== undefined && begin !== running) this.#record(begin);
    if (write !== undefined) this.#record(write);
    if (running !== undefined) this.#session.router.noteSent(running);
  }

  noteLastStatements(): void {
    const { group, ports } = this.#session;
    for (const replica of group.members) {
      if (replica.counted !== undefined)
        ports.notes.setLastStatement?.(replica, replica.counted.sql);
      replica.counted = undefined;
    }
  }

  #record(facts: StatementFacts): void {
    const session = this.#session;
    session.router.noteSent(facts);
    session.queryDone(facts, false, session.group.members);
  }
}
