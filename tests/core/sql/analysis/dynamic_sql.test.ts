import { expect, test } from "bun:test";
import { analyzeCode } from "../../../../core/sql/analysis/code_analysis.ts";

/** `arg` and `cond` are text parameters, and `n` is a number. */
const analyze = (body: string) =>
  analyzeCode(
    `DECLARE q text; part text := ''; rel regclass; BEGIN ${body}; END`,
    "arg text, VARIADIC cond text[], n integer DEFAULT 1",
  );
const repeat = (count: number, each: (at: number) => string) =>
  Array.from({ length: count }, (_, at) => each(at)).join(" ");
const stateless = { sessionSetting: "no", parserSetting: "no", sessionObject: "no" };
const optionalConditions = repeat(40, (i) => `IF a${i} THEN q := q || ' AND c${i} = $1'; END IF;`);

test.each([
  "EXECUTE format('INSERT INTO %I SELECT ($1).*', TG_TABLE_NAME || '_history') USING OLD",
  "EXECUTE format('INSERT INTO %1$I.%2$I (%3$I) VALUES (%4$L)', arg, arg, arg, arg)",
  "EXECUTE pg_catalog.format('SELECT %2$s FROM %1$s WHERE a LIKE ''x%%''', rel, n)",
  "RETURN QUERY EXECUTE format('SELECT * FROM t WHERE %I = $1', arg) USING 1",
  "EXECUTE 'INSERT INTO ' || arg || ' (a) VALUES (' || quote_nullable(NEW.a) || ')'",
  "EXECUTE 'UPDATE ONLY ' || arg || ' SET a = a + ' || n || ' WHERE id = ' || NEW.id::bigint",
  "EXECUTE 'DELETE FROM ' || TG_TABLE_SCHEMA || '.' || TG_TABLE_NAME || ' WHERE ' || arg || '_id = 1'",
  "EXECUTE 'SELECT ($1).' || arg INTO q USING NEW",
  "EXECUTE 'SELECT 1 FROM log_' || arg || ' JOIN ' || rel || ' ON a = ''' || arg || ''''",
  "EXECUTE concat('SELECT ', quote_ident(arg), ' FROM t', NULL)",
  "EXECUTE concat_ws(' ', 'TABLE', arg::regclass::text)",
  "EXECUTE replace('DELETE FROM {t} WHERE true', '{t}', arg)",
  "EXECUTE 'TABLE t ORDER BY a ' || CASE WHEN CASE arg WHEN 'd' THEN true END THEN 'DESC' ELSE '' END",
  "FOR r IN EXECUTE 'SELECT * FROM ' || rel LOOP NULL; END LOOP",
  "OPEN c FOR EXECUTE format('SELECT %I.f(1)', arg)",
  "q := 'SELECT *'; q := q || ' FROM '; q = q || rel; EXECUTE q; q := 'DELETE FROM '; EXECUTE q || arg",
  "IF n > 0 THEN q := 'TRUNCATE '; ELSE q := 'DELETE FROM '; END IF; EXECUTE q || arg",
  "CASE n WHEN 1 THEN part := 'a'; ELSE part := 'b'; END CASE; EXECUTE 'SELECT ' || part",
  "<<l>> FOREACH arg IN ARRAY cond LOOP part := part || format(', %I', arg); END LOOP l; EXECUTE 'SELECT 1' || part",
  "SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) INTO part FROM a; EXECUTE 'SELECT ' || part",
  "arg := 'SELECT 1'; EXECUTE arg",
  `q := 'SELECT * FROM t WHERE true'; ${optionalConditions} EXECUTE q`,
  "EXECUTE format('CREATE TABLE IF NOT EXISTS %I.%I PARTITION OF t FOR VALUES IN (%L)', arg, arg, arg)",
  "q := 'log_' || to_char(now(), 'YYYY'); EXECUTE 'CREATE TABLE ' || q || ' () INHERITS (' || arg || ')'",
  "EXECUTE format('CREATE INDEX ON %I (a); TRUNCATE %s; LOCK TABLE %2$s', arg, arg)",
  "DO 'BEGIN PERFORM 1; END'",
])("only names and values vary in %s", (body) => {
  expect(analyze(body)).toMatchObject({ dynamicSql: "names", ...stateless });
});

test.each([
  "RETURN QUERY EXECUTE 'SELECT * FROM t WHERE ' || arg",
  "EXECUTE 'SELECT * FROM t' || arg",
  // Unquoted text after FROM can be a function call.
  "EXECUTE 'SELECT * FROM ' || arg",
  "EXECUTE format('SELECT * FROM %s WHERE a = 1', arg)",
  "EXECUTE format('SELECT %I($1)', arg)",
  "EXECUTE format('SELECT * FROM s.%I(1)', arg)",
  "EXECUTE 'SELECT * FROM ' || arg || '(1)'",
  "EXECUTE 'SELECT check_' || arg || '()'",
  "EXECUTE 'SELECT 1 FROM a JOIN b ON ' || arg",
  "EXECUTE 'SELECT a IS DISTINCT FROM ' || arg",
  "EXECUTE 'SELECT CASE WHEN a THEN ' || arg || ' END'",
  "EXECUTE 'UPDATE ' || arg",
  "EXECUTE 'INSERT INTO t VALUES (1) ON CONFLICT (a) DO UPDATE ' || arg || ' WHERE true'",
  "EXECUTE 'SELECT ' || array_to_string(cond, ',')",
  "EXECUTE 'SELECT ' || coalesce(NEW.a, '1')",
  "q := 'SELECT 1 WHERE (%s)'; q := format(q, arg); EXECUTE q",
  "part := 'a'; SELECT 1, b INTO STRICT q, part FROM t; EXECUTE 'SELECT ' || part",
  "FOR part IN TABLE t LOOP EXECUTE 'SELECT ' || part; END LOOP",
  "UPDATE t SET a = 1 RETURNING b INTO part; EXECUTE 'SELECT ' || part",
  "CALL p(part); EXECUTE 'SELECT ' || part",
  "label.part := arg; EXECUTE 'SELECT ' || part",
  "IF n > 0 THEN arg := '1'; END IF; EXECUTE 'SELECT ' || arg",
  "DECLARE n text := arg; BEGIN EXECUTE 'SELECT ' || n; END",
  "EXECUTE format('CREATE TABLE %I.t ()', arg)",
  "EXECUTE format('CREATE TABLE t AS SELECT 1 FROM a JOIN b ON %I(1)', arg)",
])("a fragment varies in %s", (body) => {
  expect(analyze(body)).toMatchObject({ dynamicSql: "fragment", ...stateless });
});

test.each([
  "EXECUTE arg",
  "RETURN QUERY EXECUTE build(n)",
  "EXECUTE 'SELECT 1; ' || arg",
  "EXECUTE format('%s FROM t', arg)",
  "EXECUTE format('%I ALL', arg)",
  "EXECUTE concat(q, arg)",
  "EXECUTE 'CREATE ' || arg || ' TABLE t ()'",
  "EXECUTE format('DO %L', arg)",
  "EXECUTE s.format('SELECT 1')",
  "DO 'pass' LANGUAGE plpython3u",
  "IF n > 0 THEN part := 'SELECT '; END IF; EXECUTE part || arg",
  "q := 'SELECT 1'; LOOP EXECUTE q; q := arg; END LOOP",
  "LOOP q := 'SELECT 1'; LOOP EXECUTE q; q := arg; END LOOP; END LOOP",
  "LOOP q := arg; EXIT WHEN n > 0; q := 'SELECT 1'; END LOOP; EXECUTE q",
  "DECLARE arg text := 'SELECT 1'; BEGIN NULL; END; EXECUTE arg",
  "DECLARE other ALIAS FOR q; BEGIN q := 'SELECT 1'; other := arg; EXECUTE q; END",
])("the statement is unknown in %s", (body) => {
  expect(analyze(body)).toMatchObject({ dynamicSql: "statement", sessionObject: "possible" });
});

test.each([
  [
    `q := 'SELECT 1 WHERE true'; IF a THEN q := q || ' AND pg_try_advisory_lock(1)'; END IF; ${optionalConditions} EXECUTE q`,
    { dynamicSql: "names", sessionObject: "likely" },
  ],
  [
    `${repeat(40, (i) => `IF a THEN part := part || 'SELECT ${i}'; END IF;`)} IF b THEN part := part || 'LISTEN c'; END IF; EXECUTE part`,
    { sessionObject: "possible" },
  ],
  [
    "EXECUTE 'CREATE ' || CASE WHEN n > 0 THEN 'TEMP ' ELSE '' END || 'TABLE t ()'",
    { sessionObject: "possible", createsTemporary: true },
  ],
  [
    "EXECUTE 'SELECT ' || btrim('set_config(''a.b'', ''1'', false)')",
    { sessionSettings: new Set(["a.b"]) },
  ],
  ["EXECUTE format('SET ROLE %I', arg)", { sessionSettings: new Set(["role"]), setsRole: true }],
  [
    "EXECUTE format('SET app.%I = 1', arg)",
    { sessionSettings: new Set([undefined]), setsRole: false },
  ],
  ["EXECUTE format('SET LOCAL ROLE %I', arg)", stateless],
  ["EXECUTE format('SET LOCAL %I = 1', arg)", { parserSetting: "possible" }],
  [
    "EXECUTE format('INSERT INTO log SELECT f(%I) FROM t WHERE %1$I = 1', arg)",
    {
      calls: new Set(["f"]),
      writtenTables: new Set(["log"]),
      computedAccesses: new Set(),
    },
  ],
  ["EXECUTE format('SELECT 1 FROM t, %I', arg)", { computedAccesses: new Set(["read"]) }],
  ["EXECUTE 'UPDATE s.t_' || n || ' SET a = 1'", { computedAccesses: new Set(["update"]) }],
  ["EXECUTE arg", { definesObject: true }],
  ["EXECUTE arg INTO q", { definesObject: false }],
])("%s has %j", (body, expected) => {
  expect(analyze(body)).toMatchObject(expected);
});

test.each([
  ["doubling", `q := 'SELECT 1'; ${"q := q || q;".repeat(5000)}`],
  ["branching", `q := 'SELECT 1'; ${"q := q || CASE WHEN a THEN 'x' ELSE 'y' END;".repeat(2000)}`],
  ["nested loops", `q := 'SELECT 1'; ${"LOOP ".repeat(5000)}${"END LOOP;".repeat(5000)}`],
  ["nested calls", `q := ${"concat(".repeat(20_000)}'SELECT 1'${")".repeat(20_000)};`],
  ["nested CASE", `q := ${"CASE WHEN ".repeat(20_000)}`],
])("code with too many alternatives is unknown, and its strings still count: %s", (_, body) => {
  expect(analyze(`${body}; EXECUTE q; EXECUTE 'SET a.b = 1'`)).toMatchObject({
    dynamicSql: "statement",
    sessionSetting: "likely",
  });
});
