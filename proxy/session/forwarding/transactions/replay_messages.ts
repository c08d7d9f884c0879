/** Builds the messages with which a block is replayed. */

import { FRONTEND } from "../../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { runMessagesOf } from "../../../protocol/internal_messages.ts";
import { concatenated } from "../../../protocol/partial_frame.ts";
import { runMessages, runUnnamed } from "../../../transaction/block_log.ts";
import type { ClientTransaction } from "../../../transaction/client_transaction.ts";
import { renamed } from "../../statements/shared_statements.ts";
import type { Prepared } from "../../statements/statements.ts";

const [, executeUnnamed] = runMessagesOf("") as [Uint8Array, Uint8Array];

/** A BEGIN for a server on which the block must not write. */
const readOnlyBegins = {
  unknown: runMessages("BEGIN READ ONLY"),
  read_committed: runMessages("BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY"),
  repeatable_read: runMessages("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"),
  serializable: runMessages("BEGIN READ ONLY"),
} as const;

export const readOnlyBegin = (isolation: ClientTransaction["isolation"]): Uint8Array =>
  readOnlyBegins[isolation];

/** The `messages` of a log entry for this Query. The text keeps its bytes, since it is in the client's encoding. */
export function replayOfQuery(query: Uint8Array): Uint8Array {
  const parse = Buffer.alloc(query.length + 3); // adds an empty name and no parameter types
  parse[0] = FRONTEND.Parse;
  parse.writeInt32BE(parse.length - 1, 1);
  parse.set(query.subarray(HEADER_SIZE), HEADER_SIZE + 1);
  return concatenated([parse, runUnnamed]);
}

/** The `messages` of a log entry for this Bind. */
export function replayOfBind({ message }: Prepared, bind: Uint8Array): Uint8Array {
  const unnamed = renamed(renamed(bind, HEADER_SIZE, ""), HEADER_SIZE + 1, "");
  return concatenated([renamed(message, HEADER_SIZE, ""), unnamed, executeUnnamed]);
}
