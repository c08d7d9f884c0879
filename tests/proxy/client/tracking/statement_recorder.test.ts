/** Effects of client statements on pooled connections. */
import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { StatementRecorder } from "../../../../proxy/client/tracking/statement_recorder.ts";
import type { NodeLink } from "../../../../proxy/protocol/pending_response.ts";
import { Counters } from "../../../../proxy/stats/counters.ts";
import { parser } from "../../../golden/fixture.ts";
import { configOf } from "../../routing/rules.ts";

type Arguments = ConstructorParameters<typeof StatementRecorder>;

test.each([
  ["ALTER ROLE marks a client's dedicated connections outdated", undefined, true],
  [
    "ALTER ROLE in a shared pool does not delay WAIT_CLOSE",
    { state: { recordStatement() {} }, serverOf() {} },
    false,
  ],
])("%s", (_, leases, isOutdated) => {
  const set = {
    isOutdated: false,
    backends: [],
    markOutdated() {
      this.isOutdated = true;
    },
  };
  const engine = {
    steadyClock: () => 0,
    counters: new Counters(),
    process: { broadcastInvalidation() {} },
  };
  const notes = new StatementRecorder(
    { config: configOf({}, 1).config, set, leases, monitors: {} } as unknown as Arguments[0],
    engine as unknown as Arguments[1],
  );
  const sql = "ALTER ROLE ann LOGIN";
  const link = { id: nodeId(0) } as NodeLink;
  notes.sent(link, "", sql, parser.analysis(sql), "write");
  expect(set.isOutdated).toBe(isOutdated);
});

test("the last statement is shown to other clients in UTF-8, regardless of its encoding", () => {
  const notes = new StatementRecorder(
    { session: { recordLastStatements() {} } } as Arguments[0],
    { steadyClock: () => 0 } as Arguments[1],
  );
  notes.setLastStatement({ id: nodeId(0) } as NodeLink, "SELECT 'caf\udce9'");
  expect(notes.lastOn(nodeId(0))).toBe("SELECT 'caf\ufffd'");
});
