/** Routes are cached per client, while requests are cached across clients. */
import { expect, test } from "bun:test";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { QueryCache } from "../../../proxy/cache/query_cache.ts";
import { OUTSIDE } from "../../../proxy/routing/stage.ts";
import { CommonRequests } from "../../../proxy/session/forwarding/fast_path/known_requests.ts";
import { cacheParams } from "../../proxy/cache/cache_params.ts";
import { bind, closeOf, describeOf, execute, parse, query, sync } from "../model/model_scripts.ts";
import { concat, Stage } from "../stage.ts";

function run(stage: Stage, request: Uint8Array, times = 1): void {
  for (let time = 0; time < times; time++) {
    stage.say(request);
    stage.settle();
  }
}

test("a connection that has had only fast-path reads is reset for the next client", () => {
  const commonRequests = new CommonRequests();
  run(new Stage({ nodes: 2, commonRequests }), query("SELECT 1"), 2);
  const stage = new Stage({ nodes: 2, commonRequests });
  run(stage, query("INSERT INTO t VALUES (1)"), 3);
  expect(stage.nodes[1]?.link.touched).toBe(false);
  run(stage, query("SELECT 1"));
  expect(stage.session.relayed?.isIdle).toBe(true);
  expect(stage.session.links[1]?.touched).toBe(true);
});

test("a read returns from another standby when its own one has caught up", () => {
  let now = 0;
  const params = {
    ...cacheParams,
    memory_cache_enabled: false,
    read_consistency: "global" as const,
  };
  const cache = new QueryCache({ params, clock: () => now });
  const stage = new Stage({ nodes: 3, cache, readConsistency: "global", random: () => 0 });
  const read = () => {
    run(stage, query("SELECT n FROM t"));
    return stage.statements.at(-1);
  };
  for (let time = 0; time < 4; time++) expect(read()).toMatch(/^node 1.*load_balanced/);

  // Another client writes, and only the other standby replays that.
  const { versions, standbys } = cache;
  const database = versions.database("db");
  versions.endFlux(database, versions.beginFlux(database, { kind: "tables", names: ["t"] }));
  standbys.notePosition(versions.now, { lsn: 0x10n, timeline: 1 });
  standbys.noteReplayed("server 2", { lsn: 0x10n, timeline: 1 });
  expect(read()).toMatch(/^node 2.*other_standby/);

  now += 100;
  expect(read()).toMatch(/^node 1.*load_balanced/);
});

test("a Parse is decoded in each client's current encoding", () => {
  const commonRequests = new CommonRequests();
  const stage = new Stage({ nodes: 1, commonRequests });
  const report = (value: string) => {
    stage.nodes[0]?.put(encodeBackend({ kind: "ParameterStatus", name: "client_encoding", value }));
    stage.settle();
  };
  const sql = "SELECT 'é'";
  const request = concat([parse("", sql), bind("", ""), execute(""), sync]);
  report("LATIN1");
  run(stage, request);
  report("UTF8");
  run(stage, request, 2);
  const other = new Stage({ nodes: 1, commonRequests });
  run(other, request);
  expect(other.statements[0]).toBe(sql);
});

test("the routes do not keep many long statements that the client has closed", () => {
  const stage = new Stage({ nodes: 1 });
  const request = concat([bind("", "s"), execute(""), sync]);
  const known = Array.from({ length: 10 }, () => {
    run(stage, concat([parse("s", "SELECT 1".padEnd(100_000)), describeOf("S", "s"), sync]));
    run(stage, request, 2);
    const found = stage.session.relayed?.routes.find(request);
    run(stage, concat([closeOf("S", "s"), sync]));
    return found;
  });
  run(stage, query("SELECT 1"), 3);
  const { relayed } = stage.session;
  expect(relayed?.isIdle).toBe(true);
  expect(known).not.toContain(undefined);
  expect(known.filter((each) => each && relayed?.routes.of(each, OUTSIDE)).length).toBeLessThan(3);
});

test("the pool is notified of each fast-path read once a view may change settings", () => {
  const stage = new Stage({ nodes: 1, shares: true });
  const { session, lending } = stage;
  if (lending === undefined) throw new Error("the connections are not shared");
  session.ports.notes.counterOf = () => ({ add() {} });
  lending.heard = () => {}; // a real lease ends without a word to the session
  const read = (count: number) => {
    for (let value = 0; value < count; value++) {
      stage.say(query(`SELECT ${value}`));
      stage.settle();
    }
  };
  read(10);
  expect(lending.noted).toHaveLength(0);
  lending.hiddenCode.mayReadsLeave = true;
  read(3);
  expect(lending.noted).toHaveLength(3);
});

test("the default isolation level is queried again after ten seconds, also after a BEGIN that names one", () => {
  let now = 0;
  let questions = 0;
  const onNode = (_: number, bytes: Uint8Array) => {
    if (Buffer.from(bytes).includes("transaction_isolation")) questions++;
  };
  const stage = new Stage({ nodes: 2, clock: () => now, onNode });
  const [usual, naming] = ["BEGIN", "BEGIN ISOLATION LEVEL READ COMMITTED"];
  const read = (...begins: string[]) => {
    for (const begin of begins)
      for (const sql of [begin, "SELECT n FROM t", "COMMIT"]) run(stage, query(sql));
  };
  read(usual, naming, usual, naming, usual, naming);
  now = 9000;
  stage.setStatus(0, "up"); // the routes are learned anew, for the next ten seconds
  read(naming, usual, naming, naming);
  expect(stage.session.relayed?.isIdle).toBe(true);
  expect(questions).toBe(1);
  now = 18_000;
  read(usual);
  expect(questions).toBe(2);
});
