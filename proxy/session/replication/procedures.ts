/**
 * A procedure that commits fails in a transaction block, so pgpool reads its code before a CALL outside of a block.
 * Any other procedure runs in a block of pgpool, which keeps its locks on the main node until all nodes have run it.
 * The answer is not cached, as an outdated one would make the CALL fail.
 */
import type { FunctionName } from "../../../core/sql/facts.ts";
import { isAtomicSql } from "../../cache/function_question.ts";
import { fieldOf } from "../server_frames.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { Script } from "./scripts.ts";

const INSUFFICIENT_PRIVILEGE = "42501";

/** Whether the procedure cannot commit; or the error of the question, such as that of a cancel request. */
export function* isAtomic(
  group: ReplicaGroup,
  procedure: FunctionName,
): Script<boolean | Uint8Array> {
  for (let { main } = group; main !== undefined; { main } = group) {
    const answer = yield* group.askRow(main, isAtomicSql(procedure));
    if (answer === undefined) continue;
    const { values, error } = answer;
    if (error === undefined) return values?.[0] === "t";
    // A user who may not read pg_proc may still call the procedure.
    return fieldOf(error, "C") === INSUFFICIENT_PRIVILEGE ? false : error;
  }
  return yield* group.nobodyLeft();
}
