import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { CodeSummaries } from "../../../../proxy/client_state/code/code_summaries.ts";
import { ImplicitCode } from "../../../../proxy/client_state/code/implicit_code.ts";
import { inspectClient } from "../../../../proxy/client_state/inspection/full_inspection.ts";
import type { PoolContext } from "../../../../proxy/client_state/pool_context.ts";
import { ScriptedServer } from "../scripted_server.ts";

test.each([
  ["is cached from the primary", true, false, true],
  ["skips a standby, which may lag", false, false, false],
  ["is not cached after concurrent DDL", true, true, false],
])("the view prefilter %s", async (_, isPrimary, isRedefined, isKnown) => {
  const implicitCode = new ImplicitCode(() => 0, new CodeSummaries({ write() {} }, "d"));
  const { state } = new ScriptedServer(nodeId(0), () => {
    if (isRedefined) implicitCode.invalidate();
    return {};
  }).connection;
  const client = { own: new Set<string>(), assignments: undefined, isPrimary };
  await inspectClient(state, { implicitCode, user: "u" } as PoolContext, client);
  expect(implicitCode.isKnown).toBe(isKnown);
});
