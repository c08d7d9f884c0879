/** A pool with stalled statements, in simulated time. */
import { expect, test } from "bun:test";
import * as fc from "fast-check";
import type { Borrower } from "../../../../proxy/pool/shared/borrower.ts";
import { ServerConnection } from "../../../../proxy/pool/shared/connections/server_connection.ts";
import { ServerPool } from "../../../../proxy/pool/shared/server_pool.ts";
import type { Backend } from "../../../../proxy/server/backend.ts";
import { noSettings } from "../../../../proxy/server/session_settings.ts";
import { parser } from "../../../golden/fixture.ts";

const STEP_MS = 10;
const SIZE = 8;

/** Each client repeats its statement, which takes `durationOf(sql)`; Infinity while it is blocked. */
function simulate(durationOf: (sql: string) => number, own = {}) {
  const limits = {
    ...{ size: SIZE, min: 0, reserve: 0, reserveAfterMs: 5000, stallReserve: 4 },
    ...{ waitMs: 0, maxWaiting: 0, idleMs: 0, lifeMs: 0, checkMs: 0, ...own },
  };
  let [now, acquires, peak] = [0, 0, 0];
  const pool = new ServerPool({
    ...{ limits: () => limits, clock: () => now, check: async () => true, watch() {}, cancel() {} },
    ...{ isServing: () => true, keepsMin: () => false, isStandby: () => false },
    async open() {
      const backend = {
        closed: false,
        parameters: new Map(),
        close: () => (backend.closed = true),
      };
      return new ServerConnection(backend as unknown as Backend, undefined, now);
    },
  });

  class Client implements Borrower {
    readonly settings = noSettings;
    readonly holdsOther = false;
    awaitedPool: ServerPool | undefined;
    server: ServerConnection | undefined;
    readonly sql: string;
    startedAt = 0;
    completed = 0;
    limit = Infinity;
    awaitsBegin = false;
    errors: string[] = [];
    constructor(sql: string) {
      this.sql = sql;
    }
    get statement() {
      return this.awaitsBegin ? undefined : parser.analysis(this.sql);
    }
    retryBegin() {
      [this.awaitsBegin, this.awaitedPool] = [false, undefined];
      pool.cancelWait(this, { isRerouted: true });
    }
    canReject() {
      return true;
    }
    onGranted(server: ServerConnection) {
      [this.awaitedPool, this.server, this.startedAt] = [undefined, server, now];
      this.awaitsBegin = false;
      server.acquireId = ++acquires;
    }
    refused({ detail }: Error & { detail?: string }) {
      this.awaitedPool = undefined;
      this.errors.push(detail ?? "");
    }
    step() {
      const { server } = this;
      if (server !== undefined && now - this.startedAt >= durationOf(this.sql)) {
        this.server = undefined;
        this.completed++;
        pool.release(server);
      } else if (
        server === undefined &&
        this.awaitedPool === undefined &&
        this.completed < this.limit
      ) {
        const idle = pool.tryAcquire(this);
        this.awaitedPool = pool;
        if (idle === undefined) pool.wait(this);
        else this.onGranted(idle);
      }
    }
  }

  const clients: Client[] = [];
  return {
    pool,
    peak: () => peak,
    start(count: number, sqlOf: (n: number) => string, fields: Partial<Client> = {}) {
      const added = Array.from({ length: count }, (_, n) =>
        Object.assign(new Client(sqlOf(n)), fields),
      );
      clients.push(...added);
      return added;
    },
    async pass(ms: number) {
      for (const end = now + ms; now < end; now += STEP_MS) {
        for (const client of clients) client.step();
        if (now % 70 === 0) pool.checkTimeouts();
        for (let turn = 0; turn < 4; turn++) await undefined;
        peak = Math.max(peak, pool.connections.size);
      }
    },
  };
}

const fewest = (clients: readonly { completed: number }[]) =>
  Math.min(...clients.map(({ completed }) => completed));

const cases: [cause: string, blocked: (n: number) => string, other: string][] = [
  ["a table lock", () => "SELECT * FROM orders WHERE id = 1", "SELECT * FROM users"],
  ["a table lock, with many kinds", (n) => `SELECT c${n} FROM orders`, "UPDATE users SET a = 1"],
  ["a lock on a joined table", (n) => `SELECT c${n % 3} FROM orders, users`, "TABLE users"],
  ["a lock that blocks writes", (n) => `UPDATE orders SET c${n} = 1`, "SELECT * FROM orders"],
  ["a row lock", () => "UPDATE orders SET a = 1 WHERE id = 1", "INSERT INTO orders VALUES (1)"],
  ["an advisory lock", () => "SELECT pg_advisory_xact_lock(1)", "SELECT 1"],
];

test.each(cases)(
  "other statements continue within two seconds of %s",
  async (_, blocked, other) => {
    let isBlocked = true;
    const scene = simulate((sql) => (isBlocked && sql !== other ? Infinity : STEP_MS));
    const victims = scene.start(40, blocked);
    await scene.pass(100);
    const others = scene.start(5, () => other);
    await scene.pass(2000);
    const before = fewest(others);
    await scene.pass(10_000);
    expect([before > 0, fewest(others) - before > 100]).toEqual([true, true]);
    expect([fewest(victims), scene.peak() <= SIZE + 4]).toEqual([0, true]);

    isBlocked = false;
    await scene.pass(500);
    expect(fewest(victims)).toBeGreaterThan(0);
    expect([scene.pool.stalls.stalledCount, scene.pool.connections.size]).toEqual([0, SIZE]);
  },
);

test("a kind that already waits on the server gets no trial in the reserve", async () => {
  const scene = simulate((sql) => (sql === "TABLE users" ? 400 : Infinity));
  scene.start(SIZE / 2, () => "TABLE parent");
  const others = scene.start(SIZE / 2, () => "TABLE users");
  // Four of these start after 400 ms, so they are not stalled yet when the reserve is activated.
  scene.start(20, (n) => `INSERT INTO child_${n % 4} VALUES (1)`);
  await scene.pass(4000);
  expect(fewest(others)).toBeGreaterThan(3);
  expect(scene.pool.stalls.stalledCount).toBe(SIZE);
});

test("a slow query keeps the normal pool, and others on its table get the reserve", async () => {
  const scene = simulate((sql) => (sql.includes("note") ? 1500 : STEP_MS));
  const slow = scene.start(40, () => "SELECT * FROM orders WHERE note = 'a'");
  const others = scene.start(3, () => "SELECT * FROM orders WHERE id = 1");
  await scene.pass(16_000);
  expect(fewest(others)).toBeGreaterThan(300);
  expect(fewest(slow)).toBe(2);
});

test.each([
  ["short statements of many kinds", 500, (n: number) => `SELECT c${n} FROM t${n}`],
  ["long statements of one kind", 3000, () => "SELECT report()"],
])("a pool that is busy with %s does not grow, and serves in order", async (_, ms, sqlOf) => {
  const scene = simulate(() => ms);
  const clients = scene.start(4 * SIZE, sqlOf);
  await scene.pass(8.5 * ms);
  expect(scene.peak()).toBe(SIZE);
  expect(new Set(clients.map(({ completed }) => completed))).toEqual(new Set([2]));
});

test("slow statements of many kinds leave the reserve to quick ones", async () => {
  const scene = simulate((sql) => (sql.includes("report") ? 3000 : STEP_MS));
  scene.start(40, (n) => `TABLE report${n % 20}`);
  await scene.pass(15_000);
  const others = scene.start(2, () => "TABLE users");
  await scene.pass(5000);
  expect(fewest(others)).toBeGreaterThan(200);
});

test("a read of a table with two slow kinds waits its turn once, and then uses the reserve", async () => {
  const read = "SELECT id FROM orders";
  const scene = simulate((sql) =>
    sql === read ? STEP_MS : sql.includes("orders") ? Infinity : 2000,
  );
  scene.start(2, (n) => `SELECT sum(c${n}) FROM orders`);
  scene.start(16, (n) => `TABLE report${n}`);
  await scene.pass(5000);
  const readers = scene.start(1, () => read);
  await scene.pass(8000);
  expect(fewest(readers)).toBeGreaterThan(100);
});

test("no statement starts later than it would without the reserve", async () => {
  const arrival = fc.record({
    afterMs: fc.constantFrom(0, 0, 0, 50, 400),
    column: fc.nat(2),
    table: fc.nat(2),
    durationMs: fc.constantFrom(STEP_MS, 400, 1500, 4000),
  });
  const arrivals = fc.array(arrival, { minLength: 20, maxLength: 40 });
  const property = fc.asyncProperty(arrivals, fc.nat(2), async (statements, reserve) => {
    async function startTimes(stallReserve: number) {
      const durationOf = (sql: string) => Number(sql.split("=")[1]);
      const scene = simulate(durationOf, { size: 4, reserve, reserveAfterMs: 2000, stallReserve });
      const clients = [];
      for (const { afterMs, column, table, durationMs } of statements) {
        await scene.pass(afterMs);
        const sql = `SELECT c${column} FROM t${table} WHERE ms = ${durationMs}`;
        clients.push(...scene.start(1, () => sql, { limit: 1 }));
      }
      while (fewest(clients) === 0) await scene.pass(1000);
      expect(scene.peak()).toBeLessThanOrEqual(4 + reserve + stallReserve);
      return clients.map(({ startedAt }) => startedAt);
    }
    const [without, withReserve] = [await startTimes(0), await startTimes(2)];
    const delays = withReserve.map((at, n) => at - (without[n] as number));
    // Within a step, the order of the clients decides whether a release is seen.
    expect(Math.max(...delays)).toBeLessThanOrEqual(STEP_MS);
  });
  await fc.assert(property, { numRuns: 40 });
});

test("a transaction keeps its place in the queue when its BEGIN is deferred", async () => {
  const scene = simulate(() => 2000);
  scene.start(SIZE, () => "TABLE orders");
  const blocks = scene.start(1, () => "TABLE orders", { awaitsBegin: true });
  scene.start(3 * SIZE, () => "TABLE orders");
  await scene.pass(4100);
  expect(fewest(blocks)).toBe(1);
});

test("stalled statements that reach max_waiting_clients do not displace quick ones", async () => {
  const scene = simulate((sql) => (sql === "TABLE users" ? STEP_MS : Infinity), { maxWaiting: 6 });
  const victims = scene.start(SIZE + 7, () => "TABLE orders");
  await scene.pass(1000);
  scene.start(1, () => "TABLE users");
  await scene.pass(100);
  const others = scene.start(5, () => "TABLE users");
  await scene.pass(1000);
  expect(others.flatMap(({ errors }) => errors)).toEqual([]);
  expect(victims.some(({ errors }) => errors.length > 0)).toBe(true);
  expect(fewest(others)).toBeGreaterThan(10);
});

test("without a reserve the pool does not grow", async () => {
  const scene = simulate((sql) => (sql === "SELECT 1" ? STEP_MS : Infinity), { stallReserve: 0 });
  scene.start(40, () => "TABLE orders");
  scene.start(1, () => "SELECT 1");
  await scene.pass(5000);
  expect([scene.peak(), scene.pool.waiters.count]).toEqual([SIZE, 33]);
});

test("a statement that waits behind stalled ones can time out or be canceled", async () => {
  const scene = simulate(() => Infinity, { waitMs: 3000 });
  const [canceled, last] = scene.start(SIZE + 2, () => "TABLE orders").slice(SIZE);
  await scene.pass(2000);
  expect([scene.pool.waiters.count, scene.pool.waiters.since]).toEqual([2, 0]);
  scene.pool.cancelWait(canceled as Borrower);
  await scene.pass(1100);
  expect([canceled?.errors, last?.errors]).toEqual([
    [],
    [expect.stringContaining("stalled statements")],
  ]);
});
