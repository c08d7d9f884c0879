import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { NodeLink } from "../../../../proxy/protocol/pending_response.ts";
import { StatementRegistry } from "../../../../proxy/session/statements/statement_registry.ts";
import { Prepared } from "../../../../proxy/session/statements/statements.ts";

const linkTo = (id: number) =>
  new NodeLink(nodeId(id), { send: () => true, pause() {}, resume() {} });

/** An unnamed statement that no node knows. */
function statement(serial: number): Prepared {
  return new Prepared({
    name: "",
    sql: "SELECT 1",
    analysis: {} as StatementAnalysis,
    message: new Uint8Array(),
    serial,
    segment: 0,
    links: [],
    why: "read",
  });
}

test("a discarded Close keeps a statement served from the cache", () => {
  const names = new StatementRegistry();
  const kept = statement(1);
  kept.origin = "cache";
  names.set("", kept);
  names.delete("");
  names.undoClose(kept);
  expect(names.get("")).toBe(kept);
});

test("so does a discarded Parse that would have prepared it on a node", () => {
  const names = new StatementRegistry();
  const kept = statement(1);
  kept.origin = "cache";
  names.set("", kept);
  names.undoParse(kept, [], true);
  expect(names.get("")).toBe(kept);
});

test("a discarded Close does not restore a statement whose Parse failed", () => {
  const names = new StatementRegistry();
  const failed = statement(1);
  names.set("", failed);
  names.delete("");
  names.undoClose(failed);
  expect(names.get("")).toBeUndefined();
});

test("a discarded Parse restores the statement of a retried one", () => {
  const names = new StatementRegistry();
  const again = statement(1);
  names.set("", again);
  names.undoParse(again, [], false);
  again.onReparsed([linkTo(1)], "read");
  names.set("", again);
  const discarded = statement(2);
  discarded.previous = again;
  names.set("", discarded);
  names.undoParse(discarded, [], true);
  expect(names.get("")).toBe(again);
});

function named(name: string, link: NodeLink): Prepared {
  const { sql, analysis, message, why } = statement(0);
  return new Prepared({ name, sql, analysis, message, why, links: [link] });
}

test("releasing a connection affects only the statements used on it", () => {
  const names = new StatementRegistry();
  const link = linkTo(0);
  const all = Array.from({ length: 100 }, (_, at) => named(`s${at}`, link));
  for (const each of all) names.set(each.name, each);
  names.evictFrom(link);
  const requested: string[] = [];
  for (const each of all) {
    each.markMissingOn = (from) => {
      requested.push(each.name);
      return Prepared.prototype.markMissingOn.call(each, from);
    };
  }
  all[7]?.addLink(link);
  expect(names.evictFrom(link)).toBe(true);
  expect(names.evictFrom(link)).toBe(false);
  names.evictShared(link, undefined);
  expect(requested).toEqual(["s7"]);
  expect(all.filter((each) => each.isOn(link))).toEqual([]);
});

test("a statement leaves a second connection after it has left the first one", () => {
  const names = new StatementRegistry();
  const [first, second] = [linkTo(0), linkTo(1)];
  const both = named("s", first);
  names.set("s", both);
  both.addLink(second);
  expect([first, second, second].map((link) => names.evictFrom(link))).toEqual([true, true, false]);
});

test("a statement leaves its connection when its Close was discarded", () => {
  const names = new StatementRegistry();
  const link = linkTo(0);
  const kept = named("s", link);
  names.set("s", kept);
  names.delete("s");
  names.undoClose(kept);
  expect(names.evictFrom(link)).toBe(true);
});
