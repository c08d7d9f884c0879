/** Catalog lookups caused by routing. */

import { expect, test } from "bun:test";
import type { Log } from "../../../../core/base/ports.ts";
import { nodeId } from "../../../../core/base/state.ts";
import { RelationCache } from "../../../../proxy/catalog/lookups/relcache.ts";
import { SharedRouteCaches } from "../../../../proxy/session/router/route_cache.ts";
import { SessionRouter } from "../../../../proxy/session/router/router.ts";
import { parser } from "../../../golden/fixture.ts";
import { clusterOf, rulesOf, trackingOf } from "../../routing/rules.ts";
import { answer, routed } from "../routed.ts";

const nodes = [nodeId(0), nodeId(1)];

/** Sessions of one engine, with a count of their lookups. */
class RouterFixture {
  requested = 0;
  readonly #firstRoutes: SharedRouteCaches | undefined;
  readonly #engine = {
    coarseNow: 0,
    parser,
    state: clusterOf([{ weight: 0 }, { weight: 1 }]),
    rules: rulesOf({}, 2),
    relcache: new RelationCache({ sizeMax: 256, expireMs: 0, clock: () => 0 }),
    random: () => 0.5,
    writes: trackingOf(() => 0),
    nodeOfPid: () => undefined,
  };

  constructor(firstRoutes?: SharedRouteCaches, relcache?: RelationCache) {
    if (relcache !== undefined) this.#engine.relcache = relcache;
    this.#firstRoutes = firstRoutes;
  }

  session(log?: Log): SessionRouter {
    return new SessionRouter({
      ...(log && { log }),
      engine: { ...this.#engine, sharedRoutes: this.#firstRoutes },
      user: "u",
      database: "d",
      applicationName: "",
      nodes,
      reset: true,
    });
  }

  run(router: SessionRouter, sql: string): void {
    routed(router, sql, router.analysis(sql), () => {
      this.requested++;
    });
  }
}

test("the catalogs are read once across sessions", () => {
  const fixture = new RouterFixture();
  for (let client = 0; client < 20; client++) {
    const router = fixture.session();
    for (let i = 0; i < 500; i++) {
      fixture.run(router, `SELECT a.x FROM a JOIN b USING (id) WHERE a.id = ${i}`);
      fixture.run(router, `SELECT * FROM c WHERE id = ${i} AND name <> '${client}'`);
      fixture.run(router, "SELECT 1");
    }
  }
  // Privileges, the version and the objects for the first statement, then the version for `c`.
  expect(fixture.requested).toBe(4);
});

test("temporary objects that a function may have created are looked up once per session", () => {
  const fixture = new RouterFixture();
  for (let client = 0; client < 20; client++) {
    const router = fixture.session();
    for (let i = 0; i < 500; i++) {
      fixture.run(router, `SELECT f(a.x) FROM a JOIN b USING (id) WHERE a.id = ${i}`);
      fixture.run(router, `SELECT * FROM c WHERE id = ${i} AND g(${client}) > 0`);
    }
  }
  // Four for the model, and two a session for temporary objects.
  expect(fixture.requested).toBe(4 + 20 * 2);
});

test("new sessions share the routes of simple reads until their state changes", () => {
  const fixture = new RouterFixture(new SharedRouteCaches());
  const sql = "SELECT * FROM a";
  const [first, second, third] = [fixture.session(), fixture.session(), fixture.session()];
  const route = (router: SessionRouter) =>
    router.stateless.decide(router.analysis(sql), sql, "simple");
  expect(route(first).kind).toBe("lookup");
  fixture.run(first, sql);
  const known = route(first);
  expect(known).toMatchObject({ kind: "nodes", nodes: [1] });
  expect(route(second)).toBe(known);
  // A driver's first Parse of a read is handled message by message.
  second.onSent(second.analysis(sql));
  second.onDone(second.analysis(sql), [nodeId(1)]);
  expect(second.stateless.dependenciesOf(second.analysis(sql), nodeId(1))).toBeDefined();
  const setting = "SET work_mem = '1MB'; SELECT nextval('s')";
  second.onSent(second.analysis(setting));
  second.onDone(second.analysis(setting), [nodeId(0)]);
  expect(route(second)).not.toBe(known);
  expect(route(third)).toBe(known);
});

test("the number of queries does not depend on the number of names", () => {
  const fixture = new RouterFixture();
  const tables = Array.from({ length: 100 }, (_, i) => `t${i}`).join(", ");
  fixture.run(fixture.session(), `SELECT f(1), g(2), h(3) FROM ${tables}`);
  expect(fixture.requested).toBe(3);
});

test("debug1 logs the chosen node, newly shared metadata, and why a read is not balanced", () => {
  const output: string[] = [];
  const log: Log = {
    enabled: (severity) => severity === "DEBUG1",
    write: (severity, message, { detail } = {}) => {
      if (severity === "DEBUG1") output.push(`${message}: ${detail?.replace(/".*"/s, '"…"')}`);
    },
    as: () => log,
  };
  const fixture = new RouterFixture();
  const sql = "SELECT * FROM information_schema.tables";
  const chosen = "selecting load balance node: selected backend id is 1";
  const kept = 'committing relation cache to cache storage: Query="…"';
  const why = "could not load balance because systems catalogs are used";
  const refused = `${why}: destination = PRIMARY for query= "…"`;
  fixture.run(fixture.session(log), sql);
  expect(output.splice(0)).toEqual([chosen, kept, refused]);
  fixture.run(fixture.session(log), sql);
  expect(output).toEqual([chosen, refused]);
});

test("after a view whose function may have created a table, a cached route is recomputed", () => {
  const router = new RouterFixture().session();
  const decided = (sql: string, response: string): string => {
    const analysis = router.analysis(sql);
    let route = router.stateless.decide(analysis, sql, "simple");
    while (route.kind === "lookup") {
      const schema = { relations: { v: { kind: "v", calls: ["nextval"] } } };
      answer(router, route.lookups, schema, () => response);
      route = router.decide(analysis, sql, "simple");
    }
    return route.kind === "nodes" ? route.why : route.kind;
  };
  for (let i = 0; i < 3; i++) expect(decided("SELECT * FROM t", "-")).toBe("load_balanced");
  expect(decided("SELECT * FROM v", "-")).toBe("writing_function");
  expect(decided("SELECT * FROM t", "e")).toBe("temporary_table");
});

test("a route expires after relcache_expire", () => {
  let now = 0;
  const relcache = new RelationCache({ sizeMax: 256, expireMs: 2000, clock: () => now });
  const fixture = new RouterFixture(undefined, relcache);
  const router = fixture.session();
  const sql = "SELECT * FROM a";
  const decided = () => router.stateless.decide(router.analysis(sql), sql, "simple").kind;
  fixture.run(router, sql);
  now = 500;
  expect(decided()).toBe("nodes");
  now = 2499;
  expect(decided()).toBe("nodes");
  now = 2500;
  expect(decided()).toBe("lookup");
});
