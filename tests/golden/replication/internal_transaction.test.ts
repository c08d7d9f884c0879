/**
 * In replication modes, routing treats the statements of an internal transaction block as one
 * transaction.
 */
import { describe, expect, test } from "bun:test";
import { errorResponse } from "../../../core/wire/backend.ts";
import { Cluster, insert, read, run } from "../replicating_pair.ts";

const alter = "ALTER TABLE t ALTER n TYPE int";
const lockTimeout = errorResponse({ severity: "ERROR", code: "55P03", message: "lock timeout" });

test.each([
  ["a write", run(insert(1)), {}, 0],
  ["a write", run(insert(1)), { disable_load_balance_on_write: "off" }, 0],
  ["a write and a BEGIN", `${run(insert(1))} | ${run("BEGIN")}`, {}, 0],
  ["a SET", run("SET statement_timeout = '7'"), {}, 1],
  ["a write with a Sync", `${run(insert(1))} | S`, {}, 1],
])("a read after %s: %s with %j on node %d", (_, before, settings, node) => {
  const cluster = new Cluster("native_replication", settings);
  cluster.respond(`${before} | ${run(read)} | S`);
  expect(cluster.fixture.statements.at(-1)).toStartWith(`node ${node}: Execute ${read}`);
});

test.each(["Q BEGIN", "S"])(
  "EXECUTE of a read after %s and a write runs on the main node",
  (before) => {
    const cluster = new Cluster();
    cluster.respond(
      `Q PREPARE r AS ${read} | ${before} | ${run(insert(1))} | ${run("EXECUTE r")} | S`,
    );
    expect(cluster.fixture.statements.at(-1)).toStartWith("node 0: Execute EXECUTE r");
  },
);

test("lock_timeout on another node fails the transaction on all, and the session continues", () => {
  const cluster = new Cluster();
  cluster.respond("Q BEGIN");
  const timeout = errorResponse({ severity: "ERROR", code: "55P03", message: "lock timeout" });
  cluster.other.server.failAfter(0, timeout);
  expect([cluster.respond(`Q ${alter}`), cluster.statuses]).toEqual(["Ee", "EE"]);
});

test("lock_timeout in different statements of a query string is not a row count mismatch", () => {
  const cluster = new Cluster("native_replication", { failover_if_affected_tuples_mismatch: "on" });
  cluster.respond("Q BEGIN");
  cluster.main.server.failAfter(1, lockTimeout);
  cluster.other.server.failAfter(0, lockTimeout);
  const received = cluster.respond(`Q ${insert(1)}; ${insert(2)}`);
  expect([received, cluster.statuses, cluster.fixture.noted]).toEqual(["CEe", "EE", []]);
});

test("a failed query string whose savepoint keeps rows on one node only is a row count mismatch", () => {
  const cluster = new Cluster();
  cluster.respond("Q BEGIN");
  cluster.other.server.failAfter(0, lockTimeout);
  cluster.respond(`Q ${insert(1)}; SAVEPOINT a; SELECT 1/0`);
  expect(Buffer.from(cluster.fixture.seen).includes("XX001")).toBe(true);
});

test.each([
  ["S", "S"],
  ["Q BEGIN", 'B "" s | E "" | S | Q ROLLBACK'],
])("a Parse can be repeated after lock_timeout on the main node: %s, %s", (before, rest) => {
  const cluster = new Cluster();
  cluster.respond(before);
  cluster.main.server.failAfter(0, lockTimeout);
  expect(cluster.respond(`P s ${insert(1)} | ${rest}`)).toStartWith("E");
  expect([cluster.respond(`${run(insert(2), "s")} | S`), cluster.rows]).toEqual(["12Ci", [1, 1]]);
});

test("COMMIT AND CHAIN makes DDL visible to all sessions", () => {
  const cluster = new Cluster();
  const { catalog } = cluster.fixture.router;
  const { generation } = catalog.database;
  cluster.respond(`Q BEGIN | Q ${alter} | Q COMMIT AND CHAIN`);
  expect(catalog.database.generation).toBeGreaterThan(generation);
});

test.each(["S", "Q SHOW pool_version", `Q ${read}`])(
  "DDL is private to the session until %s commits it",
  (end) => {
    const cluster = new Cluster();
    const { catalog } = cluster.fixture.router;
    cluster.respond(`${run(alter)} | ${run(read)} | ${run(insert(1))} | H`);
    const { generation } = catalog.database;
    expect(catalog.visibility.mayHaveChanged(generation)).toBe(true);
    cluster.respond(end);
    expect(catalog.database.generation).toBeGreaterThan(generation);
    expect(catalog.visibility.ranDdl).toBe(false);
  },
);

test.each([
  ["SET statement_timeout = '7'", true],
  ["SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", false],
])("after %s, cached metadata survives the transaction: %p", (set, outlasts) => {
  const cluster = new Cluster();
  const { router } = cluster.fixture;
  cluster.respond(`Q ${alter} | ${run(set)} | ${run(insert(1))} | S | Q SELECT 1`);
  const known = router.rewriter.dependenciesOf(router.analysis(insert(1)));
  expect(known.map((columns) => columns !== undefined)).toEqual([outlasts]);
});

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  const write = run(insert(1));

  test.each([
    [`${write} | P "" COMMIT | B "" "" 1 | E ""`, "12C1Ei"],
    [`${write} | P "" DISCARD ALL | B "" "" 1 | E ""`, "12C1Ei"],
    [`P c COMMIT | ${write} | B p c | B p c | E p`, "112C2Ei"],
    [`P c COMMIT | B p c | E p | ${write} | E p`, "12NC12CEi"],
    [`P c COMMIT | B p c | ${run("ROLLBACK")} | ${write} | E p`, "1212NC12CEi"],
  ])("a portal that does not exist commits nothing: %s", (line, response) => {
    const cluster = new Cluster(mode);
    expect([cluster.respond(`${line} | S`), cluster.rows]).toEqual([response, [0, 0]]);
  });
});

test.each([
  ["native_replication", "SERIALIZABLE", 0],
  ["native_replication", "REPEATABLE READ", 0],
  ["snapshot_isolation", "SERIALIZABLE", 0],
  ["snapshot_isolation", "REPEATABLE READ", 1],
] as const)("in %s a read after SET TRANSACTION with %s runs on node %d", (mode, level, node) => {
  const cluster = new Cluster(mode);
  cluster.respond(`${run(`SET TRANSACTION ISOLATION LEVEL ${level}`)} | ${run(read)} | S`);
  expect(cluster.fixture.statements.at(-1)).toStartWith(`node ${node}: Execute ${read}`);
  cluster.respond(`${run(read)} | S`);
  expect(cluster.fixture.statements.at(-1)).toStartWith(`node 1: Execute ${read}`);
});

test.each([read, "SELECT pg_catalog.upper(f())"])(
  "a default level does not move the second read of a segment away from the snapshot of %s",
  (first) => {
    const cluster = new Cluster("native_replication", {
      read_only_function_list: "f,pg_catalog.upper,upper",
    });
    cluster.fixture.router.session.defaultIsolation = "repeatable_read";
    cluster.respond(`${run(first)} | H`);
    cluster.respond(`${run(read)} | S`);
    expect(cluster.fixture.statements.at(-1)).toStartWith(`node 1: Execute ${read}`);
  },
);
