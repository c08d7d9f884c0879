/**
 * Keeps stalled statements from taking a whole pool. While they hold half of it, they are limited to
 * the pool's normal size, and a reserve serves the others. Further statements of their kind wait here,
 * and a statement of unknown kind is tried alone first.
 *
 * Connections are sampled only while clients wait, so a pool without stalls pays nothing per statement.
 */
import { type Waiter, WaitQueue } from "../queue/wait_queue.ts";
import { accessesOf, type Kind, type Similarity, similarityOf } from "./similarity.ts";

/** A statement is stalled after this time without a response. */
export const STALL_MS = 750;
/** A trial that neither completes nor stalls, such as an idle transaction, is ignored after this time. */
const TRIAL_MS = 2 * STALL_MS;

export interface GatedBorrower extends Waiter {
  /** The statement that waits for the connection or runs on it. Undefined if there is none. */
  readonly statement?: Kind | undefined;
}

export interface StallStatus {
  readonly isClosed: boolean;
  /** The connections that stalled statements hold or are about to get. 0 while the gate is open. */
  readonly stalledCount: number;
}

type Connection = { readonly acquireId: number };
type Sample = { readonly acquireId: number; readonly kind: Kind; readonly since: number };
/** `kind` is that of the first statement, which stands for its transaction. */
type Admission = { readonly kind: Kind; readonly similarity: Similarity; readonly at: number };

export class StallGate<Borrower extends GatedBorrower> implements StallStatus {
  readonly held = new WaitQueue<Borrower>();
  stalledCount = 0;
  #samples = new Map<Connection, Sample>();
  /** With the time at which each began to stall. */
  readonly #stalledKinds = new Map<Kind, number>();
  readonly #admissions = new Map<Borrower, Admission>();
  /** The admissions whose kind has not completed yet. */
  readonly #trials = new Set<Admission>();
  #completedKinds = new WeakSet<Kind>();
  readonly #accessCompletedAt = new Map<string, number>();
  #similarities = new WeakMap<Kind, Similarity>();
  isClosed = false;
  #closedAt = 0;

  /** Call several times a second while the gate is closed or clients wait. `size` is the pool's normal size. */
  sample(
    holders: Iterable<readonly [Connection, Borrower | undefined]>,
    queue: WaitQueue<Borrower>,
    size: number,
    now: number,
  ): void {
    const samples = new Map<Connection, Sample>();
    const kindsByHolder = new Map<Borrower, readonly Kind[]>();
    const present = new Set<Borrower | undefined>();
    for (const [connection, borrower] of holders) {
      present.add(borrower);
      const kind = borrower?.statement;
      if (borrower === undefined || kind === undefined) continue;
      const { acquireId } = connection;
      const last = this.#samples.get(connection);
      const since = last?.acquireId === acquireId && last.kind === kind ? last.since : now;
      samples.set(connection, { acquireId, kind, since });
      const kinds = [kind, this.#admissions.get(borrower)?.kind ?? kind];
      kindsByHolder.set(borrower, kinds);
      if (now - since < STALL_MS) continue;
      for (const each of kinds)
        if (!this.#stalledKinds.has(each)) this.#stalledKinds.set(each, since);
    }
    this.#samples = samples;
    for (const [borrower, { kind }] of this.#admissions) {
      // Its connection may have gone to another owner, such as the pool's listeners.
      if (!present.has(borrower) && queue.sinceOf(borrower) === undefined)
        this.onEnd(borrower, now);
      else if (!kindsByHolder.has(borrower)) kindsByHolder.set(borrower, [kind]);
    }
    const inUse = new Set([...kindsByHolder.values()].flat());
    for (const kind of this.#stalledKinds.keys())
      if (!inUse.has(kind)) this.#stalledKinds.delete(kind);
    this.#similarities = new WeakMap();

    const stalled = [...kindsByHolder].filter(
      ([borrower, kinds]) =>
        kinds.some((each) => this.#stalledKinds.has(each)) ||
        (this.#admissions.get(borrower)?.similarity === "same" && this.#stalledKinds.size > 0),
    );
    if (!this.isClosed) this.#closedAt = now;
    this.isClosed = stalled.length >= size / (this.isClosed ? 4 : 2);
    this.stalledCount = this.isClosed ? stalled.length : 0;
    if (!this.isClosed) this.#forgetAdmissions();
  }

  /** No client waits, and the gate is open. */
  clearSamples(): void {
    if (this.#samples.size === 0) return;
    this.#samples.clear();
    this.#stalledKinds.clear();
  }

  #forgetAdmissions(): void {
    this.#admissions.clear();
    this.#trials.clear();
    this.#accessCompletedAt.clear();
    this.#completedKinds = new WeakSet();
  }

  /** Returns whether the borrower may wait for a connection now. If so, `onEnd` must follow. */
  tryAdmit(borrower: Borrower, size: number, now: number): boolean {
    const kind = borrower.statement;
    if (!this.isClosed || kind === undefined) return true;
    const similarity = this.#similarityOf(kind);
    const isTrial = similarity !== "same" && !this.#completedKinds.has(kind);
    if (similarity === "same" && this.stalledCount >= size) return false;
    if (isTrial && this.#awaitsTrial(kind, similarity, now)) return false;
    const admission = { kind, similarity, at: now };
    this.#admissions.set(borrower, admission);
    if (isTrial) this.#trials.add(admission);
    if (similarity === "same") this.stalledCount++;
    return true;
  }

  #similarityOf(kind: Kind): Similarity {
    if (this.#stalledKinds.has(kind)) return "same";
    if (this.#completedKinds.has(kind)) return "unrelated";
    const similarity = this.#similarities.get(kind) ?? similarityOf(kind, this.#suspects);
    this.#similarities.set(kind, similarity);
    return similarity;
  }

  get #suspects(): readonly (readonly string[])[] {
    return [...this.#stalledKinds].map(([kind, since]) =>
      accessesOf(kind).filter((each) => (this.#accessCompletedAt.get(each) ?? since) <= since),
    );
  }

  /** Each trial that stalls takes a connection of the reserve, so related kinds are tried one by one. */
  #awaitsTrial(kind: Kind, similarity: Similarity, now: number): boolean {
    // A statement that was running when the gate closed is the trial of its kind.
    for (const sample of this.#samples.values())
      if (sample.kind === kind && sample.since <= this.#closedAt) return true;
    for (const trial of this.#trials) {
      if (this.#stalledKinds.has(trial.kind) || now - trial.at >= TRIAL_MS) continue;
      if (trial.kind === kind || (similarity === "related" && trial.similarity === "related"))
        return true;
    }
    return false;
  }

  /**
   * The borrower has released this connection, or without one has lost it or left the queue. Returns
   * whether a held borrower may be admitted now.
   */
  onEnd(borrower: Borrower, now: number, released?: Connection): boolean {
    const admission = this.#admissions.get(borrower);
    const sample = released && this.#samples.get(released);
    const isSampled = sample !== undefined && sample.acquireId === released?.acquireId;
    const wasStalled =
      admission?.similarity === "same" || (isSampled && this.#stalledKinds.has(sample.kind));
    if (wasStalled && this.stalledCount > 0) this.stalledCount--;
    if (admission === undefined) return wasStalled;
    this.#admissions.delete(borrower);
    const wasTrial = this.#trials.delete(admission);
    const wasQuick = released !== undefined && !(isSampled && now - sample.since >= STALL_MS);
    if (wasQuick && (wasTrial || wasStalled)) this.#onCompleted(admission.kind, now);
    return wasStalled || wasTrial;
  }

  /** Others of its kind may still be stalled, as by a row lock. */
  #onCompleted(kind: Kind, now: number): void {
    const isStillStalled = this.#samples
      .values()
      .some((each) => each.kind === kind && now - each.since >= STALL_MS);
    if (!isStillStalled) this.#stalledKinds.delete(kind);
    this.#completedKinds.add(kind);
    for (const access of accessesOf(kind)) this.#accessCompletedAt.set(access, now);
    this.#similarities = new WeakMap();
  }
}
