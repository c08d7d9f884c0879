/** The shared statements of one server connection, with LRU eviction. */

import type { Columns } from "./columns.ts";
import type { SharedStatement, StatementUsage } from "./shared_statements.ts";

/** A shared statement as one Parse has prepared it on a connection. */
export class StatementCopy implements StatementUsage {
  readonly version: number;
  signature: string | undefined;
  binds = 0;
  /** The server settings under which `auto_prepare` prepared it. */
  fingerprint: string | undefined;
  /** Whether `auto_prepare` prepared it, so that no client has asked for it. */
  isAutomatic = false;
  /** False while the Parse is pending, and when the statement may have changed or may not exist. */
  isUsable = false;
  /** Undefined until the statement is described there. */
  columns: Columns;
  /** This Parse and earlier ones of the same name that await a response. */
  pendingParses: number;
  lastUse: number;

  constructor(version: number, pendingParses: number, lastUse: number) {
    this.version = version;
    this.pendingParses = pendingParses;
    this.lastUse = lastUse;
  }
}

/** A statement is cold after this many uses of others per slot. */
const COLD_USES_PER_SLOT = 50;
/** A statement replaces one that has less than half of its uses. */
const FREQUENCY_MARGIN = 1;

export class StatementCache {
  readonly #all = new Map<SharedStatement, StatementCopy>();
  /** Orders the uses. Reordering the map instead would allocate on each Bind. */
  #useCount = 0;
  /** No statement becomes cold before this use. */
  #warmUntil = 0;
  /** Until then, no statement is replaced for one that does not exceed this frequency. */
  #frequencyMin = 0;
  /** Whether the connection has the SAVEPOINT and RELEASE of guarded requests. */
  hasSavepoint = false;
  /** Whether it has their check of server settings. */
  hasSettingsCheck = false;

  /** Whether it has statements, and no client has asked for any of them. */
  get hasOnlyAutomatic(): boolean {
    return this.#all.size > 0 && this.#all.values().every(({ isAutomatic }) => isAutomatic);
  }

  /** The number of statements that the server should have. */
  get size(): number {
    return this.#all.size + (this.hasSavepoint ? 2 : 0) + Number(this.hasSettingsCheck);
  }

  /** The usable copy, if any. Counts as a use. */
  find(statement: SharedStatement): StatementCopy | undefined {
    const copy = this.#all.get(statement);
    if (copy === undefined) return undefined;
    copy.lastUse = ++this.#useCount;
    return copy.isUsable ? copy : undefined;
  }

  /** The copy, even if its Parse is pending or cannot be shared. */
  peek(statement: SharedStatement): StatementCopy | undefined {
    return this.#all.get(statement);
  }

  /** Call before sending a Parse of the statement. */
  reprepare(statement: SharedStatement): StatementCopy {
    const pendingParses = (this.#all.get(statement)?.pendingParses ?? 0) + 1;
    const copy = new StatementCopy(statement.version, pendingParses, ++this.#useCount);
    this.#all.set(statement, copy);
    return copy;
  }

  /** Removes statements beyond the limit, and returns them for closing. */
  evict(limit: number): readonly SharedStatement[] {
    const evicted: SharedStatement[] = [];
    while (this.#all.size > limit) {
      const victim = this.#victim();
      if (victim === undefined) break;
      this.#all.delete(victim);
      evicted.push(victim);
    }
    return evicted;
  }

  /**
   * Whether these statements fit, in place of cold or much less frequent ones. The first one's
   * frequency counts. If an application has more than fit, replacing them all the time would cost
   * more than not preparing the rest.
   */
  admits(statements: readonly SharedStatement[], limit: number): boolean {
    let missing = this.#all.size - limit;
    for (const statement of statements) if (!this.#all.has(statement)) missing++;
    if (missing <= 0) return true;
    const frequencyMax = (statements[0]?.frequency ?? 0) - FREQUENCY_MARGIN;
    if (++this.#useCount < this.#warmUntil && frequencyMax <= this.#frequencyMin) return false;
    const coldAfter = COLD_USES_PER_SLOT * limit;
    const automatic: [SharedStatement, StatementCopy][] = [];
    for (const each of this.#all) {
      const [statement, copy] = each;
      const isCold = this.#useCount - this.#rankOf(statement, copy) > coldAfter;
      if (isCold || this.#isRedundant(statement)) missing--;
      else if (copy.isAutomatic && !statements.includes(statement)) automatic.push(each);
      if (missing === 0) return true;
    }
    automatic.sort(([a], [b]) => a.frequency - b.frequency);
    this.#frequencyMin = automatic[missing - 1]?.[0].frequency ?? Number.POSITIVE_INFINITY;
    this.#warmUntil = this.#useCount + limit;
    if (frequencyMax <= this.#frequencyMin) return false;
    for (const [, copy] of automatic.slice(0, missing)) copy.lastUse = Number.NEGATIVE_INFINITY;
    return true;
  }

  /** Never the last statement used, which is about to be prepared. */
  #victim(): SharedStatement | undefined {
    let victim: SharedStatement | undefined;
    let lowest = Number.POSITIVE_INFINITY;
    for (const [statement, copy] of this.#all) {
      const rank = this.#rankOf(statement, copy);
      if (rank >= lowest || copy.lastUse === this.#useCount) continue;
      victim = statement;
      lowest = rank;
    }
    return victim;
  }

  /** Redundant statements go first, so that the limit holds as many plans as possible. */
  #rankOf(statement: SharedStatement, { lastUse }: StatementCopy): number {
    return this.#isRedundant(statement) ? lastUse - this.#useCount : lastUse;
  }

  #isRedundant({ successor }: SharedStatement): boolean {
    return successor !== undefined && this.#all.has(successor);
  }

  /** Only the last Parse shows whether the statement exists. It may have been closed since. */
  parsed(statement: SharedStatement, isUsable: boolean): void {
    const copy = this.#all.get(statement);
    if (copy === undefined) return;
    copy.pendingParses--;
    copy.isUsable = isUsable && copy.pendingParses === 0;
  }

  /** `signature` is given if the Describe followed a Parse that inferred the parameter types. */
  describe(statement: SharedStatement, columns: Columns, signature?: string): void {
    const copy = this.#all.get(statement);
    if (copy?.pendingParses !== 0) return;
    copy.columns = columns;
    if (signature !== undefined) copy.signature = signature;
  }

  invalidate(statement: SharedStatement): void {
    const copy = this.#all.get(statement);
    if (copy !== undefined) copy.isUsable = false;
  }

  clear(): void {
    this.#all.clear();
    this.hasSavepoint = this.hasSettingsCheck = false;
  }
}
