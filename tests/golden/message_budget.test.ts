/** Memory for large messages of waiting clients. */
import { expect, test } from "bun:test";
import { MessageBudget } from "../../proxy/session/handler/message_budget.ts";
import { bind, execute, parse, sync } from "../cluster/harness/messages.ts";
import { cString, frame } from "../cluster/harness/raw_peer.ts";
import { Fixture } from "./fixture.ts";

const CHUNK_SIZE = 32 * 1024;
const BUDGET = 500_000;
const digits = "7".repeat(10 * CHUNK_SIZE);
const query = (sql: string) => frame("Q", cString(sql));
const requests = {
  Query: [query(`SELECT ${digits}`)],
  Parse: [parse("", `SELECT ${digits}`), bind(""), execute(), sync],
  Bind: [bind("s", [digits]), execute(), sync],
};
const kinds = Object.keys(requests) as (keyof typeof requests)[];

class WaitingClient {
  readonly fixture: Fixture;
  unread: Buffer;

  constructor(messageBudget: MessageBudget, kind: keyof typeof requests) {
    this.fixture = new Fixture({ nodes: 1, shares: true, messageBudget });
    this.fixture.send(Buffer.concat([parse("s", "SELECT $1"), sync]));
    this.fixture.settle();
    this.setFull(true);
    this.unread = Buffer.concat(requests[kind]);
    this.send();
  }

  setFull(isFull: boolean) {
    this.fixture.mockLeases?.setFull(isFull, this.fixture.session);
  }

  /** Sends until the socket is paused. */
  send(chunks = Infinity) {
    for (let n = 0; n < chunks && this.unread.length > 0 && !this.fixture.client.paused; n++) {
      this.fixture.send(this.unread.subarray(0, CHUNK_SIZE));
      this.unread = this.unread.subarray(CHUNK_SIZE);
      this.fixture.settle();
    }
  }

  get output() {
    return Buffer.from(this.fixture.seen).toString("latin1");
  }
}

test.each(kinds)("a %s beyond the budget is read only with a connection", (kind) => {
  const budget = new MessageBudget(BUDGET);
  const [first, second] = [new WaitingClient(budget, kind), new WaitingClient(budget, kind)];
  expect(first.unread.length).toBe(0);
  expect(second.unread.length).toBeGreaterThan(digits.length - 2 * CHUNK_SIZE);
  // The second does not wait for the first to release the budget.
  for (const client of [second, first]) {
    client.setFull(false);
    client.send();
    client.fixture.settle();
    expect(client.output.includes(digits)).toBe(true);
    expect(client.fixture.session.busy).toBe(false);
  }
  expect(budget.freeBytes).toBe(BUDGET);
});

test("a client keeps the connection that it has waited for until its message is complete", () => {
  const budget = new MessageBudget(BUDGET);
  const [first, second] = [new WaitingClient(budget, "Query"), new WaitingClient(budget, "Query")];
  first.fixture.session.end({ kind: "broken", reason: "disconnect" });
  expect(budget.freeBytes).toBe(BUDGET);
  second.setFull(false);
  second.send(1);
  expect(second.fixture.session.busy).toBe(true);
});

test.each(kinds.flatMap((kind) => [0, BUDGET].map((bytes) => [kind, bytes] as const)))(
  "a waiting %s can be cancelled with a budget of %d bytes",
  (kind, bytes) => {
    const budget = new MessageBudget(bytes);
    const client = new WaitingClient(budget, kind);
    expect(client.fixture.session.cancelWaiting()).toBe(true);
    expect(budget.freeBytes).toBe(bytes);
    client.setFull(false);
    client.unread = Buffer.concat([client.unread, query("SELECT 4711")]);
    client.send();
    expect(client.output).toMatch(/C57014.*4711/s);
    expect(client.output.includes(digits)).toBe(false);
  },
);
