/** What routing and the query cache derive from a model. */
import { expect, test } from "bun:test";
import { qualifiedName } from "../../../core/sql/syntax/parse_tree.ts";
import { cacheFactsOf } from "../../../proxy/catalog/cache_facts.ts";
import { routingFactsOf } from "../../../proxy/catalog/routing_facts.ts";
import { modelOf } from "./fake_catalogs.ts";

const named = (name: string, schema?: string) => qualifiedName(schema, name);
const body = (code: string, volatility = "v") => ({ source: `BEGIN ${code}; END`, volatility });

test.each([
  ["EXECUTE format('SELECT f(%I) FROM t', a)", {}],
  ["NULL /* execute, reset; create table t */", {}],
  ["EXECUTE format('SELECT %s(1)', a)", { mayHideSettings: true, mayUseTime: true }],
  ["EXECUTE 'SELECT 1 WHERE ' || a", { mayHideSettings: true, mayUseTime: true }],
  ["RETURN LOCALTIMESTAMP", { mayUseTime: true }],
  ["RESET ROLE", { sessionEffect: "settings", mayHideSettings: true }],
  ["EXECUTE 'TRUNCATE ' || a", { mayLock: true, mayUseTime: true }],
  ["EXECUTE 'CREATE TABLE t_' || a || ' ()'", { mayLock: true, mayRunDdl: true, mayUseTime: true }],
] as const)("a function with %s has %j", (code, expected) => {
  const facts = routingFactsOf(modelOf({ functions: { g: body(code) } }));
  expect(facts.function(named("g"))).toEqual({
    volatile: true,
    sessionEffect: "nothing",
    ...expected,
  });
});

test("a lock needs the primary through any view, policy or stable function", () => {
  const facts = routingFactsOf(
    modelOf({
      relations: {
        locking: { kind: "v", calls: ["pg_advisory_lock"] },
        guarded: { calls: ["reader"], rowSecurity: true },
        tenants: { calls: ["tenant"], rowSecurity: true },
        unguarded: { calls: ["reader"] },
      },
      functions: {
        reader: body("RETURN (SELECT 1 FROM locking)", "s"),
        tenant: body("RETURN current_setting('app.tenant')"),
        counter: body("RETURN (SELECT count(*) FROM tenants)", "s"),
      },
    }),
  );
  const tables = ["locking", "guarded", "tenants", "unguarded"].map((name) =>
    facts.relation(named(name)),
  );
  expect(tables.map(({ callsVolatile }) => callsVolatile)).toEqual([true, true, false, false]);
  expect(["reader", "counter"].map((name) => facts.function(named(name)).volatile)).toEqual([
    true,
    false,
  ]);
});

test("a qualified name excludes other schemas, and one in another encoding matches all that are not ASCII", () => {
  const relations = { "a.t": { unlogged: true }, "b.t": {}, größe: { unlogged: true }, 表: {} };
  const facts = routingFactsOf(modelOf({ relations }));
  const names = [
    named("t"),
    named("t", "a"),
    named("t", "b"),
    named("表"),
    named("gr\udcf6\udcdfe"),
  ];
  expect(names.map((name) => facts.relation(name).unlogged)).toEqual([
    true,
    true,
    false,
    false,
    true,
  ]);
});

const trigger = (code: string) => ({ ...body(`${code}; RETURN NEW`), isTrigger: true });
const triggers = {
  relations: { t: { triggers: ["stamp"] }, u: { triggers: ["audit"] }, v: { triggers: ["other"] } },
  functions: {
    stamp: trigger("NEW.changed := now()"),
    audit: trigger("INSERT INTO log VALUES (NEW.a)"),
    other: trigger("PERFORM f()"),
  },
};

test("trigger writes are derived from their source", () => {
  const { affectedTables } = cacheFactsOf(modelOf(triggers));
  expect(["t", "u", "v"].map((name) => affectedTables([name]))).toEqual([
    ["t"],
    ["u", "log"],
    "unknown",
  ]);
});

test("a trigger that calls an overloaded built-in function may write anything", () => {
  const overloading = { stamp: trigger("NEW.a := lower(NEW.a)"), lower: body("NULL") };
  const functions = { ...triggers.functions, ...overloading };
  const { affectedTables } = cacheFactsOf(modelOf({ ...triggers, functions }));
  expect([affectedTables(["t"]), affectedTables(["u"])]).toEqual(["unknown", ["u", "log"]]);
});

test("names that the server's encoding has made unreadable are not relied on", () => {
  const facts = cacheFactsOf(modelOf({ inheritance: [["t", "gr\ufffd\ufffde"]] }));
  expect([facts.affectedTables(["u"]), facts.relation(named("t")).isSystem]).toEqual([
    "unknown",
    true,
  ]);
});
