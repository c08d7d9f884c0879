/**
 * Recognizes the most common statements: single reads and writes, BEGIN, COMMIT and ROLLBACK. Their
 * SQL creates no session state, so such reads need no tracking.
 */

import type { FunctionName } from "../syntax/parse_tree.ts";
import type { Statement } from "../syntax/statement.ts";
import type { CacheAnalysis } from "./cache_analysis.ts";
import type { DdlScope } from "./ddl_scope.ts";
import type { Destination } from "./destination.ts";
import { noPoolEffects, type PoolEffects } from "./pool_effects.ts";
import type { SessionStateLevel } from "./session_effects.ts";
import type { IndirectTempAccess } from "./session_objects.ts";
import type { SignalCall } from "./signal_calls.ts";
import { isChained, transactionEndOf } from "./transaction_end.ts";
import type { NodeSettingScope } from "./tree_scan.ts";

type AnalysisFields = {
  readonly statement: Statement;
  readonly destination: Destination;
  readonly readBits: number;
  readonly multiStatement: boolean;
  readonly changedTables: readonly string[];
  readonly signalledPid: number | undefined;
  readonly signalCall: SignalCall | undefined;
  readonly ddlScope: DdlScope;
  readonly stateLevel: SessionStateLevel;
  readonly indirectTempAccess: IndirectTempAccess;
  readonly readsCurrval: boolean;
  readonly nodeSettingScope: NodeSettingScope;
  readonly userFunctions: readonly FunctionName[];
  readonly poolEffects: PoolEffects;
  readonly cache: CacheAnalysis;
};

/**
 * Whether the query changes no session state except transaction status. Triggers are not
 * considered.
 */
export const isStateless = (analysis: AnalysisFields): boolean =>
  hasStatelessKind(analysis.statement) &&
  !analysis.multiStatement &&
  createsNoState(analysis) &&
  callsOnlyStateless(analysis);

/** `always` is the `readBits` value of a query that is a read under all settings. */
export const isStatelessRead = (analysis: AnalysisFields, always: number): boolean =>
  analysis.statement.kind === "select" &&
  analysis.destination === "either" &&
  analysis.readBits === always &&
  analysis.changedTables.length === 0 &&
  isStateless(analysis);

function hasStatelessKind(statement: Statement): boolean {
  if (statement.kind !== "transaction")
    return statement.kind === "select" || statement.kind === "write";
  const end = transactionEndOf(statement);
  if (end === "commit" || end === "rollback") return !isChained(statement);
  return statement.control.kind === "begin";
}

const createsNoState = (analysis: AnalysisFields): boolean =>
  analysis.stateLevel === "nothing" &&
  analysis.ddlScope === "nothing" &&
  analysis.nodeSettingScope === "nothing" &&
  analysis.poolEffects === noPoolEffects &&
  !analysis.cache.mayChangeSession;

/** Only built-in functions without session effects are allowed. */
const callsOnlyStateless = (analysis: AnalysisFields): boolean =>
  analysis.userFunctions.length === 0 &&
  !analysis.readsCurrval &&
  analysis.indirectTempAccess === "nothing" &&
  analysis.signalledPid === undefined &&
  analysis.signalCall === undefined;
