/**
 * Recognizes the most common statements: single reads and writes, BEGIN, COMMIT and ROLLBACK. Their
 * SQL creates no session state, so such reads need no tracking.
 */

import type { FunctionName } from "../syntax/parse_tree.ts";
import type { Statement } from "../syntax/statement.ts";
import type { CacheFacts } from "./cache_facts.ts";
import type { Destination } from "./destination.ts";
import { type KeptConnectionFacts, nothingKept } from "./kept_connections.ts";
import type { Leaves } from "./left_in_session.ts";
import type { Redefines } from "./redefines.ts";
import type { Unnamed } from "./session_objects.ts";
import { endOf, isChained } from "./transaction_end.ts";
import type { SetsHere } from "./tree_findings.ts";

type Telling = {
  readonly statement: Statement;
  readonly destination: Destination;
  readonly readBits: number;
  readonly multiStatement: boolean;
  readonly changedTables: readonly string[];
  readonly signalledPid: number | undefined;
  readonly redefines: Redefines;
  readonly leaves: Leaves;
  readonly reachesUnnamed: Unnamed;
  readonly readsLastNumber: boolean;
  readonly setsHere: SetsHere;
  readonly runs: readonly FunctionName[];
  readonly kept: KeptConnectionFacts;
  readonly cache: CacheFacts;
};

/**
 * Whether the query changes no session state except transaction status. Triggers are not
 * considered.
 */
export const isPlain = (facts: Telling): boolean =>
  hasPlainKind(facts.statement) &&
  !facts.multiStatement &&
  leavesNothing(facts) &&
  reachesNothingElse(facts);

/** `always` is the `readBits` value of a query that is a read under all settings. */
export const isPlainRead = (facts: Telling, always: number): boolean =>
  facts.statement.kind === "select" &&
  facts.destination === "either" &&
  facts.readBits === always &&
  facts.changedTables.length === 0 &&
  isPlain(facts);

function hasPlainKind(statement: Statement): boolean {
  if (statement.kind !== "transaction")
    return statement.kind === "select" || statement.kind === "write";
  const end = endOf(statement);
  if (end === "commit" || end === "rollback") return !isChained(statement);
  return statement.control.kind === "begin";
}

const leavesNothing = (facts: Telling): boolean =>
  facts.leaves === "nothing" &&
  facts.redefines === "nothing" &&
  facts.setsHere === "nothing" &&
  facts.kept === nothingKept &&
  !facts.cache.unsettles;

/** Only built-in functions without session effects are allowed. */
const reachesNothingElse = (facts: Telling): boolean =>
  facts.runs.length === 0 &&
  !facts.readsLastNumber &&
  facts.reachesUnnamed === "nothing" &&
  facts.signalledPid === undefined;
