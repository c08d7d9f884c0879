/** Recognises the most frequent statements for native replication (proxy/session/replication/fast_path/plain_statements.ts). */
import type { Statement } from "../syntax/statement.ts";
import { endOf, isBegin, isChained } from "./transaction_end.ts";

/** `other`: the statement may need more than to be sent. */
export type PlainKind = "read" | "write" | "begin" | "commit" | "other";

type Telling = {
  readonly statement: Statement;
  readonly multiStatement: boolean;
  readonly isPlainRead: boolean;
};

export function plainKindOf({ statement, multiStatement, isPlainRead }: Telling): PlainKind {
  if (isPlainRead) return "read";
  if (multiStatement) return "other";
  if (statement.kind === "write") return "write";
  if (isBegin(statement)) return "begin";
  return endOf(statement) === "commit" && !isChained(statement) ? "commit" : "other";
}
