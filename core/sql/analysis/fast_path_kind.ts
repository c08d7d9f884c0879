/** Recognises the most frequent statements for native replication (proxy/session/native/fast_path/replication_fast_path.ts). */
import type { Statement } from "../syntax/statement.ts";
import { isBegin, isChained, transactionEndOf } from "./transaction_end.ts";

/** `other`: the statement may need more than to be sent. */
export type FastPathKind = "read" | "write" | "begin" | "commit" | "other";

type AnalysisFields = {
  readonly statement: Statement;
  readonly multiStatement: boolean;
  readonly isStatelessRead: boolean;
};

export function fastPathKindOf({
  statement,
  multiStatement,
  isStatelessRead,
}: AnalysisFields): FastPathKind {
  if (isStatelessRead) return "read";
  if (multiStatement) return "other";
  if (statement.kind === "write") return "write";
  if (isBegin(statement)) return "begin";
  return transactionEndOf(statement) === "commit" && !isChained(statement) ? "commit" : "other";
}
