/**
 * The savepoint that lets a guarded request be retried in a transaction block. It ends before the
 * Execute, so it gets no transaction ID, and RELEASE keeps its locks and portal. The statements and
 * their portal are named, which preserves the client's unnamed ones.
 */

import { encodeFrontend } from "../../core/wire/frontend.ts";
import { closeAndRun, closeOf, parseOf, syncMessage } from "../protocol/internal_messages.ts";
import { concatenated } from "../protocol/partial_frame.ts";

const NAME = "pgpool_guard";
const SAVEPOINT = "pgpool_savepoint";
const RELEASE = "pgpool_release";

/** Messages, and the number of messages in their success response. */
export type Step = { readonly messages: Uint8Array; readonly responses: number };

export const RUN_RESPONSES = 3;

/** Executes a prepared statement that returns no rows. */
export const run = (statement: string, parameters: readonly Uint8Array[] = []): Step => ({
  messages: concatenated([
    encodeFrontend({
      kind: "Bind",
      portal: NAME,
      statement,
      parameterFormats: [],
      parameters,
      resultFormats: [],
    }),
    encodeFrontend({ kind: "Execute", portal: NAME, rowsMax: 0 }),
    closeOf(NAME, "P"),
  ]),
  responses: RUN_RESPONSES,
});

export const prepareSavepoint: Step = {
  messages: concatenated([
    ...[closeOf(SAVEPOINT), parseOf(SAVEPOINT, `SAVEPOINT ${NAME}`)],
    ...[closeOf(RELEASE), parseOf(RELEASE, `RELEASE ${NAME}`)],
  ]),
  responses: 4,
};
export const setSavepoint = run(SAVEPOINT);
export const releaseSavepoint = run(RELEASE);

export const rollBackSavepoint = concatenated([
  closeAndRun(`ROLLBACK TO ${NAME}`),
  closeAndRun(`RELEASE ${NAME}`),
  syncMessage,
]);
