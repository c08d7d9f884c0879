import { PgpoolError } from "../../core/base/errors.ts";

export class MoveFailed extends PgpoolError {}

/** Adds which cluster the clients use and what to do next. */
export function withHint(error: unknown, hint: string): MoveFailed {
  const { message, detail, hint: own } = error as MoveFailed;
  return new MoveFailed(message, { detail, hint: own ? `${own} ${hint}` : hint, cause: error });
}
