import { describe, expect, test } from "bun:test";
import { nodeId } from "../../../core/cluster/state.ts";
import { bytePatternOf } from "../../../core/sql/byte_pattern.ts";
import { factsOf, type StatementFacts } from "../../../core/sql/facts.ts";
import { commandComplete, readyForQuery } from "../../../core/wire/backend.ts";
import { OUTSIDE } from "../../../proxy/routing/stage.ts";
import { NodeLink } from "../../../proxy/session/due_response.ts";
import {
  type PlainRequest,
  RepeatedRequests,
} from "../../../proxy/session/plain/repeated_requests.ts";
import type { RequestRelay } from "../../../proxy/session/plain/request_relay.ts";
import { statementRequestAt } from "../../../proxy/session/plain/statement_request.ts";
import type { SessionContext } from "../../../proxy/session/ports.ts";
import type { Prepared } from "../../../proxy/session/statements/statements.ts";
import {
  bind,
  closeOf,
  describeOf,
  execute,
  parse,
  query,
  sync,
} from "../../golden/model_scripts.ts";

const known = new Map<string, StatementFacts>();
/** Texts that differ only in their literals have the same facts. */
function factsFor(sql: string): StatementFacts {
  const shape = sql.replaceAll(/\b\d+|'.*'/g, "_");
  const facts = known.get(shape) ?? { ...factsOf("", { kind: "error", message: "empty" }) };
  known.set(shape, facts);
  return facts;
}
const usualAnswer = Buffer.concat([commandComplete("SELECT 0"), readyForQuery("I")]);
const byId = "SELECT n FROM t WHERE id = ";
const grounds = { engine: { coarseNow: 0 }, database: {}, until: 1 };

/** A session that can be told of reads. `send` gives it the client's next bytes. */
function stage() {
  const world = {
    isQuiet: true,
    isRouteKnown: true,
    isConnected: true,
    sent: 0,
    said: "",
    reason: "load_balanced",
    counted: "",
  };
  const sink = { send: () => ++world.sent > 0, pause() {}, resume() {} };
  const link = new NodeLink(nodeId(1), sink);
  const replies = { isSteady: true, links: [undefined, link] };
  let relayed: RequestRelay | undefined;
  const session = {
    replies,
    stream: { isAtRest: true },
    unanswered: { begin() {}, add() {} },
    router: {
      patternOf: (sql: string) => bytePatternOf(sql, () => true),
      groundsOf: () => grounds,
      knownReason: () => world.reason,
      knownNode: () => (world.isRouteKnown ? link.id : undefined),
    },
    ports: {
      client: { send: () => true },
      notes: {
        statement: (sql: string) => {
          world.said = sql;
        },
        sent: (...[, , , , why]: unknown[]) => {
          world.counted = String(why);
        },
      },
      leases: { hold: () => world.isConnected },
    },
    nodes: { areShared: false, only: () => [link] },
    relay: (read: RequestRelay) => {
      relayed = read;
    },
  };
  return {
    ...{ session, replies, world, sink },
    reads: new RepeatedRequests(session as unknown as SessionContext, {
      mayRepeat: () => world.isQuiet,
      replaceUnnamed() {},
      expect() {},
      ran() {},
    }),
    readOf: (sql: string, unit?: PlainRequest["unit"]): PlainRequest => {
      const outside = { stage: OUTSIDE, next: OUTSIDE, grounds: undefined };
      return { sql, facts: factsFor(sql), link, why: "load_balanced", unit, ...outside };
    },
    answer: () => relayed?.fromNode(link, usualAnswer),
    send: (bytes: Uint8Array) => relayed?.fromClient(bytes) === true,
    relayed: () => relayed,
  };
}

function afterQuery(sql: string, areShared = false) {
  const after = stage();
  after.session.nodes.areShared = areShared;
  for (let time = 0; time < 2; time++) after.reads.sent(after.readOf(sql), query(sql));
  return after;
}

describe("a Query like the one before is sent", () => {
  test.each([
    [`${byId}1`, `${byId}1`, true],
    [`${byId}1`, `${byId}23456`, true],
    [`${byId}1;`, `${byId}23456;`, true],
    ["SELECT now()", "SELECT now()", true],
    [`${byId}1`, `${byId}1234567890`, false], // is it an int4?
    [`${byId}1`, `${byId}`, false],
    [`${byId}1`, `${byId}1 `, false],
    [`${byId}1`, `${byId}x`, false],
    [`${byId}1`, `${byId}1; DELETE FROM t`, false],
    ["SELECT now()", "SELECT now(", false],
    ["SELECT 'é'", "SELECT 'ü'", true],
    ["SELECT é", "SELECT é", false], // in which encoding?
    [`SELECT '${"x".repeat(5000)}'`, `SELECT '${"x".repeat(5000)}'`, false], // comparing it takes longer
  ])("after %s: %s: %p", (before, sql, isSent) => {
    const { send, world } = afterQuery(before);
    expect(send(query(sql))).toBe(isSent);
    expect(world).toMatchObject(isSent ? { sent: 1, said: sql } : { sent: 0 });
  });

  test("but not two of them, nor a part of one", () => {
    const { send, world } = afterQuery("SELECT 1");
    const one = query("SELECT 1");
    expect(send(Buffer.concat([one, one]))).toBe(false);
    expect(send(one.subarray(0, -1))).toBe(false);
    expect(world.sent).toBe(0);
  });
});

describe("a request of the extended protocol like the one before is sent", () => {
  const sql = `${byId}$1`;
  const of = (...messages: readonly Uint8Array[]) => Buffer.concat(messages);
  const parsed = (value: string) => of(parse("", sql), bind("", "", [value]), execute(""), sync);
  const prepared = (name: string, value: string) => of(bind("", name, [value]), execute(""), sync);
  test.each([
    ["another value", prepared("s1", "1"), prepared("s1", "234"), true],
    ["an empty value", prepared("s1", "1"), prepared("s1", ""), true],
    ["the same Parse", parsed("1"), parsed("234"), true],
    ["another statement", prepared("s1", "1"), prepared("s2", "1"), false],
    ["another portal", prepared("s1", "1"), of(bind("p", "s1", ["1"]), execute("p"), sync), false],
    ["without its Parse", parsed("1"), prepared("", "1"), false],
    [
      "a limit of rows",
      prepared("s1", "1"),
      of(bind("", "s1", ["1"]), execute("", 1), sync),
      false,
    ],
    [
      "a Describe",
      prepared("s1", "1"),
      of(bind("", "s1"), describeOf("P", ""), execute(""), sync),
      false,
    ],
    [
      "a Close",
      prepared("s1", "1"),
      of(closeOf("S", "s1"), bind("", "s1"), execute(""), sync),
      false,
    ],
    ["two of them", prepared("s1", "1"), of(prepared("s1", "1"), prepared("s1", "1")), false],
    ["a part of it", prepared("s1", "1"), prepared("s1", "1").subarray(0, -3), false],
    ["a beginning alone", prepared("s1", "1"), prepared("s1", "1").subarray(0, 6), false],
  ])("with %s: %p", (_, before, bytes, isSent) => {
    const { reads, readOf, send, world } = stage();
    const request = statementRequestAt(before, 0);
    if (request === undefined) throw new Error("not a request");
    const statement = { name: request.parse ? "" : "s1" } as Prepared;
    for (let time = 0; time < 2; time++) reads.sent(readOf(sql, { request, statement }), before);
    expect(send(bytes)).toBe(isSent);
    expect(world).toMatchObject(isSent ? { sent: 1, said: sql } : { sent: 0 });
  });
});

test("a read is decided anew when anything else has happened", () => {
  const again = query("SELECT 1");
  const things: readonly ((after: ReturnType<typeof stage>) => void)[] = [
    ({ session }) => {
      session.stream.isAtRest = false;
    },
    ({ replies }) => {
      replies.isSteady = false;
    },
    ({ world }) => {
      world.isQuiet = false;
    },
    ({ world }) => {
      world.isRouteKnown = false;
    },
  ];
  for (const happen of things) {
    const after = afterQuery("SELECT 1");
    expect(after.send(again)).toBe(true);
    after.relayed()?.catchUp();
    happen(after);
    expect(after.send(again)).toBe(false);
    expect(after.world.sent).toBe(1);
  }
});

test("a read is counted for the reason that its route has now", () => {
  const { send, world } = afterQuery("SELECT 1");
  world.reason = "not_balanced";
  expect(send(query("SELECT 2"))).toBe(true);
  expect(world.counted).toBe("not_balanced");
});

test("a read waits for a shared connection", () => {
  const { send, relayed, sink, world } = afterQuery("SELECT 1", true);
  world.isConnected = false;
  expect(send(query("SELECT 23"))).toBe(true);
  expect(relayed()?.sendWaiting({ ...sink })).toBe(false); // the connection to another node
  expect(world.sent).toBe(0);
  expect(relayed()?.sendWaiting(sink)).toBe(true);
  expect(world).toMatchObject({ sent: 1, said: "SELECT 23" });
});

describe("several kinds of reads", () => {
  const ofTable = (table: number, id: number) => `SELECT n FROM t${table} WHERE id = ${id}`;

  /** Gives the session these reads, and returns how many of them were relayed. */
  function relayedOf({ reads, readOf, send, answer, relayed }: Stage, texts: readonly string[]) {
    return texts.filter((sql) => {
      if (send(query(sql))) return answer();
      relayed()?.catchUp();
      reads.sent(readOf(sql), query(sql));
      return false;
    }).length;
  }
  type Stage = ReturnType<typeof stage>;
  const inTurn = (count: number, kinds: number, first = 0) =>
    Array.from({ length: count }, (_, at) => ofTable(first + (at % kinds), at));

  test("are relayed in turn, once the client has shown that it reads much", () => {
    const session = stage();
    expect(relayedOf(session, inTurn(12, 3))).toBe(0);
    expect(session.relayed()).toBeUndefined();
    relayedOf(session, inTurn(9, 3));
    expect(relayedOf(session, inTurn(30, 3))).toBe(30);
  });

  test("also in another order than before", () => {
    const session = stage();
    relayedOf(session, inTurn(30, 3));
    expect(relayedOf(session, inTurn(30, 3).reverse())).toBe(30);
    expect(session.world.said).toBe(ofTable(0, 0));
  });

  test("up to a limit", () => {
    const session = stage();
    relayedOf(session, inTurn(40, 20));
    expect(relayedOf(session, inTurn(20, 20))).toBe(16);
  });

  test("and others take their place when the client has turned to these", () => {
    const session = stage();
    relayedOf(session, inTurn(40, 20));
    relayedOf(session, inTurn(300, 2, 100));
    expect(relayedOf(session, inTurn(10, 2, 100))).toBe(10);
  });

  test("texts with ever other fractions leave room for them", () => {
    const session = stage();
    relayedOf(
      session,
      [...Array(40).keys()].map((at) => `SELECT 0.${at}`),
    );
    relayedOf(session, inTurn(3, 3));
    expect(relayedOf(session, inTurn(6, 3))).toBe(6);
  });
});
