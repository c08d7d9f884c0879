import { expect, test } from "bun:test";
import { GuardedRequest } from "../../../proxy/auto_prepare/guarded_request.ts";
import type { RequestStart } from "../../../proxy/session/statements/statement_sharing.ts";
import { backend, chunkSizes, frontend, respond, Writes } from "../protocol/message_letters.ts";

/** The checks are a Bind and a Describe. A failure of the Bind cannot be undone. */
function fixture(request: string, start: RequestStart) {
  const isQuery = request.startsWith("Q");
  const writes = new Writes();
  const events: string[] = [];
  const substitution = {
    messages: [frontend(isQuery ? "BDDES" : "BD")],
    replacedSize: frontend(isQuery ? "Q" : "PB").length,
    responses: 3,
    retryableAfter: 1,
    onDescription: (position: number) => void events.push(`description ${position}`),
    onSuccess: () => Buffer.concat(backend(isQuery ? "" : "12")),
    onFailure(position: number, error: Uint8Array, isRetried: boolean) {
      events.push(`${isRetried ? "retry" : "failure"} ${position}`);
      return error.slice();
    },
  };
  const guarded = new GuardedRequest(substitution, start, { transmit: writes.send });
  guarded.send(frontend(request));
  return { guarded, writes, events };
}

const afterBegin = { statementCount: 1 };
const rolledBack = { statementCount: 1, rolledBack: frontend("PBE") };
const ROLL_BACK_SAVEPOINT = "CCPBECCCCPBECCS";

/** The client's messages and the server's responses; what the session and the server then receive. */
test.each<[string, string, RequestStart, string, string, string]>([
  ["the checks pass", "PBES", "idle", "2NtAT DCi", "NA12DCi", "BDES"],
  ["a Query gets a simple response", "Q", "idle", "2tT TDDCNi", "TDDNCi", "BDDES"],
  ["a Query without rows", "Q", "block", "2tT nC3Sb", "CSb", "BDDES"],
  ["a Query whose commit fails", "Q", "idle", "2tT nCEi", "Ei", "BDDES"],
  ["a check fails", "PBESQ", "idle", "2Ei 12Ci", "12Ci", "BDES PBES Q"],
  ["a check of a Query fails", "Q", "idle", "2tEi nCi", "nCi", "BDDES Q"],
  ["a check fails before the Sync", "PB", "idle", "2Ei 12", "12", "BDH S PB"],
  ["a check fails in a block", "Q", "block", "2Ee 12Cb Cb", "Cb", `BDDES ${ROLL_BACK_SAVEPOINT} Q`],
  ["the savepoint is lost", "Q", "block", "2Ee Xe Ee", "Ee", `BDDES ${ROLL_BACK_SAVEPOINT} Q`],
  ["a failure cannot be undone", "PBESQ", "block", "Ee", "Ee", "BDES Q"],
  ["a check is canceled", "Q", "idle", "2Xi", "Xi", "BDDES"],
  ["a BEGIN precedes", "PBES", afterBegin, "12NC 2tT Cb", "12NC12Cb", "BDES"],
  ["a BEGIN in a Query precedes", "PBES", "after_begin_query", "Cb 2tT Cb", "Cb12Cb", "BDES"],
  ["the BEGIN fails", "PBESQ", afterBegin, "1Xi", "1Xi", "BDES Q"],
  ["the BEGIN before a Query fails", "QS", afterBegin, "1X AiE i", "1XAi", "BDDES D S"],
  ["a ROLLBACK follows", "QQ", rolledBack, "12C 2tT TCb Ci", "12CTCbCi", "BDDESQ"],
  [
    "a check fails before a ROLLBACK",
    "PBESQ",
    rolledBack,
    "12C 2Ee Ci 1Xi 12Cb 12Cb Ci",
    "12C12CbCi",
    "BDESQ PBES PBES PBESQ",
  ],
])("%s", (_, request, start, responses, received, sent) => {
  for (const size of chunkSizes) {
    const { guarded, writes } = fixture(request, start);
    expect([respond(guarded, responses, size), writes.take()]).toEqual([received, sent]);
    expect(guarded.isFinished).toBe(true);
  }
});

test("the messages of a later write wait for the checks", () => {
  const { guarded, writes } = fixture("PB", "idle");
  guarded.send(frontend("ES"));
  expect(writes.take()).toBe("BDH");
  respond(guarded, "2tT");
  expect(writes.take()).toBe("ES");
});

test.each<[RequestStart, string, string[]]>([
  ["idle", "2NtT TCi", ["description 1", "description 2"]],
  ["block", "2tEe nb", ["description 1", "retry 2"]],
  ["idle", "2Xi", ["failure 1"]],
  [afterBegin, "12nX", ["failure 0"]],
])("the substitution learns the outcome (%j, %s)", (start, responses, expected) => {
  const { guarded, events } = fixture("Q", start);
  respond(guarded, responses);
  expect(events).toEqual(expected);
});
