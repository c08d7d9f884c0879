/** A standby serves a session's reads only with the settings that the primary has. */

import { expect, test } from "bun:test";
import * as fc from "fast-check";
import { errorResponse } from "../../core/wire/backend.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode, messagesIn } from "./fixture.ts";
import { runParameters, timeoutMs } from "./model/model_runner.ts";
import { mixed, query, type Script } from "./model/model_scripts.ts";
import { ModelError } from "./model/model_sql.ts";
import { cancelled } from "./replicating_pair.ts";

const run = (sql: string) => `P "" ${sql} | B "" "" | E ""`;
const set = "SET application_name = 'app'";
const failing = "INSERT INTO missing VALUES (1)";
const refusal = errorResponse({ severity: "ERROR", code: "40001", message: "refused" });

/** The answers are heard at each `null`. The primary alone refuses the statement after `refusal`. */
function runScenario(steps: readonly (string | Uint8Array | null)[]) {
  const fixture = new Fixture({ nodes: 2 });
  const [primary] = fixture.nodes as [FixtureNode];
  for (const step of [...steps, null, "Q ROLLBACK", null]) {
    if (step === null) fixture.settle();
    else if (typeof step === "string") fixture.send(concat(step.split(" | ").map(messageOf)));
    else primary.server.failAfter(0, step);
  }
  return compareSettings(fixture);
}

/** Whether a read gets the primary's settings, on whichever node it runs. */
function compareSettings(fixture: Fixture): string {
  for (const name of ["application_name", "statement_timeout"]) {
    const from = fixture.seen.length;
    settles(fixture, [query(`SHOW ${name}`)]);
    const value = Buffer.from(messagesIn(fixture.seen.subarray(from))[1]?.subarray(11) ?? "none");
    if (value.toString() !== fixture.nodes[0]?.server.sql.settings.get(name)) return "different";
  }
  return fixture.dropped.length > 0 ? "dropped" : "same";
}

test.each([
  [
    "a SET in front of the BEGIN",
    [`${run(set)} | ${run("BEGIN")} | S`, null, `Q ${failing} | Q COMMIT`],
  ],
  [
    "the same, and a COMMIT in a query string",
    [`${run(set)} | ${run("BEGIN")} | S`, null, `Q ${failing}; COMMIT`],
  ],
  [
    "a SET whose COMMIT begins a query string in the pipeline",
    ["Q BEGIN", null, `Q ${set}`, null, `Q ${failing} | Q COMMIT; SELECT 1`],
  ],
  [
    "the same, behind the extended protocol",
    ["Q BEGIN", null, `Q ${set}`, null, `${run(failing)} | S | Q COMMIT; SELECT 1`],
  ],
  [
    "the same, behind a skipped ROLLBACK",
    [
      "Q BEGIN",
      null,
      `Q ${set}`,
      null,
      `${run(failing)} | ${run("ROLLBACK")} | S | Q COMMIT; SELECT 1`,
    ],
  ],
  [
    "a SET that is not answered",
    [
      "Q BEGIN",
      null,
      run(set),
      `${run("SET LOCAL work_mem = '1'")} | ${run(failing)} | ${run("COMMIT")} | S`,
    ],
  ],
])("a write that fails undoes %s for later reads", (_, steps) => {
  expect(runScenario(steps)).toBe("same");
});

test.each([
  [`${run("ROLLBACK")} | S`],
  [`${run("COMMIT")} | ${run(failing)} | S`],
  [`${run("BEGIN")} | S | Q ROLLBACK`],
  [`${run("BEGIN")} | S | Q COMMIT`],
  [`${run("BEGIN")} | ${run(failing)} | S | Q COMMIT`],
  ["Q BEGIN | Q ROLLBACK"],
])("a read has the settings after: SET | %s", (line) => {
  const settings = { prefer_lower_delay_standby: "on", delay_threshold: "1" };
  const fixture = new Fixture({ nodes: 3, settings });
  settles(fixture, `${run(set)} | ${line}`.split(" | ").map(messageOf));
  expect(compareSettings(fixture)).toBe("same");
});

test("a ROLLBACK in a query string may undo the RESET ALL of its segment", () => {
  const steps = [`Q ${set}; SELECT 1`, `${run("RESET ALL")} | Q SELECT 1; ROLLBACK`, "Q SELECT 2"];
  const fixture = new Fixture({ nodes: 2 });
  for (const step of steps) {
    fixture.send(concat(step.split(" | ").map(messageOf)));
    if (step === steps.at(-1)) expect(fixture.session.currentLinks()[1]?.busy).toBe(false);
    fixture.settle();
  }
});

test.each([
  ["a SET", [refusal, `Q ${set}`]],
  ["a SET in a block", ["Q BEGIN", null, refusal, `Q ${set}`]],
  ["a COMMIT without one", [`Q ${set}`, null, "Q BEGIN", null, refusal, "Q COMMIT"]],
  [
    "a COMMIT when AND CHAIN has committed the SET",
    ["Q BEGIN", null, `Q ${set} | Q COMMIT AND CHAIN`, null, refusal, "Q COMMIT"],
  ],
])("a read has the settings after the primary refuses %s", (_, steps) => {
  expect(runScenario(steps)).toBe("same");
});

test("a read sees a SET that follows the COMMIT of a failed block in one segment", () => {
  const fixture = new Fixture({ nodes: 2 });
  // The primary rejects the duplicate name and skips the COMMIT.
  const commit = 'P s COMMIT | B "" s | E "" | S';
  const steps = [commit, "Q BEGIN", "Q INSERT INTO t VALUES (1)", commit];
  for (const step of [...steps, `${run("COMMIT")} | ${run(set)} | S`, "Q SHOW application_name"])
    settles(fixture, step.split(" | ").map(messageOf));
  expect(Buffer.from(fixture.seen).toString("latin1")).toContain("appC");
});

test("no read finds a SET that a query string has made part of a transaction, which is rolled back", () => {
  const fixture = new Fixture({ nodes: 2 });
  for (const step of [`${run(set)} | Q SELECT 1; BEGIN`, "Q ROLLBACK", "Q SHOW application_name"])
    settles(fixture, step.split(" | ").map(messageOf));
  expect(Buffer.from(fixture.seen).toString("latin1")).toMatch(/\0{4}C\0{3}.SHOW/s);
});

/** Returns false when an error has fallen on a ReadyForQuery, which no server refuses. */
function settles(fixture: Fixture, script: Script): boolean {
  try {
    fixture.send(concat(script));
    fixture.settle();
    return true;
  } catch (error) {
    if (error instanceof ModelError) return false;
    throw error;
  }
}

test(
  "whichever message of a pipeline is cancelled on one node, nothing hangs and reads have the primary's settings",
  async () => {
    const pipeline = mixed("SET LOCAL statement_timeout = '9'");
    const turn = fc.record({
      script: fc.oneof({ weight: 3, arbitrary: pipeline }, fc.constant([query("BEGIN")])),
      cancel: fc.option(fc.tuple(fc.nat(1), fc.nat(12)), { freq: 2 }),
    });
    const property = fc.property(fc.array(turn, { minLength: 1, maxLength: 4 }), (turns) => {
      const fixture = new Fixture({ nodes: 2 });
      for (const { script, cancel } of turns) {
        if (cancel !== null) fixture.nodes[cancel[0]]?.server.failAfter(cancel[1], cancelled);
        // PostgreSQL does not look for a cancel request while it describes.
        fc.pre(
          settles(
            fixture,
            script.filter(([type]) => type !== FRONTEND.Describe),
          ),
        );
        expect(fixture.session.busy).toBe(false);
      }
      for (const { server } of fixture.nodes) server.clearLosses();
      settles(fixture, [query("ROLLBACK")]);
      expect(compareSettings(fixture)).toBe("same");
    });
    await fc.assert(property, runParameters());
  },
  timeoutMs,
);

test.each([
  ["a Sync", [], `${run(set)} | S`, 3],
  ["a Query", [], `Q ${set}`, 1],
  ["a query string", [], `Q ${set}; SET statement_timeout = '7'`, 2],
  ["a COMMIT", ["Q BEGIN", `Q ${set}`], "Q COMMIT", 1],
])(
  "a read sees a SET that %s has committed before a cancel request fails it",
  (_, before, line, after) => {
    const fixture = new Fixture({ nodes: 2 });
    for (const step of before) settles(fixture, [messageOf(step)]);
    fixture.nodes[0]?.server.failAfter(after, cancelled);
    settles(fixture, line.split(" | ").map(messageOf));
    expect(Buffer.from(fixture.seen).toString("latin1")).toContain("C57014");
    expect(fixture.nodes[0]?.server.sql.settings.get("application_name")).toBe("app");
    expect(compareSettings(fixture)).toBe("same");
  },
);

test("a cancel request that ends an internal query within a segment fails that segment", () => {
  const fixture = new Fixture({ nodes: 2 });
  // The primary gets such a query, as the standby has read in front of the SET.
  const script = `${run("SELECT 1")} | ${run(set)} | ${run("INSERT INTO t VALUES (1)")} | S`;
  fixture.nodes[0]?.server.failAfter(4, cancelled);
  settles(fixture, script.split(" | ").map(messageOf));
  expect(fixture.session.busy).toBe(false);
  expect(Buffer.from(fixture.seen).toString("latin1")).toMatch(/C57014\0[^Z]*Z\0\0\0.I$/s);
});

test.each([
  // The canceled BEGIN leaves a failed transaction, so the next query must not autocommit.
  ["the propagation of a read", `${run("SELECT 1")} | H`, "Q BEGIN", "EZEZ"],
])(
  "a cancel request that ends %s in an open segment ends the Query that waits",
  (_, open, waiting, expected) => {
    for (const after of [0, 1, 2]) {
      const fixture = new Fixture({ nodes: 2 });
      settles(fixture, open.split(" | ").map(messageOf));
      const from = fixture.seen.length;
      fixture.nodes[0]?.server.failAfter(after, cancelled);
      settles(fixture, [messageOf(waiting), query("SELECT 2")]);
      const received = messagesIn(fixture.seen.subarray(from)).map(([type = 0]) =>
        String.fromCharCode(type),
      );
      expect([received.join(""), fixture.dropped]).toEqual([expected, []]);
    }
  },
);

test("reads stay on the primary after a SET in a query string that is too long to be parsed", () => {
  const fixture = new Fixture({ nodes: 2, wholeSizeMax: 32 });
  const long = messageOf(`Q ${set}; SELECT 1; SELECT 2`);
  for (const piece of [long.slice(0, -1), long.slice(-1)]) fixture.send(piece);
  settles(fixture, [messageOf("Q SHOW application_name")]);
  expect(Buffer.from(fixture.seen).toString("latin1")).toContain("appC");
});

const returning = "P s SELECT nextval('s') | S";

test.each([
  ["a SET behind it", [returning, null, refusal, `D S s | ${run(set)} | S`]],
  ["a SET before it", [returning, null, `${run(set)} | H`, null, refusal, "D S s | S"]],
  ["a DISCARD ALL", [`Q ${set}`, returning, null, refusal, `D S s | ${run("DISCARD ALL")} | S`]],
  [
    "the COMMIT of a SET",
    [returning, "Q BEGIN", `Q ${set}`, null, refusal, `D S s | ${run("COMMIT")} | S`],
  ],
])("no read sees %s when the primary rejects a Describe", (_, steps) => {
  expect(runScenario(steps)).toBe("same");
});

test("a DISCARD ALL that a cancel request skips resets nothing", () => {
  const parsed = 'P "" SELECT 1 | P d DISCARD ALL | B "" d | H';
  // The request ends the query that shows the primary that the standby has looked at data.
  expect(runScenario([`Q ${set}`, null, parsed, null, cancelled, 'E "" | S'])).toBe("same");
});

test.each([
  ["has committed", [`Q ${set}; COMMIT; SELECT 1/0`]],
  [
    "has put before a savepoint",
    ["Q BEGIN", `Q ${set}; SAVEPOINT a; SELECT 1/0`, "Q ROLLBACK TO a", "Q COMMIT"],
  ],
])("reads find a SET that a failing query string %s", (_, steps) => {
  const fixture = new Fixture({ nodes: 2 });
  for (const step of [...steps, "Q SHOW application_name"]) settles(fixture, [messageOf(step)]);
  expect(Buffer.from(fixture.seen).toString("latin1")).toContain("appC");
});

test("reads stay on the primary with its setting when a segment fails after its RESET ALL", () => {
  const fixture = new Fixture({ nodes: 2 });
  for (const step of [
    `Q ${set}; SELECT 1`,
    `${run("RESET ALL")} | ${run("SELECT 1/0")} | S`,
    "Q SHOW application_name",
  ])
    settles(fixture, step.split(" | ").map(messageOf));
  expect(Buffer.from(fixture.seen).toString("latin1")).toContain("appC");
});

test("reads are balanced again after a RESET ALL among other statements of a segment", () => {
  const fixture = new Fixture({ nodes: 2 });
  for (const step of [`Q ${set}; SELECT 1`, `${run("RESET ALL")} | ${run("CLOSE ALL")} | S`])
    settles(fixture, step.split(" | ").map(messageOf));
  expect(fixture.session.router.session.setOnPrimary).toBe("nothing");
});

/** The standby has read in the transaction, and the primary has a segment open whose setting it has not reported yet. */
function afterUnreportedSetting() {
  const fixture = new Fixture({ nodes: 2 });
  for (const output of ["Q BEGIN", "Q SELECT 1", `${run("SET application_name = 'one'")} | H`])
    settles(fixture, output.split(" | ").map(messageOf));
  const responseTypes = () => {
    const from = fixture.seen.length;
    settles(fixture, ["BEGIN", "ROLLBACK", "SELECT 2"].map(query));
    return String.fromCharCode(
      ...messagesIn(fixture.seen.subarray(from)).map(([type = 0]) => type),
    );
  };
  return { fixture, responseTypes };
}

test("the query that shows a read does not make the primary report a setting of the open segment early", () => {
  expect(afterUnreportedSetting().responseTypes()).toBe("NCSZCSZTDCZ");
});

test.each([0, 1, 2])(
  "a cancel request that ends message %d of that query ends the Query that waits",
  (after) => {
    const { fixture, responseTypes } = afterUnreportedSetting();
    fixture.nodes[0]?.server.failAfter(after, cancelled);
    expect([responseTypes().replaceAll("S", ""), fixture.dropped]).toEqual(["EZCZTDCZ", []]);
    expect(Buffer.from(fixture.seen).toString("latin1")).toContain("C57014");
  },
);

test.each([
  ["Q BEGIN", "ROLLBACK; BEGIN", "COMMIT"],
  ["Q BEGIN", "COMMIT; BEGIN", "ROLLBACK"],
  [run("BEGIN"), "ROLLBACK; BEGIN", "COMMIT"],
  [run("BEGIN"), "COMMIT; BEGIN", "ROLLBACK"],
  [`Q BEGIN | ${run("COMMIT")}`, "ROLLBACK; BEGIN", "COMMIT"],
])(
  "after %s, a Query %j in the open segment of a SET leaves reads with the settings of the primary",
  (begin, text, end) => {
    const steps = [begin, run(set), `Q ${text}`, "Q SELECT 1", `Q ${end}`];
    const fixture = new Fixture({ nodes: 2 });
    for (const output of steps) settles(fixture, output.split(" | ").map(messageOf));
    expect(Buffer.from(fixture.seen).toString("latin1")).not.toContain("SERROR");
    expect(runScenario(steps.flatMap((step) => [step, null]))).toBe("same");
  },
);

/** The primary is lost after these requests, and node 2 is promoted, from which the session has not read. */
function afterFailover(...requests: readonly string[]): Fixture {
  const fixture = new Fixture({ nodes: 3, random: () => 0 });
  for (const request of requests) settles(fixture, request.split(" | ").map(messageOf));
  const [primary, , next] = fixture.nodes as [FixtureNode, FixtureNode, FixtureNode];
  primary.gone = true;
  fixture.session.nodeLost(primary.link, "lost");
  fixture.promote(next);
  return fixture;
}

test.each([
  ["no SET", [], true],
  ["a SET", [`Q ${set}`], true],
  ["an unknown setting", [`Q ${set}; COMMIT; SELECT 1/0`], false],
  ["a SET LOCAL", ["Q BEGIN", "Q SET LOCAL work_mem = '1'", "Q COMMIT"], true],
])("whether a session with %s keeps its connection to the next primary", (_, requests, keeps) => {
  expect(afterFailover(...requests).session.primaryLink.id === 2).toBe(keeps);
});

test("the next primary gets the settings before its first statement", () => {
  const fixture = afterFailover(`Q ${set}`);
  settles(fixture, [query("INSERT INTO t VALUES (1)")]);
  expect(fixture.nodes[2]?.server.sql.settings.get("application_name")).toBe("app");
});

test("a new connection that has got the settings is reset for the next client, even if no statement follows", () => {
  const fixture = afterFailover(`Q ${set}`);
  expect(fixture.session.settingStatements).toEqual([set]);
  fixture.renew(2);
  expect(fixture.session.primaryLink).toMatchObject({ id: 2, dirty: true });
});

/** The node that gets a read after these requests. The session has begun with node 1 for its reads. */
function readerAfter(...steps: readonly string[]): number {
  const fixture = new Fixture({ nodes: 3, random: () => 0 });
  for (const step of steps) {
    if (step === "loss") fixture.session.nodeLost((fixture.nodes[1] as FixtureNode).link, "lost");
    else settles(fixture, [query(step)]);
  }
  settles(fixture, [query("SELECT 1")]);
  return Number(/\d/.exec(fixture.statements.at(-1) ?? "")?.[0]);
}

test.each([
  [["loss"], 2],
  [[set, "loss"], 2],
  [[set, "loss", "SELECT 1", "DISCARD ALL"], 2],
  [[set, "loss", "SELECT 1", "RESET ALL"], 2],
  [["BEGIN; SELECT 1", set, "COMMIT"], 1],
  [["BEGIN; SELECT 1", set, "COMMIT", "DISCARD ALL"], 1],
])("after %j a read goes to node %d", (steps, node) => {
  expect(readerAfter(...steps)).toBe(node);
});

test("a session keeps its standby as the next primary after a DO block that only seems to set something", () => {
  const fixture = new Fixture({ nodes: 2 });
  const [primary, standby] = fixture.nodes as [FixtureNode, FixtureNode];
  for (const sql of [set, "SELECT 1", "DO $$BEGIN PERFORM set_config('app.n', '1', true); END$$"])
    settles(fixture, [query(sql)]);
  fixture.session.nodeLost(primary.link, "lost");
  fixture.promote(standby);
  expect(fixture.session.primaryLink).toBe(standby.link);
});

test("a session waiting for an advisory lock survives the loss of its primary", () => {
  const fixture = new Fixture({ nodes: 2 });
  const [primary, standby] = fixture.nodes as [FixtureNode, FixtureNode];
  fixture.send(query("/* on the primary */ SELECT pg_advisory_lock(1)"));
  primary.gone = true;
  fixture.session.nodeLost(primary.link, "lost");
  fixture.settle();
  fixture.promote(standby);
  expect(fixture.session.hasNoState).toBe(true);
  expect(fixture.session.primaryLink).toBe(standby.link);
});

test("a session that has rolled back a SET does not continue writing to a former primary that still runs", () => {
  const fixture = new Fixture({ nodes: 3, random: () => 0 });
  for (const sql of ["BEGIN", set, "SAVEPOINT a", failing, "ROLLBACK"])
    settles(fixture, [query(sql)]);
  fixture.promote(fixture.nodes[2] as FixtureNode);
  fixture.send(query("INSERT INTO t VALUES (1)"));
  expect(fixture.session.currentLinks()[0]?.busy).toBe(false);
  expect<number>(fixture.session.primaryLink.id).toBe(2);
});
