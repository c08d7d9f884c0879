import { expect, test } from "bun:test";
import type { NodeId } from "../../../../core/base/state.ts";
import { CodeSummaries } from "../../../../proxy/client_state/code/code_summaries.ts";
import { ImplicitCode } from "../../../../proxy/client_state/code/implicit_code.ts";
import { SessionStateTracker } from "../../../../proxy/client_state/inspection/session_state_tracker.ts";
import { noSettings } from "../../../../proxy/client_state/settings/session_settings.ts";
import type { ServerConnection } from "../../../../proxy/shared_pool/server_connection.ts";

test.each([
  ["is cached from the primary", true, false, true],
  ["skips a standby, which may lag", false, false, false],
  ["is not cached after concurrent DDL", true, true, false],
])("the view prefilter %s", async (_, isPrimary, isRedefined, isKnown) => {
  const hiddenCode = new ImplicitCode(() => 0, new CodeSummaries({ write() {} }, "d"));
  const sessionState = new SessionStateTracker({
    client: { settings: noSettings },
    pools: { implicitCode: hiddenCode, user: "u" },
    startup: noSettings,
  } as unknown as ConstructorParameters<typeof SessionStateTracker>[0]);
  const server = {
    settings: noSettings,
    async inspect() {
      if (isRedefined) hiddenCode.invalidate();
      return { settings: noSettings, statements: 0 };
    },
  };
  await sessionState.inspect(0 as NodeId, server as unknown as ServerConnection, isPrimary);
  expect(hiddenCode.isKnown).toBe(isKnown);
});
