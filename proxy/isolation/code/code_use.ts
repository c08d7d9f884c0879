/**
 * Relates one connection to changes of stored code. A statement's effect is decided when it is
 * sent, but it may then wait for a migration's lock and run the new code.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { mayWrite } from "../../catalog/statement_reach.ts";
import type { ImplicitCode } from "./implicit_code.ts";

const UNUSED = -1;

export class CodeUse {
  /** The code's generation at the transaction's first statement that may reach it. */
  #generation = UNUSED;
  /** The code's generation when the connection was last acquired. */
  #acquiredGeneration = UNUSED;
  /** Whether the transaction may change code in a way that the catalog caches do not see. */
  #changesCode = false;
  /** What the last client has done that DDL from outside pgpool may have given a new effect. */
  #exposure: "none" | "implicit" | "call" = "none";

  /** Returns whether the previous client may have run code that pgpool did not know at the time. */
  onAcquire({ catalog: { generation }, pendingDdl }: ImplicitCode): boolean {
    const previous = this.#acquiredGeneration;
    this.#acquiredGeneration = generation;
    return previous !== UNUSED && (previous !== generation || !pendingDdl.isEmpty);
  }

  /**
   * Called when the connection changes clients. Returns whether the previous one may have left a
   * setting through code that no poll has seen yet. Triggers and views would tax most statements, so
   * they count only if something reads custom settings.
   */
  onHandover(areSettingsRead: boolean): boolean {
    const exposure = this.#exposure;
    this.#exposure = "none";
    return exposure === "call" || (exposure === "implicit" && areSettingsRead);
  }

  onUse(code: ImplicitCode, node: NodeId, analysis: StatementAnalysis): void {
    if (this.#generation === UNUSED) this.#generation = code.catalog.generation;
    if (code.callsVolatile(node, analysis)) this.#exposure = "call";
    else if (this.#exposure === "none" && (mayWrite(analysis) || code.runsVolatile(node, analysis)))
      this.#exposure = "implicit";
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
