/** In replication modes, one node stops in a query string that commits by itself. */
import { describe, expect, test } from "bun:test";
import { errorResponse } from "../../../core/wire/backend.ts";
import { BUFFERED_SIZE_MAX } from "../../../proxy/protocol/messages.ts";
import { endOfStatements } from "../../../proxy/session/native/interrupted_queries.ts";
import { Cluster, insert, run } from "../replicating_pair.ts";

const write = insert(1);
const block = `BEGIN; ${write}; COMMIT`;
/** pgpool does not cut a string with this statement into parts. */
const whole = "SET backslash_quote = 'on'";
const errorOf = (code: string) => errorResponse({ severity: "ERROR", code, message: "stopped" });

describe.each([
  ["native_replication", "57014"],
  ["native_replication", "55P03"],
  ["snapshot_isolation", "40P01"],
] as const)("in %s with %s", (mode, code) => {
  test.each([
    [block, 1, "CEe", 0],
    [`${block}; ${block}`, 4, "CCCCEe", 1],
    [`${block}; ${write}; ${write}`, 4, "CCCCEi", 1],
    [`BEGIN; ROLLBACK; ${block}`, 3, "CCCEe", 0],
    [`${block}; BEGIN`, 4, "CCCCEe", 1],
  ])(
    "the main node stops %s after %d statements, and so does the other one",
    (sql, at, response, rows) => {
      const cluster = new Cluster(mode);
      cluster.main.server.failAfter(at + 1, errorOf(code));
      const received = cluster.respond(`Q ${whole}; ${sql}`);
      expect([received, cluster.rows]).toEqual([`C${response}`, [rows, rows]]);
      expect(cluster.statuses).toBe(response.slice(-1).toUpperCase().repeat(2));
      expect(Buffer.from(cluster.fixture.seen).toString()).toContain(code);
    },
  );

  test("the main node stops after a new savepoint: a rollback to it keeps the same rows on all nodes", () => {
    const cluster = new Cluster(mode);
    for (const sql of ["BEGIN", "SAVEPOINT a", write]) cluster.respond(`Q ${sql}`);
    cluster.main.server.failAfter(2, errorOf(code));
    expect(cluster.respond(`Q RELEASE a; SAVEPOINT a; ${write}`)).toBe("CCEe");
    for (const sql of ["ROLLBACK TO a", "COMMIT"]) cluster.respond(`Q ${sql}`);
    expect(cluster.rows).toEqual([1, 1]);
  });

  test("another node stops before a COMMIT that the main node has run: the difference is reported", () => {
    const cluster = new Cluster(mode);
    cluster.other.server.failAfter(2, errorOf(code));
    cluster.respond(`Q ${whole}; ${block}; BEGIN`);
    expect(cluster.fixture.noted).toContain("failed to read kind from backend");
    expect(cluster.fixture.ended?.kind).toBe("broken");
  });

  test("another node stops after the last COMMIT: the transaction fails on all", () => {
    const cluster = new Cluster(mode);
    cluster.other.server.failAfter(5, errorOf(code));
    expect(cluster.respond(`Q ${whole}; ${block}; BEGIN; ${write}`)).toBe("CCCCCEe");
    expect([cluster.rows, cluster.statuses]).toEqual([[1, 1], "EE"]);
  });
});

test.each([
  [1, "CEe", 0],
  [4, "CCCCEe", 1],
])(
  "both nodes stop after %d statements of a query string that is not parsed",
  (at, response, rows) => {
    const cluster = new Cluster();
    cluster.main.server.failAfter(at, errorOf("55P03"));
    const slowToLex = `INSERT INTO t VALUES (CAST(${"+".repeat(1000)}1 AS int))`;
    const received = cluster.respond(`Q ${block}; BEGIN; ${slowToLex}; COMMIT`);
    expect([received, cluster.rows]).toEqual([response, [rows, rows]]);
    expect(cluster.fixture.noted.join()).toContain("pgpool cannot analyse");
  },
);

test("no node runs a script that is too long to be parsed", () => {
  const cluster = new Cluster();
  const received = cluster.respond(`Q ${block};${" ".repeat(BUFFERED_SIZE_MAX)}${block}`);
  expect([received, cluster.rows]).toEqual(["Ei", [0, 0]]);
  expect(Buffer.from(cluster.fixture.seen).toString()).toContain("54000");
});

test.each([
  ";SELECT ';' -- ;\n;; COMMIT ",
  "CREATE RULE r AS ON INSERT TO t DO (NOTIFY a; NOTIFY b); END",
  "BEGIN; CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN true THEN 1 END; SELECT 2; END",
  "BEGIN; CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT t.end FROM t; SELECT 2; END",
  "BEGIN; CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT t.case FROM t; END",
  "BEGIN; CREATE OR REPLACE PROCEDURE p() BEGIN ATOMIC SELECT 1 AS end; SELECT 2 end; END",
  "BEGIN; CREATE PROCEDURE p() BEGIN ATOMIC SELECT 1 AS case, 2 case; END",
  "BEGIN; CREATE PROCEDURE p() BEGIN ATOMIC SELECT t.begin atomic FROM t; END",
  "BEGIN; CREATE PROCEDURE p() BEGIN ATOMIC SELECT atomic end FROM t;; END",
  "CREATE PROCEDURE p() BEGIN ATOMIC END; END",
  "SELECT begin atomic FROM t; CREATE VIEW v AS SELECT t.begin atomic FROM t",
])("%j has two statements", (two) => {
  expect(endOfStatements(`${two}; SELECT 1; COMMIT`, 2, true)).toBe(two.length);
  expect(endOfStatements(two, 2, true)).toBe(two.length);
});

test.each([
  [true, "SELECT 'a\\'"],
  [false, "SELECT 'a\\';', N'\\';'\n'\\';'"],
])("with standard_conforming_strings %p, %j is one statement", (standardStrings, one) => {
  expect(endOfStatements(`${one}; SELECT ';'`, 1, standardStrings)).toBe(one.length);
});

describe.each([
  ["a Query", (sql: string) => `Q ${sql}`],
  ["an Execute", (sql: string) => `${run(sql)} | S`],
])("%s outside a block", (_, lineOf) => {
  const index = "CREATE INDEX CONCURRENTLY ON t (n)";

  function stopped(sql: string, code: string) {
    const cluster = new Cluster();
    cluster.main.server.failAfter(0, errorOf(code));
    const response = cluster.respond(lineOf(sql));
    const { noted, ended } = cluster.fixture;
    const warns = noted.some((line) => line.startsWith("the nodes may differ"));
    return { response, hasOtherRun: cluster.rows[1] !== 0, warns, ended };
  }

  test.each([
    ["DROP DATABASE d", "55P03", false],
    [index, "55P03", true],
    [index, "57014", true],
    ["DO 'COMMIT'", "57014", true],
  ])("the main node stops %s with %s, and no other node runs it", (sql, code, warns) => {
    const response = expect.stringMatching(/Ei$/);
    expect(stopped(sql, code)).toEqual({ response, hasOtherRun: false, warns, ended: undefined });
  });

  test("after lock_timeout the others run code that may have committed, and the difference is reported", () => {
    const { warns, ended } = stopped("DO 'COMMIT'", "55P03");
    expect([warns, ended?.kind]).toEqual([true, "broken"]);
  });
});
