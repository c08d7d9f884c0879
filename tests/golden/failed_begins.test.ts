/** The statement after a rejected or lost BEGIN leaves a failed transaction. */

import { describe, expect, test } from "bun:test";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode, messagesIn } from "./fixture.ts";
import { ModelPostgres } from "./model/model_postgres.ts";
import { traceOf } from "./model/model_runner.ts";
import { ModelStore } from "./model/model_sql.ts";

const bytesOf = (line: string) => concat(line.split(" | ").map(messageOf));
const run = (sql: string) => `P "" ${sql} | B "" "" | E ""`;
const write = "INSERT INTO t VALUES (1)";
const prepare = `P "b" BEGIN | P "w" ${write} | P "c" COMMIT | S`;

function afterServerError(line: string) {
  const store = new ModelStore();
  const server = new ModelPostgres({ store });
  server.feed(bytesOf(`${prepare} | Q BEGIN | Q SELECT 1/0`));
  server.run();
  server.feed(bytesOf(line));
  return { received: traceOf(server.run()), rows: store.rows };
}

describe.each(["a full pool", "a missing primary", "a lost connection"])("after %s", (cause) => {
  function fail(request: string) {
    const fixture = new Fixture({ nodes: 1, shares: cause === "a full pool" });
    const { session, mockLeases } = fixture;
    const [primary] = fixture.nodes as [FixtureNode];
    const send = (line: string) => {
      fixture.send(bytesOf(line));
      fixture.settle();
    };
    const lose = () => {
      primary.gone = true;
      session.nodeLost(primary.link, "lost");
    };
    const recover = () => {
      if (mockLeases) mockLeases.setFull(false, session);
      else fixture.renew(0);
      fixture.settle();
    };
    send(prepare);
    mockLeases?.setFull(true, session);
    if (cause === "a missing primary") lose();
    fixture.send(bytesOf(request));
    if (cause === "a lost connection") lose();
    else expect(session.cancelWaiting()).toBe(true);
    fixture.settle();
    return { fixture, send, recover, status: () => String.fromCharCode(fixture.seen.at(-1) ?? 0) };
  }

  describe.each([
    `Q BEGIN; ${write}`,
    `Q BEGIN | Q ${write}`,
    `${run("BEGIN")} | S | ${run(write)} | S`,
    `B "" "b" | E "" | ${run(write)} | S | ${run(write)} | S`,
    `${run(write)} | ${run("BEGIN")} | S`,
  ])("fails %j", (request) => {
    test.each([
      `Q ${write} | Q COMMIT | Q ${write}`,
      `B "" "w" | E "" | ${run("ROLLBACK")} | S | B "" "c" | D P "" | E "" | ${run(write)} | S`,
      `P "r" ROLLBACK | D S "r" | S | B "" "r" | E "" | S | Q BEGIN | Q ${write} | B "" "r" | E "" | S`,
    ])("%j behaves as in any failed transaction", (line) => {
      const { fixture, send, recover, status } = fail(request);
      expect(status()).toBe("E");
      const from = fixture.seen.length;
      send(line);
      recover();
      const received = traceOf(messagesIn(fixture.seen.subarray(from)));
      expect({ received, rows: fixture.store.rows }).toEqual(afterServerError(line));
    });
  });

  test.each(["Q ROLLBACK", `${run("ROLLBACK")} | S`])("%j needs no server", (line) => {
    const { send, status } = fail(`Q BEGIN | Q ${write}`);
    send(line);
    expect(status()).toBe("I");
  });

  test.each([`Q ${write}`, `Q BEGIN; ${write}; COMMIT`])("%j leaves no transaction", (request) => {
    expect(fail(request).status()).toBe("I");
  });
});
