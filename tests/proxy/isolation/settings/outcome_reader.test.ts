import { expect, test } from "bun:test";
import {
  commandComplete,
  encodeBackend,
  errorResponse,
  readyForQuery,
} from "../../../../core/wire/backend.ts";
import { OutcomeReader } from "../../../../proxy/isolation/settings/outcome_reader.ts";

/** Any other word is a command tag. */
const messages: Record<string, Uint8Array> = {
  I: readyForQuery("I"),
  T: readyForQuery("T"),
  error: errorResponse({ severity: "ERROR", code: "22012", message: "division by zero" }),
  row: encodeBackend({ kind: "DataRow", values: [commandComplete("ROLLBACK")] }),
  suspended: encodeBackend({ kind: "PortalSuspended" }),
};

test.each([
  ["SET,I", "committed"],
  ["SET,T,row,SELECT 1,T,COMMIT,I", "committed"],
  ["SET,I,ROLLBACK PREPARED,I", "committed"],
  ["SET,T,INSERT 0 1,T,ROLLBACK,I", "rolled_back"],
  ["SET,SAVEPOINT,ROLLBACK,T,ROLLBACK,I", "rolled_back"],
  ["SET,T", "unknown"],
  ["SET,T,error,I", "unknown"],
  ["SET,I,BEGIN,T,ROLLBACK,I", "unknown"],
  ["SET,COMMIT,SET,ROLLBACK,I", "unknown"],
  ["DISCARD ALL,ROLLBACK,I", "unknown"],
  ["SET,SAVEPOINT,ROLLBACK,T,COMMIT,I", "unknown"],
  ["SET,ROLLBACK,row,suspended,I", "unknown"],
] as const)("the outcome of %s is %s, however the bytes are chunked", (words, outcome) => {
  const bytes = Buffer.concat(
    words.split(",").map((word) => messages[word] ?? commandComplete(word)),
  );
  for (let size = 1; size <= bytes.length; size++) {
    const reader = new OutcomeReader();
    for (let at = 0; at < bytes.length; at += size) reader.read(bytes.subarray(at, at + size));
    expect(reader.outcome).toBe(outcome);
  }
});
