/** Blocks whose BEGIN no server has received, after errors and lost connections. */
import { expect, test } from "bun:test";
import { Fixture, type FixtureNode } from "./fixture.ts";
import { check, checkInTurn } from "./model/model_runner.ts";
import { parse, query, runs, type Script, sync } from "./model/model_scripts.ts";

const extended = (sql: string): Script => [parse("", sql), ...runs("")];

/** The second Parse fails, so the server skips the COMMIT. */
const failedSegment = [
  parse("", "BEGIN"),
  parse("", "SELECT n FROM missing"),
  ...extended("COMMIT"),
];

test.each([
  ["a ROLLBACK TO that fails", extended("ROLLBACK TO b")],
  ["a simple ROLLBACK TO that fails", [query("ROLLBACK TO b")]],
  ["a ROLLBACK TO that succeeds", extended("ROLLBACK TO a")],
  ["a SAVEPOINT", extended("SAVEPOINT b")],
  ["a BEGIN", extended("BEGIN")],
  ["a simple BEGIN", [query("BEGIN")]],
  ["ROLLBACK AND CHAIN", extended("ROLLBACK AND CHAIN")],
])("no connection is dropped when a failed segment is followed by %s", (_, next) => {
  const begun = ["BEGIN", "INSERT INTO t VALUES (1)", "SAVEPOINT a"].map(query);
  const rest = ["ROLLBACK AND CHAIN", "SELECT n FROM t", "COMMIT"].map(query);
  check(
    { nodes: 2, shares: true },
    [...begun, ...failedSegment, ...next, ...rest, sync],
    [],
    [0.5],
  );
});

test("no connection is dropped when a BEGIN follows a COMMIT that the primary has skipped", () => {
  const failing = [parse("s1", "UPDATE busy SET n = 1"), ...runs("s1").slice(0, 2)];
  const turns = [
    [
      query("BEGIN"),
      ...failing,
      ...extended("COMMIT"),
      ...["BEGIN", "PREPARE q AS SELECT 7"].map(query),
      sync,
    ],
    [query("ROLLBACK TO a; RELEASE a")],
    ["ROLLBACK", "SELECT n FROM t"].map(query),
  ];
  checkInTurn({ nodes: 3, shares: true }, turns, [0]);
});

test("a BEGIN needs no primary, and its first statement waits for the next one", () => {
  const fixture = new Fixture({ nodes: 2, shares: true });
  const [primary] = fixture.nodes as [FixtureNode];
  primary.gone = true;
  fixture.session.nodeLost(primary.link, "closed");
  fixture.send(query("BEGIN"));
  fixture.advanceTime();
  expect(Buffer.from(fixture.seen).toString("latin1")).toEndWith("T");
  expect(fixture.noted).toEqual([]);
  fixture.send(query("INSERT INTO t VALUES (1)"));
  expect(fixture.noted).toEqual(["waits for a node that takes writes"]);
});

test("a first read that waits for a connection to a standby goes elsewhere when that is lost", () => {
  const fixture = new Fixture({ nodes: 2, shares: true });
  const standby = fixture.nodes[1] as FixtureNode;
  const begin = "BEGIN READ ONLY";
  for (const sql of [begin, "SELECT 1", "COMMIT", begin]) {
    fixture.send(query(sql));
    fixture.settle();
  }
  fixture.mockLeases?.setFull(true, fixture.session);
  fixture.send(query("SELECT 2"));
  standby.gone = true;
  fixture.session.nodeLost(standby.link, "closed");
  fixture.mockLeases?.setFull(false, fixture.session);
  fixture.settle();
  expect(Buffer.from(fixture.seen).toString("latin1")).toEndWith(
    "2C\0\0\0\rSELECT 1\0Z\0\0\0\x05T",
  );
});
