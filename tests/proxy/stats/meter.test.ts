import { expect, test } from "bun:test";
import type { NodeLink } from "../../../proxy/protocol/pending_response.ts";
import { Meter } from "../../../proxy/stats/meter.ts";
import { Meters, UNUSED_MAX } from "../../../proxy/stats/meters.ts";
import { execute, flush, parse, sync } from "../../cluster/harness/messages.ts";

const link = {} as NodeLink;
const query = new TextEncoder().encode("Q....");

/** A session that is told when it is busy. */
function fixture() {
  let now = 0;
  const meters = new Meters(() => now);
  const session = {
    busy: false,
    inTransaction: false,
    stream: { hasPartialMessage: false },
    fromClient: () => {
      session.busy = true;
      now += 1;
    },
    fromNode: () => {
      now += 2;
    },
  };
  const meter = new Meter(session, meters, "app");
  const response = (waitMs: number, inTransaction = false) => {
    now += waitMs;
    session.fromNode = () => {
      now += 2;
      session.busy = false;
      session.inTransaction = inTransaction;
    };
    meter.fromNode(link, new Uint8Array(10));
  };
  return { meters, meter, session, response, traffic: () => meters.totals().databases.get("app") };
}

test("a request is timed until its response, with pgpool's share separate", () => {
  const { meters, meter, response, traffic } = fixture();
  meter.fromClient(query);
  response(97);
  expect(traffic()).toMatchObject({ received: 5, sent: 10, transactions: 1, queryMs: 100 });
  expect(meters.totals().requests.sum).toBeCloseTo(0.1);
  expect(meters.totals().overhead.sum).toBeCloseTo(0.003);
});

test("a transaction lasts from its first request to its last response", () => {
  const { meter, response, traffic } = fixture();
  for (const inTransaction of [true, true, false]) {
    meter.fromClient(query);
    response(7, inTransaction);
  }
  expect(traffic()).toMatchObject({ transactions: 1, queryMs: 30, transactionMs: 30 });
});

test("requests are sampled and weighted at high rates", () => {
  const { meters } = fixture();
  const second = (length: number) => {
    const timed = Array.from({ length }, () => meters.nextWeight()).filter((weight) => weight > 0);
    meters.tick();
    expect(timed.reduce((sum, weight) => sum + weight) / length).toBeCloseTo(1, 2);
    return timed.length;
  };
  expect(second(500)).toBe(500);
  expect(second(32_000)).toBeLessThan(3000); // the load has risen within this second
  expect(second(32_000) / 500).toBeCloseTo(1, 1);
  meters.tick();
  expect(second(3)).toBe(3);
});

test.each([2, 4, 7, 8])("transactions of %d statements are timed under load", (statements) => {
  const { meters, meter, response, traffic } = fixture();
  for (let transaction = 1; transaction <= 5000; transaction++) {
    for (let left = statements - 1; left >= 0; left--) {
      meter.fromClient(query);
      response(7, left > 0);
    }
    if (transaction % 1000 === 0) meters.tick();
  }
  const { transactionMs = 0 } = traffic() ?? {};
  expect(Math.abs(transactionMs / (5000 * statements * 10) - 1)).toBeLessThan(0.1);
});

test("Terminate is not a transaction", () => {
  const { meter, traffic } = fixture();
  meter.fromClient(new TextEncoder().encode("X...."));
  expect(traffic()?.transactions).toBe(0);
});

test("a transaction continues after a Flush, until its Sync is answered", () => {
  const { meter, response, traffic } = fixture();
  for (const messages of [[parse("", "SELECT 1"), flush], [execute(), flush], [sync]]) {
    meter.fromClient(Buffer.concat(messages));
    response(7);
  }
  expect(traffic()).toMatchObject({ transactions: 1, queryMs: 30, transactionMs: 30 });
});

test("a Flush after the Sync does not keep the transaction open", () => {
  const { meter, response, traffic } = fixture();
  meter.fromClient(Buffer.concat([execute(), sync, flush]));
  response(7);
  expect(traffic()?.transactions).toBe(1);
});

test.each(["..", "X."])("a message whose rest %p comes later is one request", (rest) => {
  const { meters, meter, session, response, traffic } = fixture();
  const { fromClient } = session;
  session.fromClient = () => {};
  session.stream.hasPartialMessage = true;
  meter.fromClient(query);
  session.fromClient = fromClient;
  session.stream.hasPartialMessage = false;
  meter.fromClient(Buffer.from(rest));
  response(7);
  expect(traffic()).toMatchObject({ transactions: 1, queryMs: 10 });
  expect(Object.values(meters.totals().requests.counts).reduce((sum, count) => sum + count)).toBe(
    1,
  );
});

test("statistics of pools without clients are bounded, and totals do not decrease", () => {
  const meters = new Meters(() => 0);
  const app = { database: "app", user: "app" };
  const traffic = meters.of("app");
  meters.waitCounterOf(app)(1);
  for (let n = 0; n < UNUSED_MAX + 10; n++)
    meters.waitCounterOf({ database: `test_${n}`, user: "ci" })(1);
  for (let second = 0; second < 60; second++) meters.tick([app]);
  expect(meters.totals().pools.size).toBe(UNUSED_MAX + 1);
  expect([...meters.totals().pools.values()].at(-1)).toMatchObject(app);
  expect(meters.of("app")).toBe(traffic);
  expect(meters.totals().databases.has("test_9")).toBe(false);
  expect(meters.totals().databases.has("test_10")).toBe(true);
  expect(meters.totals().databases.get("(evicted)")?.waitMs).toBe(10);
});
