/** Session events recorded in the log and counters. */
import { expect, test } from "bun:test";
import { errorResponse } from "../../core/wire/backend.ts";
import { messageOf } from "./conversation.ts";
import { Fixture, type FixtureNode } from "./fixture.ts";

const terminating = errorResponse({ severity: "FATAL", code: "57P01", message: "terminating" });
for (const mode of ["streaming_replication", "native_replication"] as const) {
  test.each([false, true])(
    `${mode}: a FATAL is recorded once; during a statement: %p`,
    (isBusy) => {
      const fixture = new Fixture({ nodes: 2, mode });
      if (isBusy) fixture.send(messageOf("Q BEGIN"));
      fixture.session.fromNode((fixture.nodes[0] as FixtureNode).link, terminating);
      expect(fixture.statements.filter((noted) => noted === "node 0 has ended")).toHaveLength(1);
    },
  );
}
