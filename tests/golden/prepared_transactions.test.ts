/** DDL in a prepared transaction becomes visible at COMMIT PREPARED. */
import { describe, expect, spyOn, test } from "bun:test";
import { qualifiedName } from "../../core/sql/syntax/parse_tree.ts";
import { concat, Fixture } from "./fixture.ts";
import { bind, execute, parse, query, sync } from "./model/model_scripts.ts";

const alter = "ALTER TABLE t ALTER n TYPE bigint";
const insert = "INSERT INTO t VALUES (1)";
const prepare = "PREPARE TRANSACTION 'x'";
const commit = "COMMIT PREPARED 'x'";
const rollback = "ROLLBACK PREPARED 'x'";
const altered = ["BEGIN", alter, prepare];
const written = ["BEGIN", insert, prepare];

/** The model server has no second phase. It gets a statement of the same length that succeeds. */
function withoutSecondPhase(bytes: Uint8Array): Uint8Array {
  const text = Buffer.from(bytes).toString("latin1");
  const harmless = (sql: string) => "NOTIFY ".padEnd(sql.length, "c");
  return Buffer.from(text.replace(/\w+ PREPARED '.'/, harmless), "latin1");
}

describe.each([
  ["simple", (sql: string) => query(sql)],
  ["extended", (sql: string) => concat([parse("", sql), bind("", ""), execute(""), sync])],
])("in the %s protocol the relation cache", (_, requestOf) => {
  /** Whether the facts that are read between these statements and `end` are still cached after it. */
  function keepsFacts(before: readonly string[], end: string): boolean {
    const fixture = new Fixture({ nodes: 2 });
    for (const { server } of fixture.nodes) {
      const feed = server.feed.bind(server);
      spyOn(server, "feed").mockImplementation((bytes) => feed(withoutSecondPhase(bytes)));
    }
    const run = (sql: string) => {
      fixture.send(requestOf(sql));
      fixture.settle();
    };
    const isCached = () =>
      fixture.router.catalog.relation(qualifiedName(undefined, "t")) !== undefined;
    for (const sql of [...before, "SELECT n FROM t"]) run(sql);
    expect(isCached()).toBe(true);
    run(end);
    expect(Buffer.from(fixture.seen).includes("SERROR")).toBe(false);
    return isCached();
  }

  test.each([
    ["has changed definitions", altered],
    ["was prepared elsewhere", []],
    ["has changed definitions, and has the name of an earlier one", [...written, ...altered]],
    ["was prepared elsewhere with the name of a committed one", [...written, commit]],
    ["was prepared elsewhere with the name of one that was rolled back", [...written, rollback]],
  ])("is cleared by the commit of a transaction that %s", (_, before) => {
    expect(keepsFacts(before, commit)).toBe(false);
  });

  test.each([
    ["the commit of a transaction that has only written rows", written, commit],
    ["such a commit behind one with definitions", [...altered, commit, ...written], commit],
    ["such a commit behind that of an unknown one", [...written, "COMMIT PREPARED 'y'"], commit],
    ["a rollback", altered, rollback],
  ])("is kept after %s", (_, before, end) => {
    expect(keepsFacts(before, end)).toBe(true);
  });
});
