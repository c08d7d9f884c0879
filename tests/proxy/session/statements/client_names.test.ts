import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { NodeLink } from "../../../../proxy/protocol/pending_response.ts";
import { ClientNames } from "../../../../proxy/session/statements/client_names.ts";
import { StatementRegistry } from "../../../../proxy/session/statements/statement_registry.ts";
import { Portal, Prepared } from "../../../../proxy/session/statements/statements.ts";
import { parser } from "../../../golden/fixture.ts";

const link = new NodeLink(nodeId(0), { send: () => true, pause() {}, resume() {} });

function statement(name: string, sql = "SELECT 1"): Prepared {
  const analysis = parser.analysis(sql);
  return new Prepared({
    name,
    sql,
    analysis,
    message: new Uint8Array(),
    links: [link],
    why: "read",
  });
}

/** The text has succeeded on the node. */
function succeed({ statements }: ClientNames, sql: string): void {
  statements.onSqlDone(parser.analysis(sql), [link.id], { columns: { of: () => undefined } });
}

const portal = (name: string) => new Portal(name, statement("s"), [link], "read", 1);

test("a Close that was discarded leaves the portal, whatever was bound by its name since", () => {
  const names = new ClientNames(new StatementRegistry());
  const open = names.bind(portal("p"));
  const closing = names.close("P", "p");
  expect(names.portals.get("p")).toBeUndefined();
  const later = names.bind(portal("p"));
  names.resolve(closing, [link], "skipped");
  expect(names.portals.get("p")).toBe(later);
  names.resolve(later, [link], "skipped");
  expect(names.portals.get("p")).toBe(open);
});

test("the end of a transaction drops the portals that were bound before it, not those bound after it", () => {
  const names = new ClientNames(new StatementRegistry());
  for (const name of ["p", "q"]) names.resolve(names.bind(portal(name)), [link], "good");
  const [later, other] = [names.bind(portal("p")), names.bind(portal("r"))];
  names.portals.transactionEnded();
  expect(["p", "q", "r"].map((name) => names.portals.get(name))).toEqual([later, undefined, other]);
  names.resolve(later, [link], "skipped");
  expect(names.portals.get("p")).toBeUndefined();
});

test("a query removes the unnamed statement and portal, though an earlier Close of them was discarded", () => {
  const names = new ClientNames(new StatementRegistry());
  names.resolve(names.parse(statement("")), [link], "good");
  names.resolve(names.bind(portal("")), [link], "good");
  const closings = [names.close("S", ""), names.close("P", "")];
  names.querySent(parser.analysis("SELECT 1"), false);
  for (const closing of closings) names.resolve(closing, [link], "skipped");
  expect(names.statements.get("")).toBeUndefined();
  expect(names.portals.get("")).toBeUndefined();
});

test("a discarded Close keeps a statement from PREPARE", () => {
  const names = new ClientNames(new StatementRegistry());
  succeed(names, "PREPARE s AS SELECT 1");
  const created = names.statements.bySql("s");
  expect(created).toBeDefined();
  const closing = names.close("S", "s");
  expect(names.statements.isTaken("s")).toBe(false);
  names.resolve(closing, [link], "skipped");
  expect(names.statements.bySql("s")).toBe(created);
});

test.each([
  ["SELECT 2", false, false],
  ["", false, true],
  ["SELECT 2", true, true],
  ["ROLLBACK", true, false],
])(
  "the query %j (in a failed transaction: %p) leaves the unnamed portal: %p",
  (sql, isFailed, stays) => {
    const names = new ClientNames(new StatementRegistry());
    names.parse(statement(""));
    names.bind(portal(""));
    names.querySent(parser.analysis(sql), isFailed);
    expect(names.statements.get("")).toBeUndefined();
    expect(names.portals.get("") !== undefined).toBe(stays);
  },
);

test("a multi-statement DEALLOCATE removes statements from Parse and PREPARE", () => {
  const names = new ClientNames(new StatementRegistry());
  succeed(names, "PREPARE b AS SELECT 1");
  for (const name of ["a", "c", ""]) names.parse(statement(name));
  succeed(names, "DEALLOCATE a; DEALLOCATE b");
  expect(["a", "b", "c"].map((name) => names.statements.isTaken(name))).toEqual([
    false,
    false,
    true,
  ]);
  succeed(names, "DEALLOCATE ALL");
  expect(names.statements.isTaken("c")).toBe(false);
  expect(names.statements.get("")).toBeDefined();
});

test.each(["before", "behind"])(
  "a Parse that fails leaves the name to a PREPARE that was answered %s its sending",
  (when) => {
    const names = new ClientNames(new StatementRegistry());
    const { statements } = names;
    if (when === "before") succeed(names, "PREPARE s AS SELECT 1");
    const refused = names.parse(statement("s"));
    if (when === "behind") succeed(names, "PREPARE s AS SELECT 1");
    expect(statements.parsed("s")).toBe(refused);
    expect(statements.infoOf("s")?.sql).toBe("PREPARE s AS SELECT 1");
    names.resolve(refused, [link], "failed");
    expect(statements.parsed("s")).toBeUndefined();
    expect(statements.infoOf("s")?.sql).toBe("PREPARE s AS SELECT 1");
    expect(statements.hasBySql).toBe(true);
    names.resolve(names.close("S", "s"), [link], "good");
    expect([statements.isTaken("s"), statements.hasBySql]).toEqual([false, false]);
  },
);

test("a Parse that succeeds takes the name from a PREPARE that a function has deallocated", () => {
  const names = new ClientNames(new StatementRegistry());
  succeed(names, "PREPARE s AS SELECT 1");
  names.resolve(names.parse(statement("s")), [link], "good");
  expect(names.statements.bySql("s")).toBeUndefined();
  expect(names.statements.hasBySql).toBe(false);
});
