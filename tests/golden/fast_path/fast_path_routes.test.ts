/** Routes are cached per client, while requests are cached across clients. */
import { expect, test } from "bun:test";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { NO_TRANSACTION } from "../../../proxy/routing/block_key.ts";
import { SharedFastPathCache } from "../../../proxy/session/forwarding/fast_path/fast_path_cache.ts";
import { concat, Fixture } from "../fixture.ts";
import { bind, closeOf, describeOf, execute, parse, query, sync } from "../model/model_scripts.ts";
import { fastPathOf } from "./fast_path_of.ts";

function run(fixture: Fixture, request: Uint8Array, times = 1): void {
  for (let time = 0; time < times; time++) {
    fixture.send(request);
    fixture.settle();
  }
}

test("a connection that has had only fast-path reads is reset for the next client", () => {
  const commonRequests = new SharedFastPathCache();
  run(new Fixture({ nodes: 2, commonRequests }), query("SELECT 1"), 2);
  const fixture = new Fixture({ nodes: 2, commonRequests });
  run(fixture, query("INSERT INTO t VALUES (1)"), 3);
  expect(fixture.nodes[1]?.link.dirty).toBe(false);
  run(fixture, query("SELECT 1"));
  expect(fastPathOf(fixture.session)?.isIdle).toBe(true);
  expect(fixture.session.currentLinks()[1]?.dirty).toBe(true);
});

test.each([
  ["a read", ["SELECT n FROM t"]],
  ["a transaction block", ["BEGIN", "SELECT n FROM t", "COMMIT"]],
])("%s stays on the fast path when the adaptive policy changes its node", (_, statements) => {
  let draw = 0;
  const settings = { load_balance_policy: "adaptive" };
  const fixture = new Fixture({ nodes: 3, shares: true, settings, random: () => draw });
  const runAll = (round: number) => {
    draw = round % 2 === 0 ? 0.75 : 0.25;
    fixture.mockLeases?.taken.clear();
    const areFast = statements.map((sql) => {
      fixture.send(query(sql));
      const isFast = fastPathOf(fixture.session)?.bypassesSession === true;
      fixture.settle();
      return isFast;
    });
    return { nodes: [...(fixture.mockLeases?.taken ?? [])], isFast: areFast.every(Boolean) };
  };
  for (let round = 0; round < 10; round++) runAll(round);
  for (let round = 0; round < 4; round++)
    expect(runAll(round)).toEqual({ nodes: [1 + (round % 2)], isFast: true });
});

test("a Parse is decoded in each client's current encoding", () => {
  const commonRequests = new SharedFastPathCache();
  const fixture = new Fixture({ nodes: 1, commonRequests });
  const report = (value: string) => {
    fixture.nodes[0]?.put(
      encodeBackend({ kind: "ParameterStatus", name: "client_encoding", value }),
    );
    fixture.settle();
  };
  const sql = "SELECT 'é'";
  const request = concat([parse("", sql), bind("", ""), execute(""), sync]);
  report("LATIN1");
  run(fixture, request);
  report("UTF8");
  run(fixture, request, 2);
  const other = new Fixture({ nodes: 1, commonRequests });
  run(other, request);
  expect(other.statements).toContain(sql);
});

test("the routes do not keep many long statements that the client has closed", () => {
  const fixture = new Fixture({ nodes: 1 });
  const request = concat([bind("", "s"), execute(""), sync]);
  const known = Array.from({ length: 10 }, () => {
    run(fixture, concat([parse("s", "SELECT 1".padEnd(100_000)), describeOf("S", "s"), sync]));
    run(fixture, request, 2);
    const found = fastPathOf(fixture.session)?.routes.find(request);
    run(fixture, concat([closeOf("S", "s"), sync]));
    return found;
  });
  run(fixture, query("SELECT 1"), 3);
  const fastPath = fastPathOf(fixture.session);
  expect(fastPath?.isIdle).toBe(true);
  expect(known).not.toContain(undefined);
  expect(
    known.filter((each) => each && fastPath?.routes.of(each, NO_TRANSACTION)).length,
  ).toBeLessThan(3);
});

test("the pool is notified of each fast-path read once a view may change settings", () => {
  const fixture = new Fixture({ nodes: 1, shares: true });
  const { session, mockLeases } = fixture;
  if (mockLeases === undefined) throw new Error("the connections are not shared");
  session.ports.recorder.counterOf = () => ({ add() {} });
  mockLeases.onReceived = () => {}; // a real lease ends without notifying the session
  const read = (count: number) => {
    for (let value = 0; value < count; value++) {
      fixture.send(query(`SELECT ${value}`));
      fixture.settle();
    }
  };
  read(10);
  expect(mockLeases.noted).toHaveLength(0);
  mockLeases.implicitCode.readsChangeState = true;
  read(3);
  expect(mockLeases.noted).toHaveLength(3);
});

test("the default isolation level is queried again after ten seconds, also after a BEGIN that names one", () => {
  let now = 0;
  let lookups = 0;
  const onNode = (_: number, bytes: Uint8Array) => {
    if (Buffer.from(bytes).includes("transaction_isolation")) lookups++;
  };
  const fixture = new Fixture({ nodes: 2, clock: () => now, onNode });
  const [usual, naming] = ["BEGIN", "BEGIN ISOLATION LEVEL READ COMMITTED"];
  const read = (...begins: string[]) => {
    for (const begin of begins)
      for (const sql of [begin, "SELECT n FROM t", "COMMIT"]) run(fixture, query(sql));
  };
  read(usual, naming, usual, naming, usual, naming);
  now = 9000;
  fixture.setStatus(0, "up"); // the routes are learned again, for the next ten seconds
  read(naming, usual, naming, naming);
  expect(fastPathOf(fixture.session)?.isIdle).toBe(true);
  expect(lookups).toBe(1);
  now = 18_000;
  read(usual);
  expect(lookups).toBe(2);
});

test("a statement known from another client reuses the route of one with the same tables", () => {
  const commonRequests = new SharedFastPathCache();
  /** Returns whether the statement took the fast path. */
  const transact = (fixture: Fixture, sql: string) => {
    run(fixture, query("BEGIN"));
    run(fixture, query(sql));
    const isFast = fastPathOf(fixture.session)?.isIdle === true;
    run(fixture, query("COMMIT"));
    return isFast;
  };
  const learned = ["UPDATE t SET n = 1", "SELECT 1"];
  const similar = ["UPDATE t SET n = 2;", "SELECT 2;"];
  const different = ["SELECT n FROM t", "SELECT nextval('s')", "INSERT INTO t VALUES (1)"];
  const warmedUp = (statements: readonly string[]) => {
    const fixture = new Fixture({ nodes: 2, commonRequests });
    for (let round = 0; round < 5; round++) for (const sql of statements) transact(fixture, sql);
    return fixture;
  };
  warmedUp([...learned, ...similar, ...different]);
  const fast = [...similar, ...different].filter((sql) => transact(warmedUp(learned), sql));
  expect(fast).toEqual(similar);
});
