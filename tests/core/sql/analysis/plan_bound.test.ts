/** The worst-case cost of a plan. tests/cluster/pooling/plan_check.test.ts uses real plans. */
import { describe, expect, test } from "bun:test";
import { type PlanBound, planBound } from "../../../../core/sql/analysis/plan_bound.ts";
import { normalizeKey } from "../../../../core/sql/analysis/plan_conditions.ts";
import { largestLimit } from "../../../../core/sql/analysis/plan_limits.ts";
import type { ColumnFacts, TableFacts } from "../../../../core/sql/analysis/plan_scans.ts";
import { type PlanNode, parsePlan, planKey } from "../../../../core/sql/analysis/plan_tree.ts";

const index = (name: string, isUnique: boolean, ...keys: string[]) => ({
  name,
  method: "btree",
  isUnique,
  isPartial: false,
  keys: keys.map(normalizeKey),
});
const column = (name: string, facts: Partial<ColumnFacts>): ColumnFacts => ({
  name,
  nullFraction: 0,
  distinct: 0,
  topFrequency: 0,
  ...facts,
});

/** 100,000 rows, with 100 for each owner. */
const large: TableFacts = {
  pages: 1000,
  analyzedPages: 1000,
  analyzedRows: 100_000,
  indexes: [
    index("pk", true, "id"),
    index("pair", true, "a", '"B b"'),
    index("lower", true, "lower((email)::text)"),
    index("owner", false, "owner", "created"),
    { ...index("gin", false, "owner"), method: "gin" },
  ],
  columns: [column("owner", { distinct: 1000 })],
};
/** 100 rows. */
const small: TableFacts = { ...large, pages: 1, analyzedPages: 1, analyzedRows: 100, columns: [] };

const node = (type: string, more: Partial<PlanNode>, ...Plans: PlanNode[]): PlanNode => ({
  "Node Type": type,
  ...more,
  Plans,
});
const table = { "Relation Name": "t", Alias: "t" };
const scan = (name: string, condition?: string, more: Partial<PlanNode> = {}) =>
  node("Index Scan", {
    ...table,
    "Index Name": name,
    ...(condition === undefined ? {} : { "Index Cond": condition }),
    ...more,
  });
const seqScan = (Filter = "t.flag") => node("Seq Scan", { ...table, Filter });
const limit = (input: PlanNode) => node("Limit", {}, input);
const loop = (outer: PlanNode, inner: PlanNode, more: Partial<PlanNode> = {}) =>
  node("Nested Loop", { "Join Type": "Inner", ...more }, outer, inner);
const byId = scan("pk", "(t.id = $1)");
const byOwner = scan("owner", "(t.owner = $1)");
const range = scan("pk", "(t.id > $1)");
const list = (count: number) => `ANY (ARRAY[${Array(count).fill("$1").join(", ")}])`;

const boundOf = (plan: PlanNode, facts = large, count = 20): PlanBound =>
  planBound(plan, new Map([["t", facts]]), count);

describe("an index scan", () => {
  test.each<[string, string, PlanBound]>([
    ["pk", "(t.id = $1)", "bounded"],
    ["pk", "((t.id)::text = ($1)::text)", "bounded"],
    ["pk", `(t.id = ${list(1000)})`, "bounded"],
    ["pk", `(t.id = ${list(1001)})`, "unbounded"],
    ["pk", "((t.id)::text = ANY ((ARRAY[$1, f($2, $3)])::text[]))", "bounded"],
    ["pk", "(t.id = ANY ('{1,2}'::integer[]))", "bounded"],
    ["pk", "(t.id = ANY ($1))", "bounded"],
    ["pk", "(t.id = ANY (other.ids))", "unbounded"],
    ["pk", "(t.id >= $1)", "unbounded"],
    ["pk", "(t.id IS NULL)", "unbounded"],
    ["pk", "(t.id > ' AND (t.id = 1)'::text)", "unbounded"],
    ["pair", '((t.a = $1) AND (t."B b" = $2))', "bounded"],
    ["pair", "(t.a = $1)", "unbounded"],
    ["pair", `((t.a = ${list(40)}) AND (t."B b" = ${list(40)}))`, "unbounded"],
    ["lower", "(lower((t.email)::text) = $1)", "bounded"],
    ["owner", "((t.owner = $1) AND (t.created > $2))", "bounded"],
    ["owner", `(t.owner = ${list(10)})`, "bounded"],
    ["owner", `(t.owner = ${list(11)})`, "unbounded"],
    ["owner", "(t.owner = ANY ($1))", "unbounded"],
    ["owner", "(t.created = $1)", "unbounded"],
    ["gin", "(t.owner = $1)", "unbounded"],
    ["created_later", "(t.id = $1)", "unbounded"],
  ])("%#: on %s", (name, condition, expected) => {
    expect(boundOf(scan(name, condition))).toBe(expected);
  });

  test.each<[string, Partial<ColumnFacts>, PlanBound]>([
    ["few values", { distinct: 10 }, "unbounded"],
    ["one frequent value", { distinct: -0.9, topFrequency: 0.02 }, "unbounded"],
    ["no frequent value", { distinct: -0.1, topFrequency: 0.001 }, "bounded"],
    ["mostly NULL", { distinct: 10, nullFraction: 0.99 }, "bounded"],
    ["only NULL", { distinct: 0, nullFraction: 1 }, "unbounded"],
  ])("on a column with %s", (_, facts, expected) => {
    expect(boundOf(byOwner, { ...large, columns: [column("owner", facts)] })).toBe(expected);
  });

  test("needs current statistics unless the index is unique", () => {
    for (const facts of [{ columns: [] }, { analyzedRows: -1 }, { pages: 2001 }]) {
      expect(boundOf(byOwner, { ...large, ...facts })).toBe("unbounded");
      expect(boundOf(byId, { ...large, ...facts })).toBe("bounded");
    }
  });
});

test.each<[string, PlanNode, PlanBound]>([
  ["a limited range", limit(range), "bounded"],
  ["a limited, locked range", limit(node("LockRows", {}, range)), "bounded"],
  ["a filter below a limit", limit({ ...range, Filter: "t.flag" }), "unbounded"],
  ["a sort below a limit", limit(node("Sort", {}, range)), "unbounded"],
  ["an inner join below a limit", limit(loop(range, byId)), "unbounded"],
  ["a left join below a limit", limit(loop(range, byId, { "Join Type": "Left" })), "bounded"],
  [
    "a limited range with a condition on a later key",
    limit(scan("pair", '((t.a > $1) AND (t."B b" = $2))')),
    "unbounded",
  ],
  ["a join of 100 and 1 rows", loop(byOwner, byId), "bounded"],
  ["a join of 100 and 100 rows", loop(byOwner, byOwner), "unbounded"],
  ["a semi join of 100 and 100 rows", loop(byOwner, byOwner, { "Join Type": "Semi" }), "bounded"],
  ["a hash join with duplicates", node("Hash Join", {}, byOwner, byOwner), "unbounded"],
  ["a unique hash join", node("Hash Join", { "Inner Unique": true }, byOwner, byOwner), "bounded"],
  ["an Append", node("Append", { "Subplans Removed": 0 }, byId, byId), "bounded"],
  ["a pruned Append", node("Append", { "Subplans Removed": 1 }, byId), "unbounded"],
  ["an Append of many partitions", node("Append", {}, ...Array(101).fill(byId)), "unbounded"],
  ["an unknown node", node("Custom Scan", {}, byId), "unbounded"],
  ["an unknown table", { ...byId, "Relation Name": "other" }, "unbounded"],
])("%s", (_, plan, expected) => {
  expect(boundOf(plan)).toBe(expected);
});

test("a limit must be small", () => {
  expect(boundOf(limit(range), large, 1001)).toBe("unbounded");
  expect(boundOf(limit(byId), large, Number.POSITIVE_INFINITY)).toBe("bounded");
});

test("bitmap scans add up, and ignore a limit", () => {
  const bitmap = (...conditions: string[]) => {
    const scans = conditions.map((each) =>
      node("Bitmap Index Scan", { "Index Name": "owner", "Index Cond": each }),
    );
    return limit(node("Bitmap Heap Scan", table, node("BitmapOr", {}, ...scans)));
  };
  expect(boundOf(bitmap(...Array(10).fill("(t.owner = $1)")))).toBe("bounded");
  expect(boundOf(bitmap(...Array(11).fill("(t.owner = $1)")))).toBe("unbounded");
  expect(boundOf(bitmap("(t.owner > $1)"))).toBe("unbounded");
});

test("a SubPlan runs for each row, and an InitPlan once", () => {
  const withSubplan = (kind: string) => ({
    ...byOwner,
    Plans: [{ ...byOwner, "Parent Relationship": kind, "Subplan Name": `${kind} 1` }],
  });
  expect(boundOf(withSubplan("InitPlan"))).toBe("bounded");
  expect(boundOf(withSubplan("SubPlan"))).toBe("unbounded");
});

test("a long chain of CTEs is evaluated in linear time", () => {
  const read = (n: number) => (n === 0 ? byId : node("CTE Scan", { "CTE Name": `c${n}` }));
  const ctes = Array.from({ length: 60 }, (_, n) =>
    loop(read(n), read(n), { "Parent Relationship": "InitPlan", "Subplan Name": `CTE c${n + 1}` }),
  );
  expect(boundOf({ ...read(60), Plans: ctes })).toBe("bounded");
});

describe("a small table", () => {
  test("bounds any scan while it is small", () => {
    expect(boundOf(seqScan(), small)).toBe("bounded_while_small");
    expect(boundOf(range, small)).toBe("bounded_while_small");
    expect(boundOf(byId, small)).toBe("bounded");
  });

  test("has statistics that hold only while it is small", () => {
    const columns = [column("owner", { distinct: 2 })];
    expect(boundOf(byOwner, { ...small, columns })).toBe("bounded_while_small");
  });

  test.each<[string, Partial<TableFacts>, PlanBound]>([
    ["is empty", { pages: 0, analyzedPages: 0, analyzedRows: 0 }, "unbounded"],
    ["was never analyzed", { pages: 1, analyzedRows: -1 }, "bounded_while_small"],
    ["is being filled", { pages: 5, analyzedRows: -1 }, "unbounded"],
    ["has grown", { pages: 12, analyzedRows: 1 }, "unbounded"],
    ["is bloated", { pages: 101, analyzedPages: 101, analyzedRows: 1 }, "unbounded"],
  ])("that %s", (_, facts, expected) => {
    expect(boundOf(seqScan(), { ...small, ...facts })).toBe(expected);
  });

  test.each<[string, PlanBound]>([
    ["(t.id = $1)", "bounded_while_small"],
    ["(t.flag AND ($1 = t.id))", "bounded_while_small"],
    ["((t.id)::text = $1)", "bounded_while_small"],
    ["((t.id)::date = $1)", "unbounded"],
    ["(t.id = (t.a + 1))", "unbounded"],
    ["(t.flag OR (t.id = $1))", "unbounded"],
  ])("drives a join with the filter %s", (filter, expected) => {
    expect(boundOf(loop(seqScan(filter), seqScan()), small)).toBe(expected);
  });
});

test.each([
  ["SELECT max(id) FROM t WHERE note = 'limit 5' -- limit 7", 1],
  ["SELECT * FROM t LIMIT 20 /* app */;", 20],
  ["SELECT * FROM t limit 20 offset 40 FOR UPDATE", 60],
  ["SELECT * FROM t OFFSET 5 ROWS FETCH NEXT 10 ROWS ONLY", 15],
  ["SELECT * FROM t FETCH FIRST ROW ONLY", 1],
  ["SELECT * FROM (SELECT * FROM t LIMIT 30) s LIMIT 2", 30],
  ...[
    "LIMIT $1",
    "LIMIT ALL",
    "LIMIT 10 * $1",
    "LIMIT 1e6",
    "LIMIT 10 OFFSET $1",
    "OFFSET 1",
    "WHERE id IN (SELECT id FROM t OFFSET 1) LIMIT 5",
    "FETCH FIRST $1 ROWS ONLY",
    "FETCH FIRST ROW WITH TIES",
  ].map((clause) => [`SELECT * FROM t ${clause}`, Number.POSITIVE_INFINITY] as const),
])("the largest limit of %s", (sql, expected) => {
  expect(largestLimit(sql, true)).toBe(expected);
});

test("a plan's key depends on its indexes, not on its estimates", () => {
  expect(planKey(limit({ ...byId, "Plan Rows": 7 }))).toBe(planKey(limit(byId)));
  expect(planKey(limit(byOwner))).not.toBe(planKey(limit(byId)));
});

test("only output with exactly one plan is accepted", () => {
  expect(parsePlan(JSON.stringify([{ Plan: byId }]))).toEqual(byId);
  for (const output of ["", "[]", '["Notify"]', JSON.stringify([{ Plan: byId }, { Plan: byId }])])
    expect(parsePlan(output)).toBeUndefined();
});
