/** A read that fails on a standby is retried on the primary, and the client sees one response. */

import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { errorResponse, noticeResponse } from "../../core/wire/backend.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode, messagesIn } from "./fixture.ts";
import { likeOneServer, reportsLoss, responsesOf } from "./model/model_loss_errors.ts";
import { Report, runDirect, runParameters, timeoutMs, traceOf } from "./model/model_runner.ts";
import { mixed, mixedWithNames, type Script } from "./model/model_scripts.ts";

const read = "SELECT n FROM t";
const scriptOf = (line: string) => line.split(" | ").map(messageOf);
const errorOf = (code: string, severity: "ERROR" | "FATAL" = "ERROR") =>
  errorResponse({ severity, code, message: "conflict with recovery" });

function connect(shares: boolean) {
  const fixture = new Fixture({ nodes: 2, shares });
  const standby = fixture.nodes[1] as FixtureNode;
  const sent: Uint8Array[] = [];
  const send = (line: string) => {
    sent.push(...scriptOf(line));
    fixture.send(concat(scriptOf(line)));
  };
  const run = (...lines: string[]) => {
    for (const line of lines) {
      send(line);
      fixture.settle();
    }
  };
  const lose = (...last: Uint8Array[]) => {
    for (const message of last) standby.put(message);
    fixture.arrive(standby);
    fixture.session.nodeLost(standby.link, "closed");
    fixture.settle();
  };
  const trace = () => traceOf(messagesIn(fixture.seen));
  const errors = () => trace().filter((line) => line.includes("ErrorResponse"));
  const retries = () => fixture.statements.filter((line) => line.endsWith("(retried)"));
  const expectRetried = () => {
    expect(trace()).toEqual(traceOf(runDirect(sent).output));
    expect(retries()[0]).toStartWith("node 0");
  };
  run(`Q ${read}`);
  return { fixture, standby, send, run, lose, errors, retries, expectRetried };
}

const unnamed = `P "" ${read} | B "" "" | D P "" | E "" | S`;
const named = 'B "" "s" | E "" | S';
/** Name, earlier requests, the failing request, and the next one. */
const cases: [string, string[], string, string][] = [
  ["Query", [], `Q ${read}`, `Q ${read}`],
  ["unnamed statement", [], unnamed, 'B "" "" | E "" | S'],
  ["fast path", [unnamed, unnamed, unnamed], unnamed, unnamed],
  ["new named statement", [], `P "s" ${read} | ${named}`, named],
  ["existing named statement", [`P "s" ${read} | S`, named, named], named, named],
  ["Parse with Flush", [], `P "s" ${read} | D S "s" | H`, named],
  ["Bind after Flush", [`P "s" ${read} | D S "s" | H`], named, named],
  ["Execute with Flush", [], `P "" ${read} | B "" "" | E "" | H`, "S"],
  ["pipeline", [], `${unnamed} | P "s" ${read} | ${named} | Q ${read}`, named],
  ["long statement", [], `P "" ${read}${" ".repeat(20_000)} | B "" "" | E "" | S`, unnamed],
];

describe.each([false, true])("transaction pooling: %p", (shares) => {
  describe.each(cases)("%s", (_, before, request, next) => {
    test.each([0, 1, 2])("is retried after %d messages and an error", (count) => {
      const { fixture, standby, run, expectRetried } = connect(shares);
      run(...before);
      standby.server.failAfter(count, errorOf("40001"));
      run(request, next, `Q ${read}`);
      expectRetried();
      expect(fixture.statements.at(-1)).toBe(`node 1:  ${read} (load_balanced)`);
    });

    test.each([
      ["no message", []],
      ["a FATAL error", [errorOf("40001", "FATAL")]],
      ["a crash warning", [noticeResponse({ severity: "WARNING", code: "57P02", message: "" })]],
    ])("is retried if the connection closes after %s", (_, last) => {
      const { standby, send, run, lose, expectRetried } = connect(shares);
      run(...before);
      send(request);
      lose(...standby.server.run().slice(0, last.length), ...last);
      run(next);
      expectRetried();
    });
  });

  test("a RowDescription that arrives with a part of the error is withheld", () => {
    const { fixture, standby, send, expectRetried } = connect(shares);
    standby.server.failAfter(1, errorOf("40001"));
    send(`Q ${read}`);
    fixture.receive(standby, undefined, 20);
    fixture.settle();
    expectRetried();
  });

  test.each(["57014", "55P03", "22012"])("SQLSTATE %s is not retried", (code) => {
    const { standby, run, errors, retries } = connect(shares);
    standby.server.failAfter(1, errorOf(code));
    run(`Q ${read}`);
    expect([errors(), retries()]).toEqual([[expect.stringContaining(code)], []]);
  });

  test("a read that was canceled on a hung standby is not retried", () => {
    const { fixture, send, lose, errors, retries } = connect(shares);
    send(`Q ${read}`);
    fixture.session.run(() => fixture.session.requests.onCancel(undefined));
    lose();
    expect([errors().length, retries()]).toEqual([1, []]);
  });

  test("a cancel request fails a read that awaits its retry", async () => {
    const { fixture, standby, send, errors, retries } = connect(shares);
    standby.server.failAfter(0, errorOf("40001"));
    send(unnamed);
    fixture.receive(standby, 1);
    fixture.session.requests.onCancel(undefined);
    await Promise.resolve();
    fixture.settle();
    expect([errors(), retries()]).toEqual([[expect.stringContaining("57014")], []]);
  });

  test.each([
    ["portal", "BEGIN READ ONLY", 'E "p" 1 | S'],
    ["snapshot", "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", `Q ${read}`],
    ["snapshot and portal", "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", 'E "p" 1 | S'],
  ])("a %s survives the loss of the standby", (_, begin, next) => {
    const { run, lose, errors, retries } = connect(shares);
    run(`Q ${begin}`, `P "" ${read} | B "p" "" | E "p" 1 | S`);
    lose(errorOf("40001", "FATAL"));
    run(next, `Q ${read}`, "Q COMMIT", `Q ${read}`);
    expect([errors(), retries()]).toEqual([[], []]);
  });
});

test("a SQL EXECUTE is prepared again on the primary", () => {
  const { standby, run, expectRetried } = connect(false);
  run(`Q PREPARE s AS ${read}`);
  standby.server.failAfter(1, errorOf("40001"));
  run("Q EXECUTE s", "Q EXECUTE s");
  expectRetried();
});

test(
  "after a retry, responses and writes match a single server",
  async () => {
    const message = "unable to read data from DB node 1";
    const conflict = errorResponse({ severity: "ERROR", code: "40001", message });
    const check = (shares: boolean, script: Script, count: number) => {
      const fixture = new Fixture({ nodes: 2, shares });
      fixture.nodes[1]?.server.failAfter(count, conflict);
      fixture.send(concat(script));
      fixture.settle();
      const received = responsesOf(fixture);
      const isRetried = fixture.statements.some((line) => line.endsWith("(retried)"));
      fc.pre(isRetried);
      expect(received.some(reportsLoss)).toBe(false);
      expect(fixture.store.rows).toBe(likeOneServer(received, script, new Report()).rows);
    };
    const property = fc.property(fc.boolean(), fc.oneof(mixed(), mixedWithNames), fc.nat(6), check);
    await fc.assert(property, runParameters(3));
  },
  timeoutMs,
);
