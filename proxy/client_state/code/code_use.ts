/**
 * Relates one connection to changes of stored code. A statement's effect is decided when it is
 * sent, but it may then wait for a migration's lock and run the new code.
 */
import type { ImplicitCode } from "./implicit_code.ts";

const UNUSED = -1;

export class CodeUse {
  /** The code's generation at the transaction's first statement that may reach it. */
  #generation = UNUSED;
  /** The code's generation when the connection was last acquired. */
  #acquiredGeneration = UNUSED;
  /** Whether the transaction may change code in a way that the catalog caches do not see. */
  #changesCode = false;

  /** Returns whether the previous client may have run code that pgpool did not know at the time. */
  onAcquire({ catalog: { generation }, pendingDdl }: ImplicitCode): boolean {
    const previous = this.#acquiredGeneration;
    this.#acquiredGeneration = generation;
    return previous !== UNUSED && (previous !== generation || !pendingDdl.isEmpty);
  }

  onUse({ catalog }: ImplicitCode): void {
    if (this.#generation === UNUSED) this.#generation = catalog.generation;
  }

  /** Others may check the catalogs before the commit, so the code is invalidated again then. */
  onChange(code: ImplicitCode): void {
    this.#changesCode = true;
    code.catalog.invalidate();
  }

  /** Returns whether the code may have changed while the transaction used it. */
  onTransactionEnd(code: ImplicitCode): boolean {
    if (this.#changesCode) code.catalog.invalidate();
    const hasChanged =
      this.#generation !== UNUSED &&
      (this.#generation !== code.catalog.generation || code.pendingDdl.isCommitting);
    this.#generation = UNUSED;
    this.#changesCode = false;
    return hasChanged;
  }
}
