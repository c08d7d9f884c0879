/** Large unnamed statements beyond the budget are discarded, but not while a Bind is likely. */
import { expect, test } from "bun:test";
import { UnnamedBudget } from "../../proxy/session/handler/unnamed_budget.ts";
import { bind, execute, parse, sync } from "../cluster/harness/messages.ts";
import { cString, frame } from "../cluster/harness/raw_peer.ts";
import { Fixture } from "./fixture.ts";

const SIZE = 100_000;
const large = parse("", `SELECT ${"7".repeat(SIZE)}`);
const run = [bind(""), execute(), sync];
const query = (sql: string) => frame("Q", cString(sql));

class Client {
  readonly fixture: Fixture;

  constructor(unnamedBudget: UnnamedBudget, ...messages: Buffer[]) {
    this.fixture = new Fixture({ nodes: 1, shares: true, unnamedBudget });
    this.send(...messages);
  }

  /** Returns whether the client would keep its connection afterward. */
  send(...messages: Buffer[]): boolean {
    this.fixture.send(Buffer.concat(messages));
    this.fixture.settle();
    return this.keepsConnection;
  }

  get keepsConnection(): boolean {
    return this.fixture.session.requests.delaysRelease?.() === true;
  }

  canBind(): boolean {
    this.send(...run);
    return !Buffer.from(this.fixture.seen).includes("C26000");
  }
}

test("the least recently used statement is discarded, and only beyond the budget", () => {
  const budget = new UnnamedBudget(2.5 * SIZE);
  const [first, second] = [new Client(budget, large, ...run), new Client(budget, large, ...run)];
  budget.tick(60_000);
  expect(first.canBind()).toBe(true);
  budget.tick(60_000);
  const third = new Client(budget, large, ...run);
  expect(third.keepsConnection).toBe(false);
  expect([first, second, third].map((client) => client.canBind())).toEqual([true, false, true]);
});

test.each([
  ["an executed statement", [large, ...run], 500],
  ["a statement without a Bind", [large, sync], 5000],
])("%s beyond the budget keeps its connection for the grace period", (_, messages, graceMs) => {
  const budget = new UnnamedBudget(0);
  const [early, late] = [new Client(budget, ...messages), new Client(budget, ...messages)];
  budget.tick(graceMs - 1);
  expect(late.keepsConnection).toBe(true);
  expect(early.canBind()).toBe(true);
  budget.tick(1);
  expect(late.keepsConnection).toBe(false);
  expect(late.canBind()).toBe(false);
});

test("a client that keeps binding keeps its statement", () => {
  const budget = new UnnamedBudget(0);
  const client = new Client(budget, large, ...run);
  for (let count = 0; count < 20; count++) {
    budget.tick(400);
    expect(client.canBind()).toBe(true);
  }
});

test("other statements do not extend the grace period", () => {
  const budget = new UnnamedBudget(0);
  const client = new Client(budget, parse("s", "SELECT 1"), large, ...run);
  for (let count = 0; count < 2; count++) {
    client.send(bind("s"), execute(), sync);
    budget.tick(400);
  }
  expect(client.canBind()).toBe(false);
});

test("a statement is not discarded in a transaction block", () => {
  const budget = new UnnamedBudget(0);
  const client = new Client(budget, query("BEGIN"));
  client.send(large, ...run);
  budget.tick(60_000);
  expect(client.canBind()).toBe(true);
});

test("small statements and disconnected clients do not count", () => {
  const budget = new UnnamedBudget(0);
  const client = new Client(budget, large, ...run);
  expect(client.send(parse("", "SELECT 1"), ...run)).toBe(false);
  budget.tick(60_000);
  expect(client.canBind()).toBe(true);
  expect(client.send(large, ...run)).toBe(true);
  client.fixture.send(frame("X"));
  expect(budget.trim()).toBe(true);
});
