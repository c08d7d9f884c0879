import { beforeEach, describe, expect, test } from "bun:test";
import { StatementParser } from "../../../proxy/parser/parser.ts";

let parser: StatementParser;
beforeEach(async () => {
  parser = await StatementParser.load();
});

describe("StatementParser", () => {
  test("returns the same analysis for queries that are equal up to constants", () => {
    const analysis = parser.analysis("SELECT * FROM t WHERE id = 1");
    expect(parser.analysis("SELECT * FROM t WHERE id = 1")).toBe(analysis);
    expect(parser.analysis("SELECT * FROM t WHERE id = 4711")).toBe(analysis);
  });

  test("does not share an analysis that depends on constants", () => {
    expect(parser.analysis("SELECT pg_terminate_backend(1)").signalledPid).toBe(1);
    expect(parser.analysis("SELECT pg_terminate_backend(2)").signalledPid).toBe(2);
    expect(parser.analysis("SET transaction_read_only TO 0").destination).toBe("primary");
    expect(parser.analysis("SET transaction_read_only TO 1").destination).toBe("both");
    expect(parser.analysis("PREPARE p AS SELECT 1").prepares[0]?.sql).toEndWith("1");
    expect(parser.analysis("PREPARE p AS SELECT 2").prepares[0]?.sql).toEndWith("2");
  });

  test("memory stays bounded over a million distinct statements", () => {
    for (let i = 0; i < 1_000_000; i++) {
      // One in a hundred is of a shape of its own.
      parser.analysis(i % 100 === 0 ? `SELECT a${i} FROM t` : `SELECT ${i}, 'x${i}' FROM t`);
      if (i % 50_000 > 0) continue;
      const { texts, normalizedQueries, bytes } = parser.cacheStats;
      expect(texts).toBeLessThanOrEqual(8192);
      expect(normalizedQueries).toBeLessThanOrEqual(4096);
      expect(bytes).toBeLessThanOrEqual(25 * 1024 * 1024);
    }
  }, 60_000);

  test("parses each normalized query once", () => {
    const before = parser.parses;
    for (let i = 0; i < 50_000; i++) {
      parser.analysis(`SELECT c${i % 50} FROM once WHERE id = ${i} AND name = 'n${i}'`);
      parser.analysis(`INSERT INTO once${i % 50} VALUES (${i}, $1, 'x'), (1, $1, 'y${i}')`);
      parser.analysis("SELECT again FROM once");
    }
    expect(parser.parses - before).toBe(101);
  });

  test("treats unparsable SQL as a write with unknown effects", () => {
    const texts = ["selec 1", "SELECT 1 FROM", "\ud800", "SELECT\u00001", "'", "$a$", "/*"];
    for (const text of texts) {
      expect(parser.analysis(text)).toMatchObject({ destination: "primary", ddlScope: "catalog" });
    }
  });

  test("sends a megabyte of SQL to the primary without parsing it", () => {
    const analysis = parser.analysis(`SELECT ${"1 + ".repeat(300_000)} 1`);
    expect(analysis).toMatchObject({ destination: "primary", isAnalysed: false });
  });

  test("parses a long list of constants in normalized form", () => {
    const list = Array.from({ length: 50_000 }, (_, i) => `'${i}'`).join(",");
    expect(parser.analysis(`SELECT 1 FROM t WHERE a IN (${list})`).destination).toBe("either");
  });

  test("analyzes queries with many parameters and long constants at any length", () => {
    const parameters = Array.from({ length: 40_000 }, (_, i) => `$${i + 1}`);
    const long = "x".repeat(3_000_000);
    const read = { destination: "either", multiStatement: false, reason: "read" };
    expect(parser.analysis(`SELECT a FROM t WHERE b IN (${parameters.join(", ")})`)).toMatchObject(
      read,
    );
    const typed = parameters.map((each) => `${each}::INTEGER`).join(", ");
    expect(parser.analysis(`SELECT a FROM t WHERE b IN (${typed})`)).toMatchObject(read);
    expect(parser.analysis(`SELECT a FROM t WHERE b = '${long}'`)).toMatchObject(read);
    const two = parser.analysis(`SELECT '${long}'; DELETE FROM t`);
    expect(two).toMatchObject({ multiStatement: true, changedTables: ["t"] });
    const rows = parameters
      .slice(0, 10_000)
      .map((each) => `(${each}, now())`)
      .join(", ");
    expect(parser.analysis(`INSERT INTO s."T t" (a, b) VALUES ${rows}`)).toMatchObject({
      statement: { kind: "write", verb: "insert" },
      writtenTables: [{ schema: "s", name: "T t" }],
      changedTables: ["T t"],
      ddlScope: "nothing",
    });
  });

  test("reports no parameter count for a long query, since it skips some", () => {
    const rows = Array.from({ length: 20_000 }, (_, i) => `($${i + 1})`).join(",");
    const insert = "INSERT INTO t VALUES";
    expect(parser.analysis(`${insert} ${rows}`).lastParameter).toBeUndefined();
    expect(
      parser.analysis(`${insert} ${rows}${" ".repeat(2_000_000)}`).lastParameter,
    ).toBeUndefined();
    expect(parser.analysis(`${insert} ($1),($2),($3)`).lastParameter).toBe(3);
    expect(parser.analysis(`${insert} ($1),($1),($1)`).lastParameter).toBe(1);
  });

  test("treats 100,000 statements as multi-statement without parsing them", () => {
    const analysis = parser.analysis("SELECT a;".repeat(100_000));
    expect(analysis).toMatchObject({ destination: "primary", multiStatement: true });
  });

  test("survives expressions that exhaust the grammar's stack", async () => {
    // A shorter text fits the stack once the runtime has optimized the grammar.
    const deep = parser.fullAnalysis(`SELECT ${"a+".repeat(200_000)}a`, true);
    expect(deep.reason).toBe("unparsable");
    expect(parser.analysis("SELECT b").destination).toBe("primary");
    await parser.reloading;
    expect(parser.analysis("SELECT b").destination).toBe("either");
    expect(parser.analysis(`SELECT ${"(".repeat(20_000)}`).reason).toBe("unparsable");
  });

  test("does not trust its lexical rules where strings have backslash escapes", () => {
    const sql = "SELECT 'a\\' FROM t; DELETE FROM t --'";
    expect(parser.analysis("SELECT 'plain'", false).destination).toBe("either");
    expect(parser.analysis(sql, false).reason).toBe("not_analysed");
  });

  test.each([
    ["SET search_path = 'a\\b'", "session"],
    ["SELECT '\\\\';\n--\n-- a comment\n\nRESET ALL", "session"],
    ["SELECT set_config('a.b', '\\\\', false)", "session"],
    ["/* app */ SET a.b = '\\'", "session"],
    ["-- Name: x; Type: TABLE\nSET a.b = '\\'", "session"],
    ["DO $$BEGIN SET a.b = '\\'; END$$", "session"],
    ["SET transaction.id = '\\'", "session"],
    ["UPDATE t\nSET a = '\\\\'", "nothing"],
    ["BEGIN; SET  LOCAL a.b = '\\\\'", "nothing"],
  ] as const)("guesses the settings changed by SQL that it cannot analyze: %j", (sql, setsHere) => {
    expect(parser.analysis(sql, false)).toMatchObject({
      isAnalysed: false,
      nodeSettingScope: setsHere,
    });
  });
});

test("names keep bytes that are not UTF-8", () => {
  const name = "caf\udce9\u{1f480}";
  expect(parser.analysis(`EXECUTE ${name}`).statement).toEqual({ kind: "execute", name });
  expect(parser.analysis(`DEALLOCATE "${name}"""`).statement).toMatchObject({ name: `${name}"` });
  expect(parser.analysis(`DECLARE ${name} CURSOR FOR SELECT 1`).cursor).toBe(name);
  const sql = `PREPARE ${name} AS INSERT INTO t\udce9 VALUES (1)`;
  expect(parser.analysis(sql).prepares).toMatchObject([
    { name, sql, inserts: [{ name: "t\udce9" }] },
  ]);
});

test("such names are folded like others, and are not shortened", () => {
  const long = "\udc95\udc5c".repeat(20);
  const { readTables } = parser.analysis(`SELECT '\udce9' FROM A${long}b, "A""${long}", \ue000x`);
  const names = readTables.map(({ name }) => name);
  expect(names.sort()).toEqual([`A"${long}`, `a${long}b`, "\ue000x"]);
  expect(parser.analysis("EXECUTE \udc95\udc5c").statement).toMatchObject({ name: "\udc95\\" });
});

test("the tags of dollar quotes may differ only in such bytes", () => {
  const sql = "PREPARE p AS SELECT $\udce4$ x $\udcf6$ y $\udce4$";
  expect(parser.analysis(sql).prepares).toMatchObject([{ sql }]);
});
