/** Internal queries on shared connections do not interfere with the client's work. */
import { expect, spyOn, test } from "bun:test";
import { errorResponse } from "../../core/wire/backend.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { StatementCopy } from "../../proxy/session/statements/statement_cache.ts";
import type { StatementSharing } from "../../proxy/session/statements/statement_sharing.ts";
import { StatementTable } from "../../proxy/session/statements/statement_table.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode } from "./fixture.ts";

/** No statement stays prepared for the next client, but pgpool caches the SQL. */
function remembering(): StatementSharing {
  const known = new StatementTable();
  return {
    of: (parse) => known.of(parse, ""),
    find: () => undefined,
    peek: () => undefined,
    reprepare: () => [],
    parsed: () => true,
    describe() {},
    invalidate() {},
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
  const fixture = new Fixture({ nodes: 1, statements });
  const statusAfter = (...output: readonly string[]) => {
    fixture.send(concat(output.map(messageOf)));
    fixture.settle();
    return String.fromCharCode(fixture.seen.at(-1) as number);
  };
  expect(statusAfter("Q BEGIN")).toBe("T");
  expect(statusAfter(...messages)).toBe("T");
  expect(statusAfter("Q SELECT 1")).toBe("T");
});

test.each([
  ["later", false],
  ["without waiting", true],
])(
  "a name stays in use although another Parse of it was skipped after an error, %s",
  (_, atOnce) => {
    const fixture = new Fixture({ nodes: 1, statements });
    const send = (...output: readonly string[]) => {
      fixture.send(concat(output.map(messageOf)));
      fixture.settle();
    };
    send('P "s1" SELECT n FROM t', "S");
    const discarded = ['P "" SELECT 1/0', 'B "" ""', 'E ""', 'P "s1" SELECT 1', "S"];
    if (!atOnce) send(...discarded);
    send(...(atOnce ? discarded : []), 'P "s1" SELECT 1', "S");
    expect(Buffer.from(fixture.seen).toString("latin1")).toContain("42P05");
  },
);

/** Returns a function that sends client messages and returns the responses as text. */
function talk(fixture: Fixture): (...output: readonly string[]) => string {
  return (...output) => {
    const from = fixture.seen.length;
    fixture.send(concat(output.map(messageOf)));
    fixture.settle();
    return Buffer.from(fixture.seen.subarray(from)).toString("latin1");
  };
}
const statement = (name: string, sql: string) => [`P "${name}" ${sql}`, `B "" "${name}"`, 'E ""'];

test("a name stays in use although its Close was skipped after an error", () => {
  const send = talk(new Fixture({ nodes: 2, statements, shares: true }));
  send(...statement("s", "SELECT 1"), "S");
  send("Q SELECT 1; INSERT INTO t VALUES (2)");
  const discarded = ['E "unknown"', 'C S "s"', ...statement("s", "SELECT n FROM t"), "S"];
  expect(send(...discarded, "Q PREPARE s AS SELECT 2")).toContain("42P05");
});

test("a statement from PREPARE is found after another PREPARE with the same name", () => {
  const send = talk(new Fixture({ nodes: 2, statements, shares: true }));
  send("Q PREPARE s AS SELECT 1");
  const received = send("Q PREPARE s AS SELECT 2", 'B "" "s"', 'E ""', "S");
  expect(received.match(/42P05/g)).toHaveLength(1);
});

test("messages sent while a read waits for a connection are processed after that read", () => {
  const fixture = new Fixture({ nodes: 2, shares: true });
  const { leases } = fixture.session.ports;
  if (leases === undefined) throw new Error("the session has its own connections");
  for (let time = 0; time < 3; time++) {
    fixture.send(messageOf("Q SELECT 1"));
    fixture.settle();
  }
  const hold = spyOn(leases, "acquire").mockReturnValueOnce(false);
  const from = fixture.seen.length;
  fixture.send(messageOf("Q SELECT 1"));
  expect(hold).toHaveBeenCalledTimes(1);
  fixture.send(messageOf("Q INSERT INTO t VALUES (1)"));
  fixture.session.nodesChanged();
  fixture.settle();
  const received = Buffer.from(fixture.seen.subarray(from)).toString("latin1");
  expect(received).toContain("SELECT 1");
  expect(received).toContain("INSERT 0 1");
});

test("a connection closed after a response does not affect the next statement", () => {
  const fixture = new Fixture({ nodes: 2, shares: true });
  const [, standby] = fixture.nodes;
  if (standby === undefined) throw new Error("there is no standby");
  fixture.send(messageOf("Q SELECT 1"));
  standby.work();
  const message = "terminating connection due to administrator command";
  standby.put(errorResponse({ severity: "FATAL", code: "57P01", message }));
  fixture.settle();
  const from = fixture.seen.length;
  fixture.send(messageOf("Q SELECT 1/0"));
  fixture.settle();
  expect(Buffer.from(fixture.seen.subarray(from)).toString("latin1")).toContain("C22012");
});

test("a statement with parameters and no columns is described in a block that has failed on a standby", () => {
  const send = talk(new Fixture({ nodes: 2, statements: remembering(), shares: true }));
  const received = send('P "s" INSERT INTO t VALUES ($1)', 'D S "s"', "S");
  const description = received.slice(received.indexOf("t\0"), received.indexOf("Z"));
  expect(description).toEndWith("n\0\0\0\x04");
  send("Q BEGIN");
  send("Q SELECT 1/0");
  expect(send('D S "s"', "S")).toStartWith(description);
});

test("a statement with columns is not described in a failed transaction", () => {
  const send = talk(new Fixture({ nodes: 2, statements: remembering(), shares: true }));
  send('P "s" SELECT $1', "S");
  send("Q BEGIN");
  send("Q SELECT 1/0");
  expect(send('D S "s"', "S")).toContain("25P02");
});

test("an isolation level is accepted in a transaction that has only described a statement", () => {
  const fixture = new Fixture({
    nodes: 2,
    statements: remembering(),
    shares: true,
    mindsQueries: true,
  });
  const send = talk(fixture);
  const received = send('P "s" SELECT $1', 'D S "s"', "S");
  send("Q BEGIN");
  expect(send('D S "s"', "S")).toStartWith(
    received.slice(received.indexOf("t\0"), received.indexOf("Z")),
  );
  expect(send("Q SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")).toContain("SET\0");
});

test("a transaction's uncommitted DDL is not visible to others", () => {
  const kept = { ...remembering(), find: () => new StatementCopy(0, 0, 0) };
  const requested: string[] = [];
  const onNode = (_: number, bytes: Uint8Array) =>
    requested.push(Buffer.from(bytes).toString("latin1"));
  const send = talk(new Fixture({ nodes: 1, statements: kept }));
  send("Q BEGIN");
  send("Q ALTER TABLE t ALTER n TYPE bigint");
  send('P "s" SELECT n FROM t', "S");
  talk(new Fixture({ nodes: 1, statements: kept, onNode }))('P "s" SELECT n FROM t', "S");
  expect(requested.join("")).toMatch(/D\0\0\0.Spgpool/);
});

test("a statement is shared after a query string that may have prepared others", () => {
  const sent: string[] = [];
  const onNode = (_: number, bytes: Uint8Array) => sent.push(Buffer.from(bytes).toString("latin1"));
  const send = talk(new Fixture({ nodes: 1, statements, onNode }));
  send("Q INSERT INTO t VALUES (1); INSERT INTO t VALUES (2)");
  send('C S "s"', 'P "s" SELECT 1', "S");
  expect(sent.join("")).toMatch(/P\0\0\0.pgpool_\d+\0SELECT 1/);
});

test("a statement from PREPARE without columns is described in a block that has failed on a standby", () => {
  const send = talk(new Fixture({ nodes: 2, statements, shares: true }));
  send("Q PREPARE s AS INSERT INTO t VALUES ($1)");
  const description = send('D S "s"', "S").slice(0, -6);
  expect(description).toEndWith("n\0\0\0\x04");
  send("Q BEGIN");
  send("Q SELECT 1/0");
  expect(send('D S "s"', "S")).toStartWith(description);
});

test("a statement that reads a table is described before a transaction has taken a snapshot", () => {
  const shared = remembering();
  const fixture = new Fixture({ nodes: 2, statements: shared, shares: true, mindsQueries: true });
  const send = talk(fixture);
  const received = send('P "s" SELECT n FROM t', 'D S "s"', "S");
  send("Q BEGIN");
  expect(send('D S "s"', "S")).toStartWith(
    received.slice(received.indexOf("t\0"), received.indexOf("Z")),
  );
  expect(send("Q SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")).toContain("SET\0");
  // The table was altered meanwhile.
  for (const { server } of fixture.nodes) server.typeId = 20;
  expect(send('B "" "s"', 'E ""', "S")).toContain("cached plan must not change result type");
});

test.each(["EXECUTE s", "CREATE TABLE copy AS EXECUTE s"])(
  "%s is rejected only if the columns have changed since the Parse",
  (sql) => {
    const sent: string[] = [];
    const onNode = (_: number, bytes: Uint8Array) =>
      sent.push(Buffer.from(bytes).toString("latin1"));
    const fixture = new Fixture({ nodes: 1, statements: remembering(), shares: true, onNode });
    const send = talk(fixture);
    send('P "s" SELECT n FROM t', "S");
    const executed = [`P "" ${sql}`, 'B "" ""', 'E ""', "S"];
    sent.length = 0;
    expect(send(...executed)).toContain("SELECT 1");
    expect(sent.join("")).not.toMatch(/D\0\0\0.S/);
    send("Q ALTER TABLE t ALTER n TYPE bigint");
    expect(send(...executed)).toContain("SELECT 1"); // the server still returns the same type
    for (const { server } of fixture.nodes) server.typeId = 20;
    send("Q ALTER TABLE t ALTER n TYPE bigint");
    expect(send(...executed)).toContain("C0A000");
    expect(send(`Q ${sql}`)).toContain("C0A000");
  },
);

test("a description is not shared with a client that sees other tables", () => {
  const shared = remembering();
  const [one, other] = [1, 2].map(
    () => new Fixture({ nodes: 2, statements: shared, shares: true }),
  );
  if (one === undefined || other === undefined) throw new Error("there are two clients");
  for (const { server } of one.nodes) server.typeId = 20;
  talk(one)('P "s" SELECT n FROM t', "S");
  const send = talk(other);
  const received = send('P "s" SELECT n FROM t', 'D S "s"', "S");
  send("Q BEGIN");
  expect(send('D S "s"', "S")).toStartWith(
    received.slice(received.indexOf("t\0"), received.indexOf("Z")),
  );
});

test("a statement still exists if its Close was skipped after an error", () => {
  const send = talk(new Fixture({ nodes: 2, statements, shares: true }));
  send('P "s" SELECT 1', "S");
  for (const use of ['B "" "s"', 'D S "s"']) {
    const received = send('E "unknown"', 'C S "s"', "S", use, "S");
    expect(received).toContain("34000");
    expect(received).not.toContain("26000");
  }
});

test("EXECUTE right after a failed segment finds a statement that was parsed in it", () => {
  const send = talk(new Fixture({ nodes: 1, statements, shares: true }));
  send("Q BEGIN");
  send('P "" COMMIT', 'B "" ""', 'E ""');
  expect(send('P "s" SELECT n FROM t', 'E ""')).toContain("34000"); // there is no portal
  expect(send("S", "Q EXECUTE s")).toContain("SELECT 1");
});

test("a Parse with a duplicate name goes to the node with the client's temporary tables", () => {
  const readers: number[] = [];
  const onNode = (node: number, bytes: Uint8Array) => {
    if (Buffer.from(bytes).includes("FROM t")) readers.push(node);
  };
  const send = talk(new Fixture({ nodes: 2, statements, shares: true, onNode }));
  send("Q CREATE TEMP TABLE own (n int)");
  expect(send('P "s" SELECT 1', "S", 'P "s" SELECT n FROM t', "S")).toContain("42P05");
  expect(readers).toEqual([0]);
});

test("a statement whose meaning may differ for this client does not use the shared description", () => {
  let isCommon = true;
  const shared = {
    ...remembering(),
    find: () => (isCommon ? { columns: undefined, description: undefined } : undefined),
    parsed: () => isCommon,
  } as StatementSharing;
  const [one, other] = [1, 2].map(
    () => new Fixture({ nodes: 1, statements: shared, shares: true }),
  );
  if (one === undefined || other === undefined) throw new Error("there are two clients");
  for (const { server } of one.nodes) server.typeId = 20;
  talk(one)('P "s" SELECT n FROM t', 'D S "s"', "S");
  isCommon = false;
  const send = talk(other);
  send("Q BEGIN");
  send('P "s" SELECT n FROM t', "S");
  send("Q COMMIT");
  send("Q BEGIN");
  const received = send('D S "s"', "S");
  expect(received).toContain("\0\0\0\x19"); // text, and not bigint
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
    const fixture = new Fixture({ nodes: 2, statements: remembering(), shares: true });
    fixture.send(encodeFrontend({ kind: "Parse", statement: "s", sql, parameterTypes: [25] }));
    fixture.send(messageOf("S"));
    fixture.settle();
    expect(typesIn(fixture.seen)).toBe("1Z");
  },
);

test.each([
  ["ends", ["Q SET work_mem = '1MB'", "Q BEGIN"]],
  ["ends", ["Q BEGIN", "Q SET work_mem = '1MB'", "Q COMMIT", "Q BEGIN"]],
  ["ends", ["Q BEGIN", "Q SET work_mem = '1MB'", "Q COMMIT AND CHAIN"]],
  ["goes on", ["Q BEGIN", "Q SET work_mem = '1MB'"]],
  ["goes on", ["Q BEGIN", "Q SET work_mem = '1MB'", "Q ROLLBACK", "Q BEGIN"]],
  ["goes on", ["Q INSERT INTO t VALUES (1)", "Q BEGIN"]],
])("a session %s that loses its connection after %j", (outcome, output) => {
  const fixture = new Fixture({ nodes: 1, shares: true });
  const send = talk(fixture);
  send(...output);
  fixture.session.nodeLost(fixture.session.primaryLink, "connection reset");
  expect(fixture.ended === undefined ? "goes on" : "ends").toBe(outcome);
  expect(Buffer.from(fixture.seen).includes("FATAL")).toBe(outcome === "ends");
});

test("a session with known settings survives connection loss", () => {
  const fixture = new Fixture({ nodes: 1, shares: true });
  const send = talk(fixture);
  send("Q SET work_mem = '1MB'");
  send("Q BEGIN", "Q INSERT INTO t VALUES (1)");
  fixture.session.nodeLost(fixture.session.primaryLink, "connection reset");
  expect(fixture.ended).toBeUndefined();
});

test("a query string that begins with EXECUTE is rejected when the columns have changed", () => {
  const fixture = new Fixture({ nodes: 1, statements: remembering(), shares: true });
  const send = talk(fixture);
  send("Q PREPARE s AS SELECT n FROM t");
  expect(send("Q EXECUTE s; SELECT 1")).not.toContain("C0A000");
  for (const { server } of fixture.nodes) server.typeId = 20;
  expect(send("Q EXECUTE s; INSERT INTO t VALUES (1)")).toContain("C0A000");
  expect(fixture.store.executed.size).toBe(0);
});

test("a client is notified if the primary is lost while its transaction is starting there", () => {
  const fixture = new Fixture({ nodes: 2, shares: true });
  const [primary] = fixture.nodes as [FixtureNode];
  fixture.send(messageOf("Q BEGIN"));
  fixture.settle();
  fixture.send(messageOf("Q INSERT INTO t VALUES (1)"));
  primary.gone = true;
  fixture.session.nodeLost(primary.link, "closed");
  fixture.settle();
  expect(Buffer.from(fixture.seen).toString("latin1")).toMatch(/C57P01\0.*Z\0\0\0.E$/s);
  expect(fixture.ended).toBeUndefined();
});

test("a Parse rejects a name used by PREPARE, without preparing that statement again", () => {
  const sent: string[] = [];
  const onNode = (_: number, bytes: Uint8Array) => sent.push(Buffer.from(bytes).toString("latin1"));
  const fixture = new Fixture({ nodes: 1, shares: true, statements: remembering(), onNode });
  for (const output of [["Q PREPARE a AS SELECT n FROM t"], ['P "a" SELECT 1', "S"]]) {
    sent.length = 0;
    fixture.send(concat(output.map(messageOf)));
    fixture.settle();
  }
  expect(Buffer.from(fixture.seen).toString("latin1")).toContain("C42P05");
  // After a change of search_path that could fail with another error.
  expect(sent.join()).not.toContain("PREPARE");
});

test.each(['B "" "s" | E "" | S', 'D S "s" | S', "Q EXECUTE s"])(
  "a statement that was too long to be cached keeps its name, and is missing for %s",
  (use) => {
    const fixture = new Fixture({ nodes: 1, shares: true, wholeSizeMax: 64 });
    const long = [`P "s" INSERT INTO t VALUES (${"1".repeat(200)})`, "S"];
    const refused = ["Q BEGIN", "Q SAVEPOINT a", 'P "s" SELECT 1', "S", "Q ROLLBACK TO a"];
    for (const output of [long, refused, use.split(" | ")]) {
      fixture.send(concat(output.map(messageOf)), 70);
      fixture.settle();
    }
    expect(Buffer.from(fixture.seen).toString("latin1")).toMatch(/C42P05.*C26000/s);
  },
);

test("the primary rejects an isolation level change after a standby read and a statement on the primary", () => {
  const fixture = new Fixture({ nodes: 2, mindsQueries: true });
  const texts = ["SELECT 1", "LISTEN c", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"];
  const output = texts.flatMap((sql) => [`P "" ${sql}`, 'B "" ""', 'E ""']);
  fixture.send(concat([...output, "S"].map(messageOf)));
  fixture.settle();
  expect(Buffer.from(fixture.seen).toString("latin1")).toContain("C25001");
});

test.each([
  ['C P ""', false],
  ['P "l" LISTEN c', true],
])(
  "after %s no internal query for the Parse of a COPY takes the snapshot; shared: %p",
  (first, shares) => {
    const fixture = new Fixture({ nodes: 2, shares });
    const lookups: string[] = [];
    const observer = {
      fromClient() {},
      fromNode() {},
      toNode: (_: number, sql: string) => void lookups.push(sql),
    };
    const send = (...output: readonly string[]) => {
      fixture.send(concat(output.map(messageOf)));
      fixture.settle();
      return lookups.splice(0).filter((sql) => sql.startsWith("SELECT")).length;
    };
    fixture.session.observer = observer;
    expect(send(first, 'P "" COPY t TO STDOUT', "H")).toBe(0);
    expect(send('B "" ""', 'E ""', "S")).toBeGreaterThan(0);
    expect(fixture.statements.at(-1)).toBe("node 1: Execute COPY t TO STDOUT (load_balanced)");
  },
);

test("CREATE TABLE AS EXECUTE gets its statement only when it is executed, which may fail then", () => {
  let sent = "";
  const onNode = (_: number, bytes: Uint8Array) => {
    sent += Buffer.from(bytes).toString("latin1");
  };
  const fixture = new Fixture({ nodes: 1, shares: true, statements: remembering(), onNode });
  const sentFor = (...output: readonly string[]) => {
    sent = "";
    fixture.send(concat(output.map(messageOf)));
    fixture.settle();
    return sent;
  };
  sentFor("Q PREPARE a AS SELECT n FROM t");
  expect(sentFor('P "" CREATE TABLE copy AS EXECUTE a', 'B "" ""')).not.toContain("PREPARE a");
  expect(sentFor('E ""', "S")).toContain("PREPARE a");
  expect(Buffer.from(fixture.seen).toString("latin1")).not.toContain("ERROR");
});

test.each(["Sa\0z", "Xa\0"])(
  "the malformed Close %j is forwarded for the server to reject",
  (body) => {
    const fixture = new Fixture({ nodes: 1, shares: true });
    fixture.send(Buffer.from(`C\0\0\0${String.fromCharCode(4 + body.length)}${body}`));
    expect(fixture.session.busy).toBe(true);
  },
);
