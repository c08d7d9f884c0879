/**
 * A request that is only a BEGIN succeeds, and the first statement reports why no server has the
 * block. psycopg sends no ROLLBACK after a failed BEGIN, so its session would never recover.
 */

import { describe, expect, test } from "bun:test";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { frameOf } from "../../core/wire/frame.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode, messagesIn } from "./fixture.ts";
import { FaultInjector } from "./model/model_faults.ts";
import { lostAtEachStep } from "./model/model_loss_steps.ts";

const bytesOf = (line: string) => concat(line.split(" | ").map(messageOf));
const run = (sql: string) => `P "" ${sql} | B "" "" | D P "" | E ""`;
const write = "INSERT INTO t VALUES (1)";
const prepare = `P "b" BEGIN | S | Q SELECT n FROM t`;
const begins = [
  "Q BEGIN",
  "Q BEGIN ISOLATION LEVEL SERIALIZABLE",
  `${run("BEGIN")} | S`,
  `${run("BEGIN")} | H | S`,
  `B "" "b" | E "" | S`,
  `P "new" BEGIN ISOLATION LEVEL SERIALIZABLE | D S "new" | B "" "new" | E "" | S`,
];

/** The command tags, SQLSTATEs and transaction statuses that the client received after `from`. */
const outcomes = ({ seen }: Fixture, from: number): string =>
  messagesIn(seen.subarray(from))
    .map((raw) => decodeBackend(frameOf(raw)))
    .flatMap((message) => {
      if (message.kind === "CommandComplete") return message.tag;
      if (message.kind === "ErrorResponse") return errorField(message, "C") ?? "";
      return message.kind === "ReadyForQuery" ? message.status : [];
    })
    .join(" ");

function exchange(fixture: Fixture, line: string): string {
  const from = fixture.seen.length;
  fixture.send(bytesOf(line));
  new FaultInjector(fixture, []).conclude();
  return outcomes(fixture, from);
}

describe.each([
  { nodes: 1, shares: false },
  { nodes: 1, shares: true },
  { nodes: 2, shares: false },
  { nodes: 2, shares: true },
])("%j", (options) => {
  // Repeated transactions enter the fast path.
  describe.each([0, 3])("after %d transactions", (earlier) => {
    test.each(begins)("%j succeeds whenever the primary is lost", (request) => {
      let from = 0;
      const begin = () => {
        const fixture = new Fixture(options);
        exchange(fixture, prepare);
        for (let i = 0; i < earlier && !request.startsWith('P "new"'); i++)
          for (const line of [request, "Q ROLLBACK"]) exchange(fixture, line);
        from = fixture.seen.length;
        fixture.send(bytesOf(request));
        return fixture;
      };
      for (const turn of [0, 1]) {
        const loss = { node: 0, sendsFatal: turn === 1, turns: Array(30).fill(turn) };
        for (const { fixture } of lostAtEachStep(begin, loss)) {
          expect(outcomes(fixture, from)).toBe("BEGIN T");
          expect(exchange(fixture, `Q ${write}`)).toBeOneOf(["57P01 E", "INSERT 0 1 T"]);
          expect(exchange(fixture, "Q ROLLBACK")).toBe("ROLLBACK I");
          expect(exchange(fixture, `Q BEGIN | Q ${write} | Q COMMIT`)).toEndWith("COMMIT I");
          expect(fixture.store.rows).toBe(1);
        }
      }
    });
  });
});

test("a BEGIN succeeds if only its ReadyForQuery is lost", () => {
  const fixture = new Fixture({ nodes: 1 });
  const [primary] = fixture.nodes as [FixtureNode];
  fixture.send(bytesOf("Q BEGIN"));
  primary.work();
  fixture.arrive(primary, primary.sendable - 1);
  fixture.session.nodeLost(primary.link, "lost");
  fixture.settle();
  expect(outcomes(fixture, 0)).toBe("BEGIN T");
  expect(exchange(fixture, "Q COMMIT")).toBe("COMMIT I");
});

test.each(begins)("%j needs no primary", (request) => {
  const fixture = new Fixture({ nodes: 1 });
  exchange(fixture, prepare);
  fixture.session.nodeLost(fixture.session.primaryLink, "lost");
  const from = fixture.seen.length;
  fixture.send(bytesOf(request));
  fixture.settle();
  fixture.renew(0);
  fixture.settle();
  expect(outcomes(fixture, from)).toBe("BEGIN T");
  expect(exchange(fixture, `Q ${write} | Q ROLLBACK`)).toBe("INSERT 0 1 T ROLLBACK I");
  expect(fixture.store.rows).toBe(0);
});

describe("a BEGIN stops waiting for a connection", () => {
  function reject(request: string) {
    const fixture = new Fixture({ nodes: 1, shares: true });
    const { session, mockLeases } = fixture;
    exchange(fixture, prepare);
    mockLeases?.setFull(true, session);
    const from = fixture.seen.length;
    fixture.send(bytesOf(request));
    expect(session.cancelWaiting()).toBe(true);
    fixture.settle();
    const received = outcomes(fixture, from);
    mockLeases?.setFull(false, session);
    return { fixture, received };
  }

  describe.each(begins)("%j", (request) => {
    test.each([
      [`Q ${write} | Q ${write} | Q COMMIT`, "57014 E 25P02 E ROLLBACK I"],
      [`${run(write)} | ${run("COMMIT")} | S | Q ROLLBACK`, "57014 E ROLLBACK I"],
      ["Q PREPARE TRANSACTION 'a' | Q ROLLBACK", "57014 E ROLLBACK I"],
      ["Q COMMIT", "COMMIT I"],
    ])("succeeds, and %j gives %j", (line, expected) => {
      const { fixture, received } = reject(request);
      expect(received).toBe("BEGIN T");
      expect(exchange(fixture, line)).toBe(expected);
      expect(fixture.store.rows).toBe(0);
    });
  });

  test("a BEGIN that is only prepared opens no block, and can be executed later", () => {
    const { fixture, received } = reject(
      `P "new" BEGIN ISOLATION LEVEL SERIALIZABLE | D S "new" | S`,
    );
    expect(received).toBe("I");
    expect(exchange(fixture, `B "" "new" | E "" | S | Q ${write} | Q COMMIT`)).toBe(
      "BEGIN T INSERT 0 1 T COMMIT I",
    );
  });

  test("a BEGIN may arrive in parts", () => {
    const { fixture } = reject(`P "" BEGIN`);
    expect(exchange(fixture, `B "" "" | E "" | S | Q ${write}`)).toBe("BEGIN T 57014 E");
  });
});
