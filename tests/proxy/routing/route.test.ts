/** Route reasons, catalog lookups and session state, which the routing cases do not cover. */

import { beforeAll, beforeEach, describe, expect, test } from "bun:test";
import { type BackendNode, type ClusterState, nodeId } from "../../../core/base/state.ts";
import type { TransactionStatus } from "../../../core/wire/backend.ts";
import { StatementParser } from "../../../proxy/parser/parser.ts";
import type { CatalogLookups } from "../../../proxy/routing/catalog_lookups.ts";
import type { Freshness } from "../../../proxy/routing/freshness.ts";
import type { RecentlyWritten } from "../../../proxy/routing/recently_written.ts";
import { decideRoute } from "../../../proxy/routing/route.ts";
import type { NodesRoute, Route } from "../../../proxy/routing/routes.ts";
import {
  RoutingSession,
  recordIsolation,
  recordSuccess,
} from "../../../proxy/routing/session_routing.ts";
import { mayTakeSnapshot } from "../../../proxy/routing/snapshot_routing.ts";
import type { RoutingView } from "../../../proxy/routing/view.ts";
import { recordWrittenTables } from "../../../proxy/routing/written_tables.ts";
import { StatementRegistry } from "../../../proxy/session/statements/statement_registry.ts";
import { Prepared } from "../../../proxy/session/statements/statements.ts";
import { updateBlock } from "./fake_block.ts";
import { catalogOf, clusterOf, nothingWritten, rulesOf, type Settings } from "./rules.ts";

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

const ordinary = clusterOf([{ weight: 0 }, { weight: 1 }]);
const known = catalogOf({
  volatile: ["f_vol"],
  volatileViews: ["v_vol"],
  unlogged: ["tunlog"],
  temporary: new Set(["tmp"]),
});

let session: RoutingSession;
let registry: StatementRegistry;
beforeEach(() => {
  registry = new StatementRegistry();
  session = new RoutingSession({ user: "u", database: "d" }, registry);
  session.isolation = "read_committed";
  session.defaultIsolation = "read_committed";
});

type Around = {
  readonly settings?: Settings;
  readonly cluster?: ClusterState;
  readonly catalog?: CatalogLookups;
  readonly random?: () => number;
  readonly writes?: RecentlyWritten;
  readonly freshness?: Freshness;
};

function viewOf(around: Around): RoutingView {
  return {
    cluster: around.cluster ?? ordinary,
    rules: rulesOf(around.settings ?? {}),
    catalog: around.catalog ?? known,
    random: around.random ?? (() => 0.5),
    writes: around.writes ?? nothingWritten,
    freshness: around.freshness,
  };
}

function decide(sql: string, around: Around = {}): Route {
  return decideRoute(parser.analysis(sql), sql, session, viewOf(around));
}

function nodesOf(route: Route): NodesRoute {
  if (route.kind !== "nodes") throw new Error(`decided ${route.kind}`);
  return route;
}

/** The statements succeed, with the status that the primary reports after each. */
function succeed(
  statements: readonly (readonly [string, TransactionStatus])[],
  settings: Settings = {},
  around: Around = {},
): void {
  const view = viewOf({ ...around, settings });
  for (const [sql, status] of statements) {
    const analysis = parser.analysis(sql);
    const route = decideRoute(analysis, sql, session, view);
    recordWrittenTables(session, analysis, view.rules);
    updateBlock(session, { analysis, node: nodesOf(route).main, status }, view);
    session.onReady(status);
    registry.onSqlDone(analysis, nodesOf(route).nodes, view.catalog);
    recordSuccess(session, analysis, view.rules, view.catalog);
  }
}

/** A Parse has prepared the statement "p" on these nodes. */
function parsedOn(nodes: readonly number[], reads = true): void {
  const sql = reads ? "SELECT 1" : "SET work_mem = 64";
  const given = { sql, analysis: parser.analysis(sql), message: new Uint8Array() };
  const statement = new Prepared({ name: "p", ...given, links: [], why: "read" });
  statement.confirm();
  registry.set("p", statement);
  registry.locator = { nodesOf: () => nodes.map(nodeId) };
}

describe("every route has a reason", () => {
  const cases: [sql: string, why: string, settings?: Settings][] = [
    ["SELECT * FROM t", "load_balanced"],
    ["SELECT * FROM t", "load_balance_off", { load_balance_mode: "off" }],
    ["INSERT INTO t VALUES (1)", "write"],
    ["SELECT * FROM t FOR SHARE", "row_lock"],
    ["SELECT 1 INTO t", "select_into"],
    ["WITH a AS (DELETE FROM t RETURNING 1) SELECT * FROM a", "writing_with"],
    ["EXPLAIN SELECT 1", "explain"],
    ["COPY t FROM STDIN", "copy_in"],
    ["DECLARE c CURSOR FOR SELECT 1", "cursor"],
    ["NOTIFY c", "notification"],
    ["LOCK t", "table_lock"],
    ["COMMIT PREPARED 'x'", "two_phase"],
    ["VACUUM", "utility"],
    ["selec 1", "unparsable"],
    ["SET default_transaction_isolation TO serializable", "serializable_setting"],
    ["SET TRANSACTION READ WRITE", "read_write_setting"],
    ["SET work_mem TO 1", "session_setting"],
    ["BEGIN", "transaction_control"],
    ["/* c */ SELECT 1", "not_a_read"],
    ["SELECT 1; SELECT 2", "multi_statement"],
    ["SELECT * FROM pg_class", "system_catalog"],
    ["SELECT * FROM tmp", "temporary_table"],
    ["SELECT * FROM pg_temp.t", "temporary_table"],
    ["SELECT * FROM tunlog", "unlogged_table"],
    ["SELECT 7", "query_pattern", { primary_routing_query_pattern_list: "select 7" }],
    ["SELECT f_vol()", "writing_function"],
    ["SELECT * FROM v_vol", "writing_function"],
    ["SELECT * FROM v_vol", "load_balanced", { read_only_function_list: "f" }],
    ["SELECT * FROM v_vol", "load_balanced", { write_function_list: "f" }],
    ["EXECUTE nobody", "unknown_statement"],
  ];
  for (const [sql, why, settings = {}] of cases) {
    test(`${sql}: ${why}`, () => {
      expect(nodesOf(decide(sql, { settings })).why).toBe(why as never);
    });
  }

  test("protocol 2 clients are not balanced", () => {
    session = new RoutingSession({ user: "u", database: "d", protocolMajor: 2 });
    expect(nodesOf(decide("SELECT 1")).why).toBe("old_protocol");
  });

  test("a lagging node falls back to the primary", () => {
    const cluster = clusterOf([{ weight: 0 }, { weight: 1, delay: 9 }]);
    const route = nodesOf(decide("SELECT 1", { cluster, settings: { delay_threshold: "8" } }));
    expect([route.nodes, route.why]).toEqual([[nodeId(0)], "delayed"]);
  });
});

describe("a route is shared", () => {
  test.each(["SELECT 1", "INSERT INTO t VALUES (1)", "BEGIN", "BEGIN READ WRITE"])(
    "of %s",
    (sql) => {
      const view = viewOf({});
      const analysis = parser.analysis(sql);
      const first = decideRoute(analysis, sql, session, view);
      expect(decideRoute(analysis, sql, session, view)).toBe(first);
    },
  );
});

describe("catalog lookups", () => {
  const unknown: CatalogLookups = {
    relation: () => undefined,
    columns: { of: () => undefined },
    temporaries: { has: () => undefined, hasAny: () => undefined },
    indirectCalls: () => [],
    usesTimeIndirectly: () => false,
    settingsReadBy: () => [],
    function: () => undefined,
  };

  test("are batched and precede random selection", () => {
    session.isolation = "unknown";
    session.onReady("T");
    const route = decide("SELECT f(), s.g() FROM a, s.b", {
      catalog: unknown,
      random: () => {
        throw new Error("drawn");
      },
    });
    if (route.kind !== "lookup") throw new Error(`decided ${route.kind}`);
    const kinds = route.lookups.map((lookup) => lookup.kind).sort();
    expect(kinds).toEqual([
      ...["any_temporary", "function", "function", "isolation", "relation", "relation"],
      ...["temporary", "temporary"],
    ] as typeof kinds);
  });

  test.each([
    "COPY t TO STDOUT",
    "COPY (SELECT * FROM t) TO STDOUT",
    "PREPARE p AS SELECT * FROM t",
  ])("%s goes where its SELECT would", (sql) => {
    const route = decide(sql, { catalog: unknown });
    if (route.kind !== "lookup") throw new Error(`decided ${route.kind}`);
    expect(route.lookups.map(({ kind }) => kind)).toEqual(["relation", "temporary"]);
    const why = (known: Parameters<typeof catalogOf>[0]) =>
      nodesOf(decide(sql, { catalog: catalogOf(known) })).why;
    expect(why({ temporary: new Set(["t"]) })).toBe("temporary_table");
    expect(why({ unlogged: ["t"] })).toBe("unlogged_table");
    expect(why({})).toBe("load_balanced");
  });

  test("batched settings go to the primary", () => {
    const route = decide("SET a.b TO 1; SET c.d TO 2");
    expect(route).toMatchObject({ nodes: [0], why: "session_setting" });
  });

  const unsolicited: [sql: string, settings?: Settings][] = [
    ["INSERT INTO t SELECT f()"],
    ["SHOW work_mem"],
    ["/* c */ SELECT f() FROM t"],
    ["SELECT f() FROM t", { load_balance_mode: "off" }],
    ["SELECT f()", { read_only_function_list: "g" }],
    ["SELECT f()", { write_function_list: "f" }],
  ];
  for (const [sql, settings = {}] of unsolicited) {
    test(`none for ${sql} ${JSON.stringify(settings)}`, () => {
      expect(decide(sql, { catalog: unknown, settings }).kind).toBe("nodes");
    });
  }

  test.each([1, 2, 3])("a fact that expires after %d uses never causes a wrong route", (uses) => {
    let left = uses;
    const catalog: CatalogLookups = {
      ...known,
      relation: (name) => (left-- > 0 ? known.relation(name) : undefined),
    };
    const route = decide("SELECT * FROM tunlog", { catalog });
    expect(["lookup", "unlogged_table"]).toContain(route.kind === "nodes" ? route.why : route.kind);
  });

  test("never more than a row has columns for", () => {
    const tables = Array.from({ length: 2000 }, (_, i) => `t${i}`).join(", ");
    const route = decide(`SELECT 1 FROM ${tables}`, { catalog: unknown });
    expect(route.kind === "lookup" && route.lookups.length).toBe(500);
  });

  test("the isolation level is queried once per session, until something may have changed it", () => {
    session.isolation = "unknown";
    session.defaultIsolation = "read_committed";
    succeed([["BEGIN", "T"]]);
    expect(decide("SELECT 1").kind).toBe("nodes");
    succeed([
      ["COMMIT", "I"],
      ["SET work_mem TO 1", "I"],
      ["BEGIN", "T"],
    ]);
    expect(decide("SELECT 1").kind).toBe("nodes");
    succeed([
      ["COMMIT", "I"],
      ["SET default_transaction_isolation TO serializable", "I"],
      ["BEGIN", "T"],
    ]);
    expect(decide("SELECT 1")).toEqual({ kind: "lookup", lookups: [{ kind: "isolation" }] });
  });

  test("a level given with BEGIN needs no lookup", () => {
    session.defaultIsolation = "unknown";
    succeed([["BEGIN ISOLATION LEVEL REPEATABLE READ", "T"]]);
    expect(nodesOf(decide("SELECT 1")).why).toBe("one_snapshot");
    succeed([
      ["COMMIT", "I"],
      ["BEGIN ISOLATION LEVEL SERIALIZABLE", "T"],
    ]);
    expect(nodesOf(decide("SELECT 1")).why).toBe("serializable");
  });
});

describe("writes in a transaction", () => {
  const after: [
    title: string,
    statements: (readonly [string, TransactionStatus])[],
    why: string,
  ][] = [
    [
      "a write keeps reads",
      [
        ["BEGIN", "T"],
        ["UPDATE t SET a=1", "T"],
      ],
      "wrote_in_transaction",
    ],
    [
      "BEGIN inside it, which only warns, changes nothing",
      [
        ["BEGIN", "T"],
        ["DELETE FROM t", "T"],
        ["BEGIN", "T"],
      ],
      "wrote_in_transaction",
    ],
    [
      "ROLLBACK TO a later savepoint keeps earlier writes",
      [
        ["BEGIN", "T"],
        ["DELETE FROM t", "T"],
        ["SAVEPOINT a", "T"],
        ["ROLLBACK TO a", "T"],
      ],
      "wrote_in_transaction",
    ],
    [
      "ROLLBACK TO a savepoint before all writes undoes them",
      [
        ["BEGIN", "T"],
        ["SAVEPOINT a", "T"],
        ["DELETE FROM t", "T"],
        ["ROLLBACK TO a", "T"],
      ],
      "load_balanced",
    ],
    [
      "a chained transaction begins without writes",
      [
        ["BEGIN", "T"],
        ["DELETE FROM t", "T"],
        ["COMMIT AND CHAIN", "T"],
      ],
      "load_balanced",
    ],
    [
      "a later write of a multi-statement counts",
      [["BEGIN; DELETE FROM t", "T"]],
      "wrote_in_transaction",
    ],
    [
      "one that ends its transaction leaves nothing",
      [["BEGIN; DELETE FROM t; COMMIT", "I"]],
      "load_balanced",
    ],
    [
      "SET TRANSACTION READ ONLY is no write",
      [
        ["BEGIN", "T"],
        ["SET TRANSACTION READ ONLY", "T"],
      ],
      "load_balanced",
    ],
  ];
  test.each(after)("%s", (_, statements, why) => {
    succeed(statements);
    expect(nodesOf(decide("SELECT * FROM t")).why).toBe(why as never);
  });

  test("a pipelined BEGIN and INSERT count before ReadyForQuery reports them", () => {
    const view = viewOf({});
    for (const sql of ["BEGIN", "INSERT INTO t VALUES (1)"]) {
      recordSuccess(session, parser.analysis(sql), view.rules, view.catalog);
    }
    expect(nodesOf(decide("SELECT 1")).why).toBe("wrote_in_transaction");
    recordSuccess(session, parser.analysis("COMMIT"), view.rules, view.catalog);
    expect(nodesOf(decide("SELECT 1")).why).toBe("load_balanced");
  });
});

describe("a failed transaction", () => {
  beforeEach(() => succeed([["BEGIN", "T"]]));

  describe.each([
    ["the primary", "INSERT INTO t VALUES (1)", 0],
    ["a standby", "SELECT 1", 1],
  ])("on %s", (_, first, node) => {
    test.each([
      ["SELECT 1", "failed_transaction"],
      ["INSERT INTO t VALUES (1)", "failed_transaction"],
      ["SET work_mem TO 1", "failed_transaction"],
      ["selec 1", "failed_transaction"],
      ["PREPARE TRANSACTION 'x'", "failed_transaction"],
      ["ROLLBACK", "transaction_control"],
    ])("gets that server's response to %s", (sql, why) => {
      succeed([[first, "T"]]);
      session.onReady("E");
      session.onError(true);
      expect(decide(sql)).toMatchObject({ nodes: [node], why });
    });
  });

  test("lets an empty query pass, to the primary", () => {
    session.onError(true);
    expect(nodesOf(decide("")).nodes).toEqual([nodeId(0)]);
  });

  test("is cleared when it ends", () => {
    session.onError(true);
    succeed([["ROLLBACK", "I"]]);
    expect(nodesOf(decide("SELECT 1")).why).toBe("load_balanced");
  });
});

describe("node-local state", () => {
  const mine = catalogOf({ temporary: new Set(["tt"]) });
  const none = catalogOf({});

  test.each([
    ["SELECT f()", "temporary_table"],
    ["SELECT 'tt'::regclass", "temporary_table"],
    ["SELECT row(1)::tt", "temporary_table"],
    ["SELECT x.f() FROM t", "temporary_table"],
    ["SELECT count(*), lower(name::text) FROM t WHERE id = 1::int", "load_balanced"],
  ])("%s: %s in a session with temporary objects, else balanced", (sql, why) => {
    expect(nodesOf(decide(sql, { catalog: mine })).why).toBe(why as never);
    expect(nodesOf(decide(sql, { catalog: none })).why).toBe("load_balanced");
  });

  test.each([
    [{ read_only_function_list: "f" }, "SELECT f()", "load_balanced"],
    [{ read_only_function_list: "f" }, "SELECT f()::tt", "temporary_table"],
    [{ check_temp_table: "none" }, "SELECT f()::tt", "load_balanced"],
    [{ check_temp_table: "trace" }, "SELECT f()::tt", "load_balanced"],
  ])("%j: %s: %s", (settings, sql, why) => {
    expect(nodesOf(decide(sql, { settings, catalog: mine })).why).toBe(why as never);
  });

  test.each([
    ["SELECT last_value FROM seq", "sequence"],
    ["SELECT pg_listening_channels()", "asks_session"],
    ["SELECT pg_temp.f()", "asks_session"],
    ["SELECT current_setting($1)", "asks_session"],
    ["SELECT current_setting(name) FROM pg_settings", "asks_session"],
    ["SELECT current_setting('work_mem', true)", "load_balanced"],
    ["SELECT name FROM pg_cursors", "asks_session"],
    ["PREPARE p AS SELECT name FROM pg_cursors", "asks_session"],
    ["SHOW plpgsql.extra_errors", "asks_session"],
    ["SHOW transaction_isolation", "load_balanced"],
  ])("%s: %s", (sql, why) => {
    const catalog = catalogOf({ sequences: ["seq"] });
    expect(nodesOf(decide(sql, { catalog })).why).toBe(why as never);
  });

  test.each([
    "SHOW transaction_read_only",
    "show In_Hot_Standby",
    "SHOW default_transaction_read_only",
    "SELECT current_setting('Transaction_Read_Only')",
    "SELECT pg_catalog.current_setting ( 'in_hot_standby' , true)",
    `SELECT "current_setting"('in_hot_standby'::text)`,
    "SELECT pg_is_in_recovery()",
    "SELECT pg_stat_get_tuples_inserted('t'::regclass)",
    "SELECT * FROM pg_catalog.pg_get_replication_slots()",
    "COPY (SELECT pg_is_in_recovery()) TO STDOUT",
    "SELECT pg_current_xact_id()",
    "SELECT pg_walfile_name('0/1')",
    "SELECT schema_to_xml('public', true, false, '')",
  ])("%s goes to the write node regardless of the lists", (sql) => {
    for (const settings of [{}, { read_only_function_list: ".*" }]) {
      // What was remembered of a text of the same shape must not count.
      decide(sql.replace(/'.*'/, "'work_mem'"), { settings });
      expect(nodesOf(decide(sql, { settings })).why).toBe("primary_only");
    }
  });

  test("information_schema is read where pg_catalog is, by the schema as it is written", () => {
    const why = (sql: string) => nodesOf(decide(sql)).why;
    expect(why("SELECT * FROM information_schema.columns")).toBe("system_catalog");
    expect(why("SELECT * FROM columns")).toBe("load_balanced");
  });

  test("transaction characteristics come from the primary", () => {
    succeed([["BEGIN READ WRITE", "T"]]);
    expect(nodesOf(decide("SHOW transaction_isolation")).why).toBe("asks_session");
    expect(nodesOf(decide("SHOW work_mem")).why).toBe("load_balanced");
  });

  test("so are their defaults once the client has set one, as a standby refuses serializable", () => {
    succeed([["SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE", "I"]]);
    expect(nodesOf(decide("SHOW transaction_isolation")).why).toBe("asks_session");
    expect(nodesOf(decide("SHOW default_transaction_isolation")).why).toBe("asks_session");
    expect(nodesOf(decide("SHOW work_mem")).why).toBe("load_balanced");
  });
});

describe("a primary-only setting", () => {
  const set = "SELECT set_config('a.b', 'c', false)";
  const local = "SELECT set_config('a.b', 'c', true)";
  const rows: readonly [string, readonly (readonly [string, TransactionStatus])[], string][] = [
    ["is heeded by reads", [[set, "I"]], "set_on_primary"],
    ["by SET among other statements too", [["SET a.b = 'c'; SELECT 1", "I"]], "set_on_primary"],
    [
      "but not by SET in a transaction, which the standby gets later",
      [
        ["BEGIN; SELECT 1", "T"],
        ["SET search_path = a", "T"],
        ["COMMIT", "I"],
      ],
      "load_balanced",
    ],
    [
      "nor by SET LOCAL, which ends with the transaction",
      [
        ["BEGIN; SELECT 1", "T"],
        ["SET LOCAL search_path = a", "T"],
        ["COMMIT", "I"],
      ],
      "load_balanced",
    ],
    [
      "until it is reset",
      [
        [set, "I"],
        ["RESET ALL", "I"],
      ],
      "load_balanced",
    ],
    [
      "until it is discarded",
      [
        [set, "I"],
        ["DISCARD ALL", "I"],
      ],
      "load_balanced",
    ],
    [
      "but not until a reset that may be undone",
      [
        [set, "I"],
        ["BEGIN", "T"],
        ["RESET ALL", "T"],
        ["ROLLBACK", "I"],
      ],
      "set_on_primary",
    ],
    ["outside of a transaction a local one is of no effect", [[local, "I"]], "load_balanced"],
    [
      "a local one ends with its transaction",
      [
        ["BEGIN", "T"],
        [local, "T"],
        ["COMMIT", "I"],
      ],
      "load_balanced",
    ],
  ];
  test.each(rows)("%s", (_, statements, why) => {
    succeed(statements);
    expect(nodesOf(decide("SELECT * FROM t")).why).toBe(why as never);
  });

  test("applies to reads of its transaction once the block cannot move", () => {
    const settings = { disable_load_balance_on_write: "off" };
    const whyAfter = (sql: string) => {
      succeed([[sql, "T"]], settings);
      return nodesOf(decide("SELECT 1", { settings })).why;
    };
    expect(["BEGIN", local, "DELETE FROM t"].map(whyAfter)).toEqual([
      "load_balanced",
      "load_balanced",
      "set_on_primary",
    ]);
  });

  test("applies to EXECUTE", () => {
    succeed([["PREPARE p AS SELECT 1", "I"]]);
    expect(nodesOf(decide("EXECUTE p")).why).toBe("prepared_statement");
    succeed([[set, "I"]]);
    expect(nodesOf(decide("EXECUTE p"))).toMatchObject({ why: "prepared_again", main: 0 });
  });
});

describe("session state created by functions", () => {
  const catalog = catalogOf({
    volatile: ["f_vol", "set_tenant", "set_local"],
    leaves: { set_tenant: "settings", set_local: "transaction_settings", opens: "objects" },
  });
  const view = (settings: Settings = {}) => viewOf({ settings, catalog });
  const ran = (sql: string, status: TransactionStatus, settings: Settings = {}) => {
    const analysis = parser.analysis(sql);
    recordWrittenTables(session, analysis, view(settings).rules);
    session.onReady(status);
    recordSuccess(session, analysis, view(settings).rules, catalog);
  };
  const why = (sql: string, settings: Settings = {}) =>
    nodesOf(decide(sql, { catalog, settings })).why;

  test("is on the primary, even for a stable or allowlisted function", () => {
    expect(why("SELECT opens('c')")).toBe("writing_function");
    const settings = { read_only_function_list: ".*" };
    expect(why("SELECT opens('c')", settings)).toBe("writing_function");
    expect(why("SELECT set_tenant('a')", settings)).toBe("writing_function");
    expect(why("SELECT f_vol()", settings)).toBe("load_balanced");
    expect(why("SELECT set_tenant('a')", { write_function_list: "g" })).toBe("writing_function");
  });

  test.each([
    "SELECT set_tenant('a')",
    "SELECT 1; SELECT set_tenant('a')",
    "CALL set_tenant('a')",
    "INSERT INTO t SELECT set_tenant('a')",
    "DO $$BEGIN PERFORM set_config('app.tenant', 'a', false); END$$",
    "DO 'BEGIN SET app.tenant = 1; END'",
  ])("settings of %s apply to all reads until reset", (sql) => {
    ran(sql, "I");
    expect(why("SELECT * FROM t")).toBe("set_on_primary");
    ran("RESET ALL", "I");
    expect(why("SELECT * FROM t")).toBe("load_balanced");
  });

  test("asyncpg's lookup of a type leaves the reads balanced", () => {
    ran("SELECT current_setting('jit') AS cur, set_config('jit', 'off', false) AS new", "I");
    ran("SELECT set_config('jit', $1, false)", "I");
    expect(why("SELECT * FROM t")).toBe("load_balanced");
    ran("SELECT set_config('jit', 'off', false), set_config($1, $2, false)", "I");
    expect(why("SELECT * FROM t")).toBe("set_on_primary");
  });

  test("transaction-local settings apply until its end", () => {
    const settings = { disable_load_balance_on_write: "off" };
    ran("BEGIN", "T", settings);
    ran("SELECT set_local('a')", "T", settings);
    expect(why("SELECT * FROM t", settings)).toBe("set_on_primary");
    ran("COMMIT", "I", settings);
    expect(why("SELECT * FROM t", settings)).toBe("load_balanced");
  });

  test("is looked up with the next read if unknown", () => {
    const unknown = { ...catalog, function: () => undefined };
    const analysis = parser.analysis("CALL set_tenant('a')");
    recordSuccess(session, analysis, view().rules, unknown);
    const route = decide("SELECT * FROM t", { catalog: unknown });
    expect(route).toMatchObject({ kind: "lookup", lookups: [{ kind: "function" }] });
    expect(why("SELECT * FROM t")).toBe("set_on_primary");
  });
});

describe("a client pool's reset query", () => {
  const texts = [
    "SELECT pg_advisory_unlock_all();\nCLOSE ALL;\nUNLISTEN *;\nRESET ALL;",
    "SET SESSION AUTHORIZATION DEFAULT;RESET ALL;CLOSE ALL;UNLISTEN *;SELECT pg_advisory_unlock_all();DISCARD SEQUENCES;DISCARD TEMP;",
    "CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ALL; UNLISTEN *; SELECT pg_advisory_unlock_all(); DISCARD TEMP; DISCARD SEQUENCES;",
    "SET DateStyle=ISO; SET client_min_messages=notice; SELECT set_config('bytea_output','hex',false) FROM pg_show_all_settings() WHERE name = 'bytea_output'; SET client_encoding='UTF8';",
  ];
  test.each(texts)("goes to the primary, and reads are balanced after it: %s", (sql) => {
    expect(decide(sql)).toMatchObject({ nodes: [0], why: "session_setting" });
    succeed([[sql, "I"]]);
    expect(nodesOf(decide("SELECT * FROM t")).why).toBe("load_balanced");
  });

  test("may begin with a ROLLBACK, and undoes what the transaction had set", () => {
    succeed([
      ["BEGIN", "T"],
      ["INSERT INTO t VALUES (1)", "T"],
      ["SELECT set_config('a.b', 'c', false)", "T"],
    ]);
    const sql = "ROLLBACK;\nSELECT pg_advisory_unlock_all();\nCLOSE ALL;\nUNLISTEN *;\nRESET ALL;";
    expect(decide(sql)).toMatchObject({ nodes: [0], why: "session_setting" });
    succeed([[sql, "I"]]);
    expect(nodesOf(decide("SELECT * FROM t")).why).toBe("load_balanced");
  });

  test("leaves a role that a DO block has set", () => {
    succeed([
      ["DO $$BEGIN SET ROLE r; END$$", "I"],
      ["RESET ALL", "I"],
    ]);
    expect(nodesOf(decide("SELECT * FROM t")).why).toBe("set_on_primary");
  });

  test("leaves a role that only the primary has, unless it resets the authorization too", () => {
    succeed([
      ["SET ROLE r; SELECT 1", "I"],
      ["RESET ALL", "I"],
    ]);
    expect(nodesOf(decide("SELECT * FROM t")).why).toBe("set_on_primary");
    for (const reset of ["DISCARD ALL", "SET SESSION AUTHORIZATION DEFAULT; RESET ALL"]) {
      succeed([
        ["SET ROLE r; SELECT 1", "I"],
        [reset, "I"],
      ]);
      expect(nodesOf(decide("SELECT * FROM t")).why).toBe("load_balanced");
    }
  });

  test("resets primary-only settings", () => {
    succeed([["SELECT set_config('a.b', 'c', false)", "I"]]);
    succeed([["UNLISTEN *; RESET ALL", "I"]]);
    expect(nodesOf(decide("SELECT * FROM t")).why).toBe("load_balanced");
  });

  test.each(["CLOSE c; RESET ALL", "SELECT set_config('a.b', 'c', false), f_vol(); RESET ALL"])(
    "is not recognized if it does more: %s",
    (sql) => expect(nodesOf(decide(sql)).nodes).toEqual([nodeId(0)]),
  );
});

describe("a transaction with one snapshot", () => {
  const settings = { disable_load_balance_on_write: "off" };
  const catalog = catalogOf({ volatile: ["pg_advisory_lock"] });
  const why = (sql: string) => nodesOf(decide(sql, { settings, catalog })).why;
  const nodes = (sql: string) => nodesOf(decide(sql, { settings, catalog })).nodes;

  test.each([
    [["BEGIN ISOLATION LEVEL REPEATABLE READ"]],
    [["BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY"]],
    [["BEGIN READ ONLY", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"]],
    [["BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"]],
    [["BEGIN", "SET LOCAL transaction_isolation = 'repeatable read'"]],
    [
      [
        "BEGIN ISOLATION LEVEL REPEATABLE READ",
        "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
      ],
    ],
    [["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "SET TRANSACTION READ WRITE"]],
    [["BEGIN ISOLATION LEVEL REPEATABLE READ", "SAVEPOINT a", "SET TRANSACTION READ ONLY"]],
  ])("runs on the primary: %j", (begin) => {
    succeed([["PREPARE p AS SELECT * FROM t", "I"]], settings);
    succeed(
      begin.map((sql) => [sql, "T"] as const),
      settings,
    );
    if (session.isolation === "unknown") {
      expect(decide("TABLE t", { settings })).toMatchObject({ lookups: [{ kind: "isolation" }] });
      expect(decide("EXECUTE p", { settings })).toMatchObject({ kind: "lookup" });
      recordIsolation(session, "repeatable read");
    }
    expect(why("SELECT * FROM t")).toBe(
      session.hasLocalSettings ? "set_on_primary" : "one_snapshot",
    );
    expect(nodes("EXECUTE p")).toEqual([nodeId(0)]);
    succeed([["COMMIT AND CHAIN", "T"]], settings);
    expect(nodes("SELECT * FROM t")).toEqual([nodeId(0)]);
  });

  test.each([
    ["", false],
    ["SET CONSTRAINTS ALL DEFERRED", false],
    ["SET TRANSACTION READ WRITE", false],
    ["SHOW work_mem", false],
    ["SELECT * FROM t", true],
  ])("%j takes the snapshot: %p", (sql, expected) => {
    expect(mayTakeSnapshot(parser.analysis(sql))).toBe(expected);
  });

  test("has the level that the server reports", () => {
    for (const [response, why] of [
      ["repeatable read on", "one_snapshot"],
      ["repeatable read off", "one_snapshot"],
      ["read committed off", "load_balanced"],
    ] as const) {
      session = new RoutingSession({ user: "u", database: "d" });
      succeed([["BEGIN", "T"]], settings);
      expect(decide("TABLE t", { settings })).toMatchObject({ kind: "lookup" });
      recordIsolation(session, response);
      expect(nodesOf(decide("TABLE t", { settings, catalog })).why).toBe(why);
    }
  });

  test("that imports a snapshot runs where it was exported", () => {
    succeed([["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "T"]], settings);
    expect(why("SET TRANSACTION SNAPSHOT 'x'")).toBe("snapshot_setting");
    succeed([["SET TRANSACTION SNAPSHOT 'x'", "T"]], settings);
    recordIsolation(session, "repeatable read");
    expect(nodes("SELECT * FROM t")).toEqual([nodeId(0)]);
  });
});

describe("statements created by PREPARE", () => {
  const read = ["PREPARE p AS SELECT * FROM t", "I"] as const;

  test("are explained where they are executed, and prepared again for CREATE TABLE AS", () => {
    succeed([read]);
    expect(decide("EXPLAIN EXECUTE p")).toEqual(decide("EXECUTE p"));
    for (const sql of ["CREATE TABLE u AS EXECUTE p", "EXPLAIN CREATE TABLE u AS EXECUTE p"]) {
      expect(decide(sql)).toMatchObject({ nodes: [nodeId(0)], reprepare: { name: "p" } });
    }
    succeed([["PREPARE q AS DELETE FROM t", "I"]]);
    expect(decide("EXPLAIN EXECUTE q")).toMatchObject({ nodes: [nodeId(0)] });
    const again = decide("CREATE TABLE u AS EXECUTE q");
    expect(again).toMatchObject({ nodes: [nodeId(0)], reprepare: undefined });
  });

  test("are listed by the node that has the latest", () => {
    const sql = "SELECT name FROM pg_prepared_statements";
    expect(nodesOf(decide(sql)).why).toBe("system_catalog");
    succeed([read]);
    expect(decide(sql)).toMatchObject({ nodes: [nodeId(1)], why: "prepared_statement" });
    succeed([["PREPARE q AS DELETE FROM t", "I"]]);
    expect(nodesOf(decide(sql)).why).toBe("system_catalog");
  });

  test("are listed by the node that has the latest of a Parse, where PREPARE made none", () => {
    const sql = "SELECT name FROM pg_prepared_statements";
    parsedOn([1]);
    expect(decide(sql)).toMatchObject({ nodes: [nodeId(1)], why: "prepared_statement" });
    parsedOn([0]);
    expect(nodesOf(decide(sql)).why).toBe("system_catalog");
    parsedOn([1]);
    succeed([["PREPARE q AS DELETE FROM t", "I"]]);
    expect(nodesOf(decide(sql)).why).toBe("system_catalog");
  });

  test("are prepared again on the primary when a write came first", () => {
    succeed([read, ["BEGIN", "T"], ["DELETE FROM t", "T"]]);
    expect(decide("EXECUTE p")).toMatchObject({
      nodes: [nodeId(0)],
      why: "prepared_again",
      reprepare: { name: "p", sql: "PREPARE p AS SELECT * FROM t" },
    });
  });

  test.each(["EXECUTE p", "DEALLOCATE p"])("and for %s when their node is lost", (sql) => {
    succeed([read]);
    session.lostNodes = new Set([nodeId(1)]);
    expect(decide(sql)).toMatchObject({
      nodes: [nodeId(0)],
      why: "prepared_again",
      reprepare: { name: "p", sql: "PREPARE p AS SELECT * FROM t" },
    });
  });

  test("in a multi-statement query exist on its nodes", () => {
    succeed([["SELECT 1; PREPARE p AS SELECT 2", "I"]]);
    expect(nodesOf(decide("EXECUTE p")).nodes).toEqual([nodeId(0)]);
  });

  test("are found by the name of a Parse as well, but after their own", () => {
    parsedOn([0]);
    expect(nodesOf(decide("EXECUTE p")).nodes).toEqual([nodeId(0)]);
    succeed([read]);
    expect(nodesOf(decide("EXECUTE p")).nodes).toEqual([nodeId(1)]);
  });

  describe("or by a Parse", () => {
    const wrote = [
      ["BEGIN", "T"],
      ["DELETE FROM t", "T"],
    ] as const;
    const rows: [
      what: string,
      nodes: number[],
      reads: boolean,
      wrote: boolean,
      expected: object,
    ][] = [
      ["are read where they are", [1], true, false, { nodes: [nodeId(1)] }],
      [
        "that are on both nodes are read on the standby",
        [0, 1],
        true,
        false,
        { nodes: [nodeId(1)] },
      ],
      [
        "that are on both nodes and do not read run on the primary",
        [0, 1],
        false,
        false,
        { nodes: [nodeId(0)] },
      ],
      [
        "are made again on the primary when a write came first",
        [1],
        true,
        true,
        { nodes: [nodeId(0)], reprepare: { name: "p", sql: undefined } },
      ],
      [
        "that are there already are run there then",
        [0, 1],
        true,
        true,
        { nodes: [nodeId(0)], reprepare: undefined },
      ],
    ];
    test.each(rows)("%s", (_, nodes, reads, writesFirst, expected) => {
      parsedOn(nodes, reads);
      if (writesFirst) succeed(wrote);
      expect(decide("EXECUTE p")).toMatchObject(expected);
    });

    test.each([
      [[1], 1],
      [[0, 1], 0],
    ])("on nodes %j are deallocated on node %d", (nodes, node) => {
      parsedOn(nodes);
      expect(decide("DEALLOCATE p")).toMatchObject({ nodes: [node] });
    });
  });

  test.each(["DEALLOCATE p", "DEALLOCATE ALL", "DISCARD ALL"])("are gone after %s", (sql) => {
    succeed([read, [sql, "I"]]);
    expect(nodesOf(decide("EXECUTE p")).why).toBe("unknown_statement");
  });

  test("survive DISCARD PLANS, which drops plans alone", () => {
    succeed([read, ["DISCARD PLANS", "I"]]);
    expect(nodesOf(decide("EXECUTE p")).why).toBe("prepared_statement");
  });
});

describe("the load-balance node", () => {
  test("is chosen once per session", () => {
    const cluster = clusterOf([{}, {}, {}]);
    const random = (value: number) => () => value;
    const first = nodesOf(decide("SELECT 1", { cluster, random: random(0.9) })).nodes;
    expect(nodesOf(decide("SELECT 1", { cluster, random: random(0) })).nodes).toEqual(first);
  });

  test("is chosen for every read with statement_level_load_balance", () => {
    const cluster = clusterOf([{}, {}, {}]);
    const settings = { statement_level_load_balance: "on" };
    const chosen = [0, 0.5, 0.9].map(
      (draw) => nodesOf(decide("SELECT 1", { cluster, settings, random: () => draw })).nodes[0],
    );
    expect(chosen).toEqual([nodeId(0), nodeId(1), nodeId(2)]);
  });

  test("is chosen again when it went down", () => {
    decide("SELECT 1");
    const cluster = clusterOf([{ weight: 0.5 }, { weight: 0.5, status: "down" }]);
    expect(nodesOf(decide("SELECT 1", { cluster })).nodes).toEqual([nodeId(0)]);
  });

  test("does not get a BEGIN, even if its node id is lower than the primary's", () => {
    const cluster = clusterOf([{ weight: 1 }, { weight: 0 }], { primary: nodeId(1) });
    expect(decide("BEGIN READ WRITE", { cluster })).toMatchObject({ nodes: [1] });
  });

  test("with every node down a statement goes to node 0, whose connection reports the error", () => {
    const cluster = clusterOf([{ status: "down" }, { status: "down" }], { primary: undefined });
    expect(nodesOf(decide("SELECT 1", { cluster })).nodes).toEqual([nodeId(0)]);
  });
});

describe("a read whose standby lags", () => {
  /** These nodes show what is read. */
  const shownBy = (...nodes: readonly number[]): Freshness => ({
    of: (_, node) => (nodes.includes(node) ? "fresh" : "stale"),
  });
  const standbys = clusterOf([{ weight: 0 }, { weight: 1 }, { weight: 1 }, { weight: 1 }]);
  const read = (around: Around) => {
    const settings = { read_consistency: "global", ...around.settings };
    const route = nodesOf(
      decide("SELECT * FROM t", { cluster: standbys, random: () => 0, ...around, settings }),
    );
    return [route.main, route.why] as const;
  };
  const replaced = (id: number, node: Partial<BackendNode>) => ({
    cluster: clusterOf(
      standbys.nodes.map((known) => (known.id === id ? { ...known, ...node } : known)),
    ),
  });

  test("goes to a caught-up standby without changing the session's node", () => {
    expect(read({ freshness: shownBy(1, 2, 3) })).toEqual([nodeId(1), "load_balanced"]);
    expect(read({ freshness: shownBy(3) })).toEqual([nodeId(3), "other_standby"]);
    expect(read({ freshness: shownBy(2, 3) })).toEqual([nodeId(2), "other_standby"]);
    expect(session.loadBalanceNode).toBe(nodeId(1));
    expect(read({ freshness: shownBy(0) })).toEqual([nodeId(0), "not_replayed"]);
  });

  test.each<[string, Around]>([
    ["has no weight", replaced(2, { weight: 0 })],
    ["is down", replaced(2, { status: "down" })],
    ["lags too far behind", { ...replaced(2, { delay: 9 }), settings: { delay_threshold: "5" } }],
    ["is not what the session prefers", { settings: { database_redirect_preference_list: "d:1" } }],
  ])("goes to the primary when the other %s", (_, around) => {
    expect(read({ freshness: shownBy(2), ...around })).toEqual([nodeId(0), "not_replayed"]);
  });

  test.each([
    ["BEGIN", "T"],
    ["SET search_path = a", "I"],
  ] as const)("goes to a caught-up standby after %s too", (sql, status) => {
    const around = { cluster: standbys, random: () => 0, freshness: shownBy(2) };
    succeed([[sql, status]], {}, around);
    expect(read(around)).toEqual([nodeId(2), "other_standby"]);
  });
});

describe("in replication modes", () => {
  const around: Around = {
    settings: { backend_clustering_mode: "native_replication" },
    cluster: clusterOf([{ weight: 0 }, { weight: 1 }], { mode: "native_replication" }),
    catalog: catalogOf({
      volatile: ["f_vol", "txid_status", "pg_relation_size", "pg_partition_ancestors"],
    }),
  };
  test.each([
    ["SELECT txid_current()", [0], "transaction_id"],
    ["SELECT pg_catalog.txid_status(7)", [0], "transaction_id"],
    ["SELECT txid_status(7), f_vol()", [0, 1], "replicated"],
    ["SELECT mine.txid_status(7)", [0, 1], "replicated"],
    ["SELECT pg_partition_ancestors('t')", [1], "load_balanced"],
    ["SELECT pg_relation_size('t')", [1], "load_balanced"],
    ["SELECT f_vol()", [0, 1], "replicated"],
  ] as const)("%s", (sql, nodes, why) => {
    const route = nodesOf(decide(sql, around));
    expect<[number[], string]>([[...route.nodes], route.why]).toEqual([[...nodes], why]);
  });

  test("EXECUTE looks up its INSERT target even if no node still has the statement", () => {
    const prepare = parser.analysis("PREPARE p AS INSERT INTO t VALUES (1)");
    const view = viewOf(around);
    registry.onSqlDone(prepare, [], view.catalog);
    const catalog = { ...view.catalog, columns: { of: () => undefined } };
    const route = decide("EXECUTE p", { ...around, catalog });
    if (route.kind !== "lookup") throw new Error(`decided ${route.kind}`);
    expect(route.lookups.map(({ kind }) => kind)).toEqual(["columns"]);
    expect(nodesOf(decide("EXECUTE p", around)).nodes).toEqual([nodeId(0), nodeId(1)]);
  });

  test("a read-only call does not reroute its transaction's reads", () => {
    const view = viewOf(around);
    for (const sql of ["BEGIN", "SELECT pg_relation_size('t')"]) {
      session.onReady("T");
      recordSuccess(session, parser.analysis(sql), view.rules, view.catalog);
    }
    expect(nodesOf(decide("SELECT 1", around)).why).toBe("load_balanced");
  });
});
