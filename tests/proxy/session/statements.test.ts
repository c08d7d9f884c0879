import { expect, test } from "bun:test";
import { nodeId } from "../../../core/cluster/state.ts";
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { NodeLink } from "../../../proxy/session/due_response.ts";
import { StatementRegistry } from "../../../proxy/session/statements/statement_registry.ts";
import { Prepared } from "../../../proxy/session/statements/statements.ts";

/** An unnamed statement that no node knows. */
function statement(serial: number): Prepared {
  return new Prepared({
    name: "",
    sql: "SELECT 1",
    facts: {} as StatementFacts,
    message: new Uint8Array(),
    otherMessage: undefined,
    serial,
    segment: 0,
    links: [],
    why: "read",
  });
}

test("a Close that was discarded leaves what was answered from memory", () => {
  const names = new StatementRegistry();
  const kept = statement(1);
  kept.origin = "cache";
  names.set("", kept);
  names.delete("");
  names.notClosed(kept);
  expect(names.get("")).toBe(kept);
});

test("so does a Parse that was to take it to a node", () => {
  const names = new StatementRegistry();
  const kept = statement(1);
  kept.origin = "cache";
  names.set("", kept);
  names.notParsed(kept, [], true);
  expect(names.get("")).toBe(kept);
});

test("a Close that was discarded brings back nothing whose Parse had failed", () => {
  const names = new StatementRegistry();
  const failed = statement(1);
  names.set("", failed);
  names.delete("");
  names.notClosed(failed);
  expect(names.get("")).toBeUndefined();
});

test("a Parse that is sent again after it had failed is what a discarded one leaves", () => {
  const names = new StatementRegistry();
  const again = statement(1);
  names.set("", again);
  names.notParsed(again, [], false);
  again.parsedAnew(
    [new NodeLink(nodeId(1), { send: () => true, pause() {}, resume() {} })],
    "read",
  );
  names.set("", again);
  const discarded = statement(2);
  discarded.previous = again;
  names.set("", discarded);
  names.notParsed(discarded, [], true);
  expect(names.get("")).toBe(again);
});
