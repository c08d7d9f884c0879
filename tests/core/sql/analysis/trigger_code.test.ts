import { expect, test } from "bun:test";
import { accessesNoTable, tablesWrittenBy } from "../../../../core/sql/analysis/trigger_code.ts";

const known = {
  opaqueTables: new Set(["v"]),
  tableFreeFunctions: new Set(["unaccent", "ts_stat"]),
};

test.each([
  ["NEW.a := to_tsvector(public.unaccent(NEW.b));", []],
  ["UPDATE n SET v = (SELECT count(*) FROM t JOIN u USING (a)); NEW.v := 1;", ["n"]],
  ["NEW.updated_at = now(); RETURN NEW;", []],
  [`NEW."updatedAt" := clock_timestamp(); RETURN NEW;`, []],
  ["IF NEW.a IS DISTINCT FROM OLD.a THEN NEW.n := OLD.n + 1; END IF; RETURN NEW;", []],
  ["IF TG_OP = 'UPDATE' THEN -- don't\n NEW.a := lower(trim(NEW.a)); END IF; RETURN NEW;", []],
  ["PERFORM pg_notify('changes', row_to_json(NEW)::text); RETURN NULL;", []],
  ["RAISE EXCEPTION 'no (%)', NEW.a USING HINT = 'update t';", []],
  ["INSERT INTO Log (a, b) VALUES (NEW.a, now()); RETURN NEW;", ["log"]],
  [`UPDATE ONLY s."Log" SET a = (NEW.a); DELETE FROM x WHERE a = 1;`, ["s\0Log", "x"]],
  ["INSERT INTO n VALUES (1) ON CONFLICT (a) DO UPDATE SET a = n.a + 1;", ["n"]],
  ["/* ' */ INSERT INTO log VALUES (1); /* ' */", ["log"]],
  ["PERFORM 1 FROM t FOR UPDATE; NEW.comment := 'a';", []],
  ["MERGE INTO m USING t ON true WHEN MATCHED THEN UPDATE SET a = 1;", ["m"]],
  ["OPEN c FOR UPDATE log SET a = 1 RETURNING a;", ["log"]],
])("%s writes %p", (code, tables) => {
  expect(tablesWrittenBy(`BEGIN ${code} END`, known)).toEqual(tables);
});

test.each([
  "EXECUTE 'DELETE FROM t';",
  "PERFORM f();",
  "NEW.a := s.f(1);",
  `NEW.a := "Now"();`,
  `NEW.a := "values"();`,
  "NEW.a := s.lower('A');",
  "SELECT max(a) INTO NEW.a FROM v;",
  "DELETE FROM t USING v WHERE v.a = t.a;",
  "UPDATE t SET a = v.a FROM v;",
  `PERFORM 1 FROM t, s."v";`,
  `PERFORM 1 FROM U&"\\0076";`,
  "PERFORM 1 FROM t, f();",
  "PERFORM pg_temp.unaccent('a');",
  "PERFORM ts_stat('SELECT f()');",
  "TRUNCATE t;",
  "SET search_path = s;",
  "IF NEW.a THEN RESET ROLE; END IF;",
  "PERFORM pg_catalog.set_config('search_path', 's', false);",
  "CREATE TABLE t ();",
  "WITH w AS (SELECT f()) INSERT INTO t SELECT 1;",
  "INSERT INTO t TABLE v;",
  "DO 'BEGIN DELETE FROM t; END';",
  "INSERT INTO Änderungen VALUES (1);",
  `INSERT INTO u&"\\0061" VALUES (1);`,
  `INSERT INTO ${"a".repeat(64)} VALUES (1);`,
  "NEW.a := 'a\\'b'; DELETE FROM t; NEW.b := 'c\\'d';",
])("%s may write anything", (code) => {
  expect(tablesWrittenBy(`BEGIN ${code} END`, known)).toBeUndefined();
});

test.each([
  ["SELECT nullif(pg_catalog.current_setting('app.id', true), '')::uuid", true],
  ["BEGIN RETURN lower($1); END", true],
  ["SELECT a FROM t", false],
  ["TABLE t", false],
  ["SELECT f()", false],
  ["SELECT ($1).f", false],
  ["SELECT currval('s')", false],
  ["SET ROLE a; SELECT 1", false],
  ["BEGIN EXECUTE $1 INTO a; RETURN a; END", false],
  ["BEGIN FETCH c INTO a; RETURN a; END", false],
])("%s accesses no table: %p", (code, expected) => {
  expect(accessesNoTable(code)).toBe(expected);
});
