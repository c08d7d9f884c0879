/** Internal queries on shared connections do not interfere with the client's work. */
import { expect, spyOn, test } from "bun:test";
import { errorResponse } from "../../core/wire/backend.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import {
  SharedStatements,
  type StatementSharing,
} from "../../proxy/session/statements/shared_statements.ts";
import { messageOf } from "./conversation.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

/** The servers keep nothing for the next client, but pgpool knows the texts. */
function remembering(): StatementSharing {
  const known = new SharedStatements();
  return {
    of: (parse) => known.of(parse, ""),
    find: () => undefined,
    renew: () => undefined,
    parsed: () => true,
    describe() {},
    doubt() {},
  };
}
const statements = remembering();

test.each([
  ["in one text", ["Q PREPARE a AS SELECT n FROM t; DEALLOCATE a"]],
  ["without waiting", ["Q PREPARE a AS SELECT n FROM t", "Q DEALLOCATE a"]],
  [
    "without waiting, by the extended protocol",
    [
      ...['P "" PREPARE a AS SELECT n FROM t', 'B "" ""', 'E ""'],
      ...['P "" DEALLOCATE a', 'B "" ""', 'E ""', "S"],
    ],
  ],
])("a transaction continues after a statement is prepared and deallocated %s", (_, messages) => {
  const stage = new Stage({ nodes: 1, statements });
  const statusAfter = (...said: readonly string[]) => {
    stage.say(concat(said.map(messageOf)));
    stage.settle();
    return String.fromCharCode(stage.seen.at(-1) as number);
  };
  expect(statusAfter("Q BEGIN")).toBe("T");
  expect(statusAfter(...messages)).toBe("T");
  expect(statusAfter("Q SELECT 1")).toBe("T");
});

test.each([
  ["later", false],
  ["without waiting", true],
])("a name is taken though another Parse of it was discarded after an error, %s", (_, atOnce) => {
  const stage = new Stage({ nodes: 1, statements });
  const say = (...said: readonly string[]) => {
    stage.say(concat(said.map(messageOf)));
    stage.settle();
  };
  say('P "s1" SELECT n FROM t', "S");
  const discarded = ['P "" SELECT 1/0', 'B "" ""', 'E ""', 'P "s1" SELECT 1', "S"];
  if (!atOnce) say(...discarded);
  say(...(atOnce ? discarded : []), 'P "s1" SELECT 1', "S");
  expect(Buffer.from(stage.seen).toString("latin1")).toContain("42P05");
});

/** What the client is told, as text, each time that it has said something. */
function talk(stage: Stage): (...said: readonly string[]) => string {
  return (...said) => {
    const from = stage.seen.length;
    stage.say(concat(said.map(messageOf)));
    stage.settle();
    return Buffer.from(stage.seen.subarray(from)).toString("latin1");
  };
}
const statement = (name: string, sql: string) => [`P "${name}" ${sql}`, `B "" "${name}"`, 'E ""'];

test("a name is taken though a Close of it was discarded after an error", () => {
  const say = talk(new Stage({ nodes: 2, statements, shares: true }));
  say(...statement("s", "SELECT 1"), "S");
  say("Q SELECT 1; INSERT INTO t VALUES (2)");
  const discarded = ['E "unknown"', 'C S "s"', ...statement("s", "SELECT n FROM t"), "S"];
  expect(say(...discarded, "Q PREPARE s AS SELECT 2")).toContain("42P05");
});

test("a statement of SQL's PREPARE is found after a PREPARE of the same name", () => {
  const say = talk(new Stage({ nodes: 2, statements, shares: true }));
  say("Q PREPARE s AS SELECT 1");
  const told = say("Q PREPARE s AS SELECT 2", 'B "" "s"', 'E ""', "S");
  expect(told.match(/42P05/g)).toHaveLength(1);
});

test("what the client sends while a read waits for a connection continues after that read", () => {
  const stage = new Stage({ nodes: 2, shares: true });
  const { leases } = stage.session.ports;
  if (leases === undefined) throw new Error("the session has its own connections");
  for (let time = 0; time < 3; time++) {
    stage.say(messageOf("Q SELECT 1"));
    stage.settle();
  }
  const hold = spyOn(leases, "hold").mockReturnValueOnce(false);
  const from = stage.seen.length;
  stage.say(messageOf("Q SELECT 1"));
  expect(hold).toHaveBeenCalledTimes(1);
  stage.say(messageOf("Q INSERT INTO t VALUES (1)"));
  stage.session.nodesChanged();
  stage.settle();
  const told = Buffer.from(stage.seen.subarray(from)).toString("latin1");
  expect(told).toContain("SELECT 1");
  expect(told).toContain("INSERT 0 1");
});

test("a connection closed after a response does not affect the next statement", () => {
  const stage = new Stage({ nodes: 2, shares: true });
  const [, standby] = stage.nodes;
  if (standby === undefined) throw new Error("there is no standby");
  stage.say(messageOf("Q SELECT 1"));
  standby.work();
  const message = "terminating connection due to administrator command";
  standby.put(errorResponse({ severity: "FATAL", code: "57P01", message }));
  stage.settle();
  const from = stage.seen.length;
  stage.say(messageOf("Q SELECT 1/0"));
  stage.settle();
  expect(Buffer.from(stage.seen.subarray(from)).toString("latin1")).toContain("C22012");
});

test("a statement with parameters and no columns is described in a failed transaction elsewhere", () => {
  const say = talk(new Stage({ nodes: 2, statements: remembering(), shares: true }));
  const told = say('P "s" INSERT INTO t VALUES ($1)', 'D S "s"', "S");
  const description = told.slice(told.indexOf("t\0"), told.indexOf("Z"));
  expect(description).toEndWith("n\0\0\0\x04");
  say("Q BEGIN");
  say("Q SELECT 1/0");
  expect(say('D S "s"', "S")).toStartWith(description);
});

test("a statement with columns is not described in a failed transaction", () => {
  const say = talk(new Stage({ nodes: 2, statements: remembering(), shares: true }));
  say('P "s" SELECT $1', "S");
  say("Q BEGIN");
  say("Q SELECT 1/0");
  expect(say('D S "s"', "S")).toContain("25P02");
});

test("an isolation level is accepted in a transaction that has only described a statement", () => {
  const stage = new Stage({
    nodes: 2,
    statements: remembering(),
    shares: true,
    mindsQueries: true,
  });
  const say = talk(stage);
  const told = say('P "s" SELECT $1', 'D S "s"', "S");
  say("Q BEGIN");
  expect(say('D S "s"', "S")).toStartWith(told.slice(told.indexOf("t\0"), told.indexOf("Z")));
  expect(say("Q SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")).toContain("SET\0");
});

test("SQL that means the same for all clients is described once", () => {
  const asked: string[] = [];
  const onNode = (_: number, bytes: Uint8Array) =>
    asked.push(Buffer.from(bytes).toString("latin1"));
  // Each client has its server to itself, and has set nothing there.
  const kept = { ...remembering(), find: () => ({ columns: undefined }) };
  const options = { nodes: 1, statements: kept, onNode };
  for (const name of ["one", "two"]) talk(new Stage(options))(`P "${name}" SELECT $1`, "S");
  expect(asked.join("").match(/D\0\0\0.Spgpool/g)).toHaveLength(1);
});

test("a transaction's uncommitted DDL is not visible to others", () => {
  const kept = { ...remembering(), find: () => ({ columns: undefined }) };
  const asked: string[] = [];
  const onNode = (_: number, bytes: Uint8Array) =>
    asked.push(Buffer.from(bytes).toString("latin1"));
  const say = talk(new Stage({ nodes: 1, statements: kept }));
  say("Q BEGIN");
  say("Q ALTER TABLE t ALTER n TYPE bigint");
  say('P "s" SELECT n FROM t', "S");
  talk(new Stage({ nodes: 1, statements: kept, onNode }))('P "s" SELECT n FROM t', "S");
  expect(asked.join("")).toMatch(/D\0\0\0.Spgpool/);
});

test("a statement is shared after a query string that may have prepared others", () => {
  const sent: string[] = [];
  const onNode = (_: number, bytes: Uint8Array) => sent.push(Buffer.from(bytes).toString("latin1"));
  const say = talk(new Stage({ nodes: 1, statements, onNode }));
  say("Q INSERT INTO t VALUES (1); INSERT INTO t VALUES (2)");
  say('C S "s"', 'P "s" SELECT 1', "S");
  expect(sent.join("")).toMatch(/P\0\0\0.pgpool_\d+\0SELECT 1/);
});

test("a statement of SQL's PREPARE without columns is described in a failed transaction elsewhere", () => {
  const say = talk(new Stage({ nodes: 2, statements, shares: true }));
  say("Q PREPARE s AS INSERT INTO t VALUES ($1)");
  const description = say('D S "s"', "S").slice(0, -6);
  expect(description).toEndWith("n\0\0\0\x04");
  say("Q BEGIN");
  say("Q SELECT 1/0");
  expect(say('D S "s"', "S")).toStartWith(description);
});

test("a statement that reads a table is described before a transaction has taken a snapshot", () => {
  const shared = remembering();
  const stage = new Stage({ nodes: 2, statements: shared, shares: true, mindsQueries: true });
  const say = talk(stage);
  const told = say('P "s" SELECT n FROM t', 'D S "s"', "S");
  say("Q BEGIN");
  expect(say('D S "s"', "S")).toStartWith(told.slice(told.indexOf("t\0"), told.indexOf("Z")));
  expect(say("Q SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")).toContain("SET\0");
  // The table was altered meanwhile.
  for (const { server } of stage.nodes) server.typeId = 20;
  expect(say('B "" "s"', 'E ""', "S")).toContain("cached plan must not change result type");
});

test.each(["EXECUTE s", "CREATE TABLE copy AS EXECUTE s"])(
  "%s is rejected when the columns have changed since the Parse, and then only",
  (sql) => {
    const sent: string[] = [];
    const onNode = (_: number, bytes: Uint8Array) =>
      sent.push(Buffer.from(bytes).toString("latin1"));
    const stage = new Stage({ nodes: 1, statements: remembering(), shares: true, onNode });
    const say = talk(stage);
    say('P "s" SELECT n FROM t', "S");
    const executed = [`P "" ${sql}`, 'B "" ""', 'E ""', "S"];
    sent.length = 0;
    expect(say(...executed)).toContain("SELECT 1");
    expect(sent.join("")).not.toMatch(/D\0\0\0.S/);
    say("Q ALTER TABLE t ALTER n TYPE bigint");
    expect(say(...executed)).toContain("SELECT 1"); // the server still returns the same type
    for (const { server } of stage.nodes) server.typeId = 20;
    say("Q ALTER TABLE t ALTER n TYPE bigint");
    expect(say(...executed)).toContain("C0A000");
    expect(say(`Q ${sql}`)).toContain("C0A000");
  },
);

test("a description is not shared with a client that sees other tables", () => {
  const shared = remembering();
  const [one, other] = [1, 2].map(() => new Stage({ nodes: 2, statements: shared, shares: true }));
  if (one === undefined || other === undefined) throw new Error("there are two clients");
  for (const { server } of one.nodes) server.typeId = 20;
  talk(one)('P "s" SELECT n FROM t', "S");
  const say = talk(other);
  const told = say('P "s" SELECT n FROM t', 'D S "s"', "S");
  say("Q BEGIN");
  expect(say('D S "s"', "S")).toStartWith(told.slice(told.indexOf("t\0"), told.indexOf("Z")));
});

test("a statement is found though a Close of it was discarded after an error", () => {
  const say = talk(new Stage({ nodes: 2, statements, shares: true }));
  say('P "s" SELECT 1', "S");
  for (const use of ['B "" "s"', 'D S "s"']) {
    const told = say('E "unknown"', 'C S "s"', "S", use, "S");
    expect(told).toContain("34000");
    expect(told).not.toContain("26000");
  }
});

test("EXECUTE right after a failed segment finds a statement that was parsed in it", () => {
  const say = talk(new Stage({ nodes: 1, statements, shares: true }));
  say("Q BEGIN");
  say('P "" COMMIT', 'B "" ""', 'E ""');
  expect(say('P "s" SELECT n FROM t', 'E ""')).toContain("34000"); // there is no portal
  expect(say("S", "Q EXECUTE s")).toContain("SELECT 1");
});

test("a Parse whose name is taken is read where the client's temporary tables are", () => {
  const readers: number[] = [];
  const onNode = (node: number, bytes: Uint8Array) => {
    if (Buffer.from(bytes).includes("FROM t")) readers.push(node);
  };
  const say = talk(new Stage({ nodes: 2, statements, shares: true, onNode }));
  say("Q CREATE TEMP TABLE own (n int)");
  expect(say('P "s" SELECT 1', "S", 'P "s" SELECT n FROM t', "S")).toContain("42P05");
  expect(readers).toEqual([0]);
});

test("a statement that may mean something else for this client is not described as for others", () => {
  let isCommon = true;
  const shared = {
    ...remembering(),
    find: () => (isCommon ? { columns: undefined } : undefined),
    parsed: () => isCommon,
  } as StatementSharing;
  const [one, other] = [1, 2].map(() => new Stage({ nodes: 1, statements: shared, shares: true }));
  if (one === undefined || other === undefined) throw new Error("there are two clients");
  for (const { server } of one.nodes) server.typeId = 20;
  talk(one)('P "s" SELECT n FROM t', 'D S "s"', "S");
  isCommon = false;
  const say = talk(other);
  say("Q BEGIN");
  say('P "s" SELECT n FROM t', "S");
  say("Q COMMIT");
  say("Q BEGIN");
  const told = say('D S "s"', "S");
  expect(told).toContain("\0\0\0\x19"); // text, and not bigint
});

function typesIn(bytes: Uint8Array): string {
  const { buffer, byteOffset, length } = bytes;
  const view = new DataView(buffer, byteOffset, length);
  let types = "";
  for (let at = 0; at < length; at += 1 + view.getInt32(at + 1)) {
    types += String.fromCharCode(view.getUint8(at));
  }
  return types;
}

test.each(["SET work_mem = '1MB'", "COMMIT"])(
  "a Parse of %s with parameter types gets one response",
  (sql) => {
    const stage = new Stage({ nodes: 2, statements: remembering(), shares: true });
    stage.say(encodeFrontend({ kind: "Parse", statement: "s", sql, parameterTypes: [25] }));
    stage.say(messageOf("S"));
    stage.settle();
    expect(typesIn(stage.seen)).toBe("1Z");
  },
);

test.each([
  ["ends", ["Q SET work_mem = '1MB'", "Q BEGIN"]],
  ["ends", ["Q BEGIN", "Q SET work_mem = '1MB'", "Q COMMIT", "Q BEGIN"]],
  ["ends", ["Q BEGIN", "Q SET work_mem = '1MB'", "Q COMMIT AND CHAIN"]],
  ["goes on", ["Q BEGIN", "Q SET work_mem = '1MB'"]],
  ["goes on", ["Q BEGIN", "Q SET work_mem = '1MB'", "Q ROLLBACK", "Q BEGIN"]],
  ["goes on", ["Q INSERT INTO t VALUES (1)", "Q BEGIN"]],
])("a session %s that loses its connection after %j", (outcome, said) => {
  const stage = new Stage({ nodes: 1, shares: true });
  const say = talk(stage);
  say(...said);
  stage.session.nodeLost(stage.session.primaryLink, "connection reset");
  expect(stage.ended === undefined ? "goes on" : "ends").toBe(outcome);
  expect(Buffer.from(stage.seen).includes("FATAL")).toBe(outcome === "ends");
});

test("a session with known settings survives connection loss", () => {
  const stage = new Stage({ nodes: 1, shares: true });
  const say = talk(stage);
  say("Q SET work_mem = '1MB'");
  say("Q BEGIN", "Q INSERT INTO t VALUES (1)");
  stage.session.nodeLost(stage.session.primaryLink, "connection reset");
  expect(stage.ended).toBeUndefined();
});

test("a query string that begins with EXECUTE is rejected when the columns have changed", () => {
  const stage = new Stage({ nodes: 1, statements: remembering(), shares: true });
  const say = talk(stage);
  say("Q PREPARE s AS SELECT n FROM t");
  expect(say("Q EXECUTE s; SELECT 1")).not.toContain("C0A000");
  for (const { server } of stage.nodes) server.typeId = 20;
  expect(say("Q EXECUTE s; INSERT INTO t VALUES (1)")).toContain("C0A000");
  expect(stage.store.executed.size).toBe(0);
});

test("a client learns that the primary was lost while its transaction began there", () => {
  const stage = new Stage({ nodes: 2, shares: true });
  const [primary] = stage.nodes as [StageNode];
  stage.say(messageOf("Q BEGIN"));
  stage.settle();
  stage.say(messageOf("Q INSERT INTO t VALUES (1)"));
  primary.gone = true;
  stage.session.nodeLost(primary.link, "closed");
  stage.settle();
  expect(Buffer.from(stage.seen).toString("latin1")).toMatch(/C57P01\0.*Z\0\0\0.E$/s);
  expect(stage.ended).toBeUndefined();
});

test("a Parse finds a name of SQL's PREPARE taken, though that statement is not prepared again", () => {
  const sent: string[] = [];
  const onNode = (_: number, bytes: Uint8Array) => sent.push(Buffer.from(bytes).toString("latin1"));
  const stage = new Stage({ nodes: 1, shares: true, statements: remembering(), onNode });
  for (const said of [["Q PREPARE a AS SELECT n FROM t"], ['P "a" SELECT 1', "S"]]) {
    sent.length = 0;
    stage.say(concat(said.map(messageOf)));
    stage.settle();
  }
  expect(Buffer.from(stage.seen).toString("latin1")).toContain("C42P05");
  // After a change of search_path that could fail with another error.
  expect(sent.join()).not.toContain("PREPARE");
});

test.each(['B "" "s" | E "" | S', 'D S "s" | S', "Q EXECUTE s"])(
  "a statement that was too long to be cached keeps its name, and is missing for %s",
  (use) => {
    const stage = new Stage({ nodes: 1, shares: true, wholeSizeMax: 64 });
    const long = [`P "s" INSERT INTO t VALUES (${"1".repeat(200)})`, "S"];
    const refused = ["Q BEGIN", "Q SAVEPOINT a", 'P "s" SELECT 1', "S", "Q ROLLBACK TO a"];
    for (const said of [long, refused, use.split(" | ")]) {
      stage.say(concat(said.map(messageOf)), 70);
      stage.settle();
    }
    expect(Buffer.from(stage.seen).toString("latin1")).toMatch(/C42P05.*C26000/s);
  },
);

test("the primary refuses another isolation level after a standby's read and a statement of its own", () => {
  const stage = new Stage({ nodes: 2, mindsQueries: true });
  const texts = ["SELECT 1", "LISTEN c", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"];
  const said = texts.flatMap((sql) => [`P "" ${sql}`, 'B "" ""', 'E ""']);
  stage.say(concat([...said, "S"].map(messageOf)));
  stage.settle();
  expect(Buffer.from(stage.seen).toString("latin1")).toContain("C25001");
});

test.each([
  ["Q BEGIN", false],
  ["Q BEGIN", true],
  ['C P ""', false],
  ['P "l" LISTEN c', true],
])(
  "after %s no internal query for the Parse of a COPY takes the snapshot; shared: %p",
  (first, shares) => {
    const stage = new Stage({ nodes: 2, shares });
    const questions: string[] = [];
    const observer = {
      fromClient() {},
      fromNode() {},
      toNode: (_: number, sql: string) => void questions.push(sql),
    };
    const say = (...said: readonly string[]) => {
      stage.say(concat(said.map(messageOf)));
      stage.settle();
      return questions.splice(0).filter((sql) => sql.startsWith("SELECT")).length;
    };
    stage.session.observer = observer;
    expect(say(first, 'P "" COPY t TO STDOUT', "H")).toBe(0);
    expect(say('B "" ""', 'E ""', "S")).toBeGreaterThan(0);
    expect(stage.statements.at(-1)).toBe("node 1: Execute COPY t TO STDOUT (load_balanced)");
  },
);

test("CREATE TABLE AS EXECUTE gets its statement only when it is executed, which may fail then", () => {
  let sent = "";
  const onNode = (_: number, bytes: Uint8Array) => {
    sent += Buffer.from(bytes).toString("latin1");
  };
  const stage = new Stage({ nodes: 1, shares: true, statements: remembering(), onNode });
  const sentFor = (...said: readonly string[]) => {
    sent = "";
    stage.say(concat(said.map(messageOf)));
    stage.settle();
    return sent;
  };
  sentFor("Q PREPARE a AS SELECT n FROM t");
  expect(sentFor('P "" CREATE TABLE copy AS EXECUTE a', 'B "" ""')).not.toContain("PREPARE a");
  expect(sentFor('E ""', "S")).toContain("PREPARE a");
  expect(Buffer.from(stage.seen).toString("latin1")).not.toContain("ERROR");
});

test.each(["Sa\0z", "Xa\0"])("a server gets the Close %j, which it refuses", (body) => {
  const stage = new Stage({ nodes: 1, shares: true });
  stage.say(Buffer.from(`C\0\0\0${String.fromCharCode(4 + body.length)}${body}`));
  expect(stage.session.busy).toBe(true);
});
