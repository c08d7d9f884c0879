/** An observer sees each message of a session once, for any chunking. */
import { expect, test } from "bun:test";
import { encodeFrontend, type FrontendMessage } from "../../../core/wire/frontend.ts";
import { concat, Fixture } from "../../golden/fixture.ts";

const bind = { parameterFormats: [], parameters: [], resultFormats: [] };
const executed = (sql: string): FrontendMessage[] => [
  { kind: "Parse", statement: "", sql, parameterTypes: [] },
  { kind: "Bind", portal: "", statement: "", ...bind },
  { kind: "Describe", target: "P", name: "" },
  { kind: "Execute", portal: "", rowsMax: 0 },
  { kind: "Sync" },
];
/** Reads and writes by turns, so that the session has to wait again and again. */
const messages: readonly FrontendMessage[] = [
  { kind: "Query", sql: "SELECT 1" },
  { kind: "Query", sql: "INSERT INTO t VALUES (1)" },
  { kind: "Query", sql: "SELECT count(*) FROM t" },
  ...executed("SELECT 2"),
  ...executed("INSERT INTO t VALUES (2)"),
  { kind: "Query", sql: "BEGIN" },
  { kind: "Query", sql: "SELECT 1/0" },
  { kind: "Query", sql: "SELECT 3" },
  { kind: "Query", sql: "ROLLBACK" },
  ...executed("SELECT 1/0"),
  { kind: "Query", sql: "SELECT 4" },
];
const frames = messages.map((message) => encodeFrontend(message));

for (const size of [1, 7, 64, 10_000]) {
  test(`every message is reported once, with ${size}-byte chunks`, () => {
    const fixture = new Fixture({ nodes: 2 });
    const fromClient: string[] = [];
    const fromNodes: string[] = [];
    const toNodes: string[] = [];
    fixture.session.observer = {
      fromClient: (bytes, at, end) => fromClient.push(Buffer.from(bytes.slice(at, end)).toString()),
      fromNode: (node, type) => fromNodes.push(`${node}${String.fromCharCode(type)}`),
      toNode: (node, statement) => toNodes.push(`${node} ${statement}`),
    };
    fixture.send(concat(frames), size);
    fixture.settle();
    expect(fromClient).toEqual(frames.map((frame) => Buffer.from(frame).toString()));
    const ready = fromNodes.filter((each) => each.endsWith("Z")).length;
    expect(ready).toBeGreaterThanOrEqual(messages.filter(({ kind }) => kind === "Query").length);
    expect(toNodes).toContain("1 D message");
    expect(toNodes).toContain("0 Sync");
    expect(toNodes.some((each) => /^0 SELECT .*pg_catalog/.test(each))).toBe(true);
  });
}

test("nothing is reported after the observer is removed", () => {
  const fixture = new Fixture({ nodes: 1 });
  let received = 0;
  const count = () => {
    received++;
  };
  fixture.session.observer = { fromClient: count, fromNode: count, toNode: count };
  fixture.send(encodeFrontend({ kind: "Query", sql: "SELECT 1" }));
  fixture.settle();
  expect(received).toBeGreaterThan(1);
  const before = received;
  fixture.session.observer = undefined;
  fixture.send(encodeFrontend({ kind: "Query", sql: "SELECT 1" }));
  fixture.settle();
  expect(received).toBe(before);
});
