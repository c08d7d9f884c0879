/**
 * Relates one connection to changes of stored code. A statement's effect is decided when it is
 * sent, but it may then wait for a migration's lock and run the new code.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { TransactionControl } from "../../../core/sql/syntax/statement.ts";
import type { FunctionChecksum } from "../../catalog/function_checksums.ts";
import { mayWrite } from "../../catalog/statement_reach.ts";
import type { StatementText } from "../../protocol/statement_text.ts";
import { CallCheck } from "./call_check.ts";
import type { ImplicitCode } from "./implicit_code.ts";

const UNUSED = -1;
/** Bounds the memory of one long transaction. */
const CALLS_MAX = 100;

/** Statements whose functions have changed since the scan, or could not be checked. */
export type SuspectCalls = {
  readonly calls: readonly StatementText[];
  readonly hasChanged: boolean;
};

export class CodeUse {
  /** The code's generation at the transaction's first statement that may reach it. */
  #generation = UNUSED;
  /** The code's generation when the connection was last acquired. */
  #acquiredGeneration = UNUSED;
  /** Whether the transaction may change code in a way that the catalog caches do not see. */
  #changesCode = false;
  /** What the last client has done that DDL from outside pgpool may have given a new effect. */
  #exposure: "none" | "implicit" | "call" = "none";
  readonly callCheck = new CallCheck();
  /** The transaction's statements that call VOLATILE functions, and the names that `#checksum` covers. */
  #calls: StatementText[] = [];
  #names: readonly string[] = [];
  #checksum: FunctionChecksum | undefined;
  /** Whether a transaction block is open after the last statement. */
  #isInBlock = false;

  /** Returns whether the previous client may have run code that pgpool did not know at the time. */
  onAcquire({ catalog: { generation }, pendingDdl }: ImplicitCode): boolean {
    const previous = this.#acquiredGeneration;
    this.#acquiredGeneration = generation;
    return previous !== UNUSED && (previous !== generation || !pendingDdl.isEmpty);
  }

  /**
   * Called when the connection changes clients. Returns whether the previous one may have left a
   * setting through code that neither a poll nor a `CallCheck` has seen. Triggers and views would slow
   * most statements, so they count only if something reads custom settings.
   */
  onHandover(areSettingsRead: boolean): boolean {
    const exposure = this.#exposure;
    this.#exposure = "none";
    return exposure === "call" || (exposure === "implicit" && areSettingsRead);
  }

  onUse(code: ImplicitCode, node: NodeId, analysis: StatementAnalysis, sql: string): void {
    if (this.#generation === UNUSED) this.#generation = code.catalog.generation;
    const isCall = code.callsVolatile(node, analysis);
    if (isCall && !this.#addCall(code, node, { analysis, sql })) this.#exposure = "call";
    if (this.#exposure !== "none") return;
    if (isCall || mayWrite(analysis) || code.runsVolatile(node, analysis))
      this.#exposure = "implicit";
  }

  /** Returns false if the call cannot be checked. */
  #addCall(code: ImplicitCode, node: NodeId, call: StatementText): boolean {
    if (this.#calls.some(({ analysis }) => analysis === call.analysis)) return true;
    if (this.callCheck.isDenied || !code.isScanned(node, call.analysis)) return false;
    const names = [...this.#names];
    for (const { name } of call.analysis.userFunctions) if (!names.includes(name)) names.push(name);
    const checksum = code.checksumOf(node, names);
    if (checksum === undefined) return false;
    this.#names = names;
    this.#checksum = checksum;
    if (this.#calls.length < CALLS_MAX) this.#calls.push(call);
    return true;
  }

  get hasCalls(): boolean {
    return this.#checksum !== undefined;
  }

  /** Defined if a check must follow the current request. */
  get dueChecksum(): FunctionChecksum | undefined {
    return this.#isInBlock ? undefined : this.#checksum;
  }

  /** Called for each statement that is executed. `isInBlock` is true if a BEGIN is known to precede it. */
  onStatement(analysis: StatementAnalysis, isInBlock: boolean): void {
    const { statement, multiStatement, controls } = analysis;
    this.#isInBlock ||= isInBlock;
    if (multiStatement && !analysis.isAnalysed) this.#isInBlock = true;
    else if (multiStatement) for (const control of controls) this.#onControl(control);
    else if (statement.kind === "transaction") this.#onControl(statement.control);
  }

  #onControl(control: TransactionControl): void {
    if (control.kind === "commit" || control.kind === "rollback") this.#isInBlock = control.chain;
    // ROLLBACK TO continues a block whose COMMIT was skipped after an error.
    else this.#isInBlock = control.kind !== "two_phase";
  }

  /** Called when the connection is idle or released. */
  takeSuspectCalls(): SuspectCalls | undefined {
    this.#isInBlock = false;
    const result = this.callCheck.isActive ? this.callCheck.stop() : "unknown";
    if (this.#checksum === undefined) return undefined;
    const calls = this.#calls;
    [this.#calls, this.#names, this.#checksum] = [[], [], undefined];
    if (result === "unchanged") return undefined;
    this.#exposure = "call";
    return { calls, hasChanged: result === "changed" };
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
