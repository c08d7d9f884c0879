/**
 * Detects that stalled statements hold half of a pool, and predicts which statements would stall too.
 * A kind that is not known to be quick gets one trial at a time in the reserve.
 *
 * Connections are sampled only while clients wait, so a pool without stalls pays nothing per statement.
 */
import { accessesOf, type Kind, type Similarity, similarityOf } from "./similarity.ts";

/** A statement is stalled after this time without a response. */
const STALL_MS = 750;
/** A trial that neither completes nor stalls, such as an idle transaction, is ignored after this time. */
const TRIAL_MS = 2 * STALL_MS;

export interface StallStatus {
  /** The connections that stalled statements hold. 0 unless they are enough to activate the reserve. */
  readonly stalledCount: number;
}

type Connection = { readonly acquireId: number };
type Holders = ReadonlyMap<Connection, { readonly statement?: Kind | undefined } | undefined>;
type Sample = { readonly acquireId: number; readonly kind: Kind; readonly since: number };
/** How a kind last ended, or else its similarity to the stalled ones. */
type Prediction = "quick" | "slow" | Similarity;
/** `kind` is that of the first statement, or the first after local settings, which stands for its transaction. */
type Grant = {
  readonly kind: Kind;
  readonly prediction: Prediction;
  readonly at: number;
  readonly isReserve: boolean;
};

export class StallTracker implements StallStatus {
  stalledCount = 0;
  #activatedAt = 0;
  #samples = new Map<Connection, Sample>();
  readonly #grants = new Map<Connection, Grant>();
  /** With the time at which each began to stall. */
  readonly #stalledKinds = new Map<Kind, number>();
  #outcomes = new WeakMap<Kind, "quick" | "slow">();
  readonly #accessCompletedAt = new Map<string, number>();
  #similarities = new WeakMap<Kind, Similarity>();

  /** Call several times a second during a stall, or while clients wait. `size` is the pool's normal size. */
  sample(holders: Holders, size: number, now: number): void {
    this.#samples = this.#samplesOf(holders, now);
    for (const connection of this.#grants.keys())
      if (holders.get(connection) === undefined) this.#grants.delete(connection);
    this.#updateStalledKinds(now);

    const count = [...holders.keys()].filter((each) => this.#isStalled(each)).length;
    const wasActive = this.stalledCount > 0;
    if (!wasActive) this.#activatedAt = now;
    this.stalledCount = count >= size / (wasActive ? 4 : 2) ? count : 0;
    if (this.stalledCount === 0) this.#forgetOutcomes();
  }

  #samplesOf(holders: Holders, now: number): Map<Connection, Sample> {
    const samples = new Map<Connection, Sample>();
    for (const [connection, holder] of holders) {
      const kind = holder?.statement;
      if (kind === undefined) continue;
      const { acquireId } = connection;
      const last = this.#samples.get(connection);
      const since = last?.acquireId === acquireId && last.kind === kind ? last.since : now;
      samples.set(connection, { acquireId, kind, since });
    }
    return samples;
  }

  /** A kind stays stalled while any connection runs it, so that each slow execution need not prove it again. */
  #updateStalledKinds(now: number): void {
    for (const [connection, { kind, since }] of this.#samples) {
      if (now - since < STALL_MS) continue;
      for (const each of [kind, this.#grants.get(connection)?.kind ?? kind]) {
        if (!this.#stalledKinds.has(each)) this.#stalledKinds.set(each, since);
        this.#outcomes.set(each, "slow");
      }
    }
    const running = [...this.#samples.values(), ...this.#grants.values()];
    const kinds = new Set(running.map(({ kind }) => kind));
    for (const kind of this.#stalledKinds.keys())
      if (!kinds.has(kind)) this.#stalledKinds.delete(kind);
    this.#similarities = new WeakMap();
  }

  #isStalled(connection: Connection): boolean {
    const grant = this.#grants.get(connection);
    if (grant?.prediction === "slow") return true;
    if (grant?.prediction === "same" && this.#stalledKinds.size > 0) return true;
    return [grant, this.#samples.get(connection)].some(
      (each) => each !== undefined && this.#stalledKinds.has(each.kind),
    );
  }

  #forgetOutcomes(): void {
    this.#grants.clear();
    this.#outcomes = new WeakMap();
    this.#accessCompletedAt.clear();
  }

  /** Called instead of `sample` when there is nothing to protect. */
  reset(): void {
    if (this.#samples.size === 0 && this.stalledCount === 0) return;
    this.stalledCount = 0;
    this.#samples.clear();
    this.#stalledKinds.clear();
    this.#forgetOutcomes();
  }

  mayUseReserve(kind: Kind, now: number): boolean {
    const prediction = this.#predict(kind);
    if (prediction === "quick") return true;
    return prediction !== "same" && !this.#awaitsTrial(kind, prediction, now);
  }

  #predict(kind: Kind): Prediction {
    if (this.#stalledKinds.has(kind)) return "same";
    const outcome = this.#outcomes.get(kind);
    if (outcome === "quick") return outcome;
    const similarity = this.#similarities.get(kind) ?? similarityOf(kind, this.#suspects);
    this.#similarities.set(kind, similarity);
    return similarity === "same" ? similarity : (outcome ?? similarity);
  }

  get #suspects(): readonly (readonly string[])[] {
    return [...this.#stalledKinds].map(([kind, since]) =>
      accessesOf(kind).filter((each) => (this.#accessCompletedAt.get(each) ?? since) <= since),
    );
  }

  /** Each trial that stalls takes a connection of the reserve, so the likely ones run one at a time. */
  #awaitsTrial(kind: Kind, prediction: Prediction, now: number): boolean {
    // A statement that was running when the stall was detected is the trial of its kind.
    for (const sample of this.#samples.values())
      if (sample.kind === kind && sample.since <= this.#activatedAt) return true;
    for (const grant of this.#grants.values()) {
      if (prediction === "slow" && grant.prediction === "slow" && grant.isReserve) return true;
      if (this.#stalledKinds.has(grant.kind) || now - grant.at >= TRIAL_MS) continue;
      if (grant.kind === kind || (prediction === "related" && grant.prediction === "related"))
        return true;
    }
    return false;
  }

  /** Call for each connection that is granted during a stall. */
  onGranted(connection: Connection, kind: Kind, isReserve: boolean, now: number): void {
    this.#grants.set(connection, { kind, prediction: this.#predict(kind), at: now, isReserve });
  }

  /** Returns whether more statements may use the reserve now. */
  onReleased(connection: Connection, now: number): boolean {
    const grant = this.#grants.get(connection);
    this.#grants.delete(connection);
    if (grant === undefined || grant.prediction === "quick") return false;
    const sample = this.#samples.get(connection);
    const wasStalled = sample?.acquireId === connection.acquireId && now - sample.since >= STALL_MS;
    if (!wasStalled) this.#onCompleted(grant.kind, now);
    return !wasStalled;
  }

  /** Others of its kind may still be stalled, as by a row lock. */
  #onCompleted(kind: Kind, now: number): void {
    const isStillStalled = this.#samples
      .values()
      .some((each) => each.kind === kind && now - each.since >= STALL_MS);
    if (!isStillStalled) this.#stalledKinds.delete(kind);
    this.#outcomes.set(kind, "quick");
    for (const access of accessesOf(kind)) this.#accessCompletedAt.set(access, now);
    this.#similarities = new WeakMap();
  }
}
