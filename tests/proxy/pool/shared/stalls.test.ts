/** A pool with stalled statements, in simulated time. */
import { expect, test } from "bun:test";
import * as fc from "fast-check";
import type { Borrower } from "../../../../proxy/pool/shared/borrower.ts";
import { ServerConnection } from "../../../../proxy/pool/shared/connections/server_connection.ts";
import { QueuePosition } from "../../../../proxy/pool/shared/queue/queue_position.ts";
import { ServerPool } from "../../../../proxy/pool/shared/server_pool.ts";
import type { Backend } from "../../../../proxy/server/backend.ts";
import { noSettings } from "../../../../proxy/server/session_settings.ts";

const STEP_MS = 10;
const SIZE = 8;

/** Each client repeats its statement, which takes `durationOf(sql)`; Infinity while it is blocked. */
function simulate(durationOf: (sql: string) => number, own = {}) {
  const limits = {
    ...{ size: SIZE, min: 0, reserve: 0, reserveAfterMs: 5000, stallReserve: 4 },
    ...{ baseSize: SIZE, totalSize: SIZE, stalledLoan: 0 },
    ...{ waitMs: 0, maxWaiting: 0, idleMs: 0, lifeMs: 0, checkMs: 0, ...own },
  };
  let [now, acquires, peak, opens] = [0, 0, 0, 0];
  const server = {
    checks: 0,
    evictions: 0,
    updateModel() {},
    respond: async () => {},
    errors: [] as string[],
  };
  const pool = new ServerPool({
    ...{ limits: () => limits, clock: () => now, check: async () => true, watch() {}, cancel() {} },
    ...{ isServing: () => true, keepsMin: () => false, isStandby: () => false },
    lockChecks: {
      withConnection: async (work) => await work({} as Backend),
      async cancelLockWaits(_, pids) {
        server.checks++;
        await server.respond();
        const blocked = clients.filter(
          (each) =>
            pids.includes(each.server?.backend.processId ?? 0) && durationOf(each.sql) === Infinity,
        );
        for (const client of blocked) client.isCanceled = true;
        return new Set(blocked.map((each) => each.server?.backend.processId ?? 0));
      },
      updateModel: async () => server.updateModel(),
      onEvicted: () => server.evictions++,
      onError: ({ message }) => server.errors.push(message),
    },
    async open() {
      const backend = {
        processId: ++opens,
        closed: false,
        parameters: new Map(),
        close: () => (backend.closed = true),
      };
      return new ServerConnection(backend as unknown as Backend, undefined, now);
    },
  });

  class Client implements Borrower {
    readonly settings = noSettings;
    readonly position = new QueuePosition();
    readonly statement = this;
    /** The number of statements in each transaction. Each releases its connection, as in a lazy block. */
    blockLength = 1;
    isWaiting = false;
    server: ServerConnection | undefined;
    sql: string;
    /** A block runs this statement first, which takes one step. */
    preamble: string | undefined;
    hasRunPreamble = false;
    isEvictable: boolean | undefined = true;
    isCanceled = false;
    evictions = 0;
    startedAt = 0;
    completed = 0;
    limit = Infinity;
    isOnlyBegin = false;
    errors: string[] = [];
    constructor(sql: string) {
      this.sql = sql;
    }
    get queryId() {
      if (this.isOnlyBegin) return undefined;
      return (this.hasRunPreamble ? this.sql : (this.preamble ?? this.sql)).replace(
        /= \d+/g,
        "= $",
      );
    }
    retryBegin() {
      this.isOnlyBegin = this.isWaiting = false;
      pool.cancelWait(this, { isRerouted: true });
    }
    evict() {}
    canReject() {
      return true;
    }
    onGranted(server: ServerConnection) {
      [this.isWaiting, this.server, this.startedAt] = [false, server, now];
      this.isOnlyBegin = false;
      server.acquireId = ++acquires;
    }
    refused({ detail }: Error & { detail?: string }) {
      this.isWaiting = false;
      this.errors.push(detail ?? "");
    }
    step() {
      const { server } = this;
      if (server !== undefined && this.preamble !== undefined && !this.hasRunPreamble)
        this.hasRunPreamble = true;
      else if (server !== undefined && this.isCanceled) {
        [this.server, this.isCanceled] = [undefined, false];
        this.evictions++;
        pool.release(server);
        this.step();
      } else if (server !== undefined && now - this.startedAt >= durationOf(this.sql)) {
        [this.server, this.hasRunPreamble] = [undefined, false];
        this.completed++;
        pool.release(server);
      } else if (server === undefined && !this.isWaiting && this.completed < this.limit) {
        const { completed, blockLength } = this;
        this.position.onRequest(Math.floor(completed / blockLength), blockLength > 1);
        const idle = pool.tryAcquire(this);
        this.isWaiting = true;
        if (idle === undefined) pool.wait(this);
        else this.onGranted(idle);
      }
    }
  }

  const clients: Client[] = [];
  return {
    pool,
    server,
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
        for (let turn = 0; turn < 8; turn++) await undefined;
        peak = Math.max(peak, pool.connections.size);
      }
    },
  };
}

const fewest = (clients: readonly { completed: number }[]) =>
  Math.min(...clients.map(({ completed }) => completed));

const cases: [cause: string, blocked: (n: number) => string, other: string][] = [
  ["a table lock", () => "SELECT * FROM orders WHERE id = 1", "SELECT * FROM users"],
  [
    "a table lock, with many statements",
    (n) => `SELECT c${n} FROM orders`,
    "UPDATE users SET a = 1",
  ],
  ["a lock on a joined table", (n) => `SELECT c${n % 3} FROM orders, users`, "TABLE users"],
  ["a lock that blocks writes", (n) => `UPDATE orders SET c${n} = 1`, "SELECT * FROM orders"],
  ["a row lock", () => "UPDATE orders SET a = 1 WHERE id = 1", "INSERT INTO orders VALUES (1)"],
  ["an advisory lock", () => "SELECT pg_advisory_xact_lock(1)", "SELECT 1"],
];

test.each(cases)(
  "other statements continue within three seconds of %s",
  async (_, blocked, other) => {
    let isBlocked = true;
    const scene = simulate((sql) => (isBlocked && sql !== other ? Infinity : STEP_MS));
    const victims = scene.start(40, blocked);
    await scene.pass(100);
    const others = scene.start(5, () => other);
    await scene.pass(3000);
    const before = fewest(others);
    await scene.pass(10_000);
    expect([before > 0, fewest(others) - before > 100]).toEqual([true, true]);
    expect([fewest(victims), scene.peak() <= SIZE + 4]).toEqual([0, true]);

    isBlocked = false;
    await scene.pass(500);
    expect(fewest(victims)).toBeGreaterThan(0);
    expect([scene.pool.stalls.isActive, scene.pool.connections.size]).toEqual([false, SIZE]);
  },
);

test("blocks that begin with the same statement are evicted where they wait", async () => {
  const scene = simulate((sql) => (sql === "TABLE users" ? STEP_MS : Infinity));
  const preamble = "SET LOCAL app.tenant = 1";
  scene.start(40, (n) => `TABLE orders${n % 10}`, { preamble });
  const others = scene.start(2, () => "TABLE users", { preamble });
  await scene.pass(5000);
  expect(fewest(others)).toBeGreaterThan(50);
});

test("a statement that cannot be evicted takes one connection of the reserve", async () => {
  const scene = simulate((sql) => (sql === "TABLE users" ? STEP_MS : Infinity));
  scene.start(SIZE, () => "TABLE orders");
  const calls = scene.start(10, () => "CALL checkout()", { isEvictable: false });
  const blocks = scene.start(10, () => "UPDATE orders SET n = 1", {
    preamble: "INSERT INTO audit DEFAULT VALUES",
    isEvictable: false,
  });
  const others = scene.start(1, () => "TABLE users");
  await scene.pass(5000);
  const running = (clients: typeof calls) => clients.filter(({ server }) => server).length;
  expect([running(calls), scene.server.checks]).toEqual([1, 0]);
  expect(running(blocks)).toBeLessThanOrEqual(1);
  expect(fewest(others)).toBeGreaterThan(100);
});

test("only statements on the reserve are evicted, less and less often", async () => {
  const scene = simulate(() => Infinity);
  const clients = scene.start(SIZE + 2, (n) => `TABLE orders${n}`);
  scene.start(1, () => "TABLE orders0");
  await scene.pass(20_000);
  expect(clients.map(({ evictions }) => evictions)).toEqual([...Array(SIZE).fill(0), 8, 8]);
});

test("a statement that met a short lock does not wait for the end of the long one", async () => {
  const locked = new Set(["TABLE orders", "DELETE FROM users WHERE id = 1"]);
  const scene = simulate((sql) => (locked.has(sql) ? Infinity : STEP_MS));
  scene.start(SIZE + 5, () => "TABLE orders");
  const first = scene.start(1, () => "DELETE FROM users WHERE id = 1");
  await scene.pass(10_000);
  const others = scene.start(1, () => "DELETE FROM users WHERE id = 2");
  await scene.pass(10_000);
  expect(fewest(others)).toBeGreaterThan(100);
  locked.delete("DELETE FROM users WHERE id = 1");
  await scene.pass(4500);
  expect(fewest(first)).toBeGreaterThan(0);
});

test("an eviction neither extends query_wait_timeout nor counts against max_waiting_clients", async () => {
  const scene = simulate(() => Infinity, { waitMs: 3000, maxWaiting: 2 });
  scene.start(SIZE, () => "TABLE orders");
  await scene.pass(100);
  const [evicted] = scene.start(1, () => "TABLE recent_orders");
  scene.start(5, () => "TABLE orders");
  await scene.pass(2900);
  expect([evicted?.errors, evicted?.evictions]).toEqual([[], 3]);
  await scene.pass(300);
  expect(evicted?.errors).toEqual([expect.stringContaining("stalled statements")]);
});

test("a connection gets no other statement while a lock check may cancel on it", async () => {
  let durationMs = 10_000;
  const scene = simulate((sql) => (sql === "TABLE users" ? durationMs : Infinity), {
    stallReserve: 1,
  });
  const response = Promise.withResolvers<void>();
  scene.server.respond = () => response.promise;
  scene.start(SIZE + 1, () => "TABLE orders");
  const users = scene.start(1, () => "TABLE users");
  await scene.pass(1200);
  durationMs = STEP_MS;
  await scene.pass(200);
  expect([scene.server.checks, fewest(users)]).toEqual([1, 1]);
  response.resolve();
  await scene.pass(200);
  expect(fewest(users)).toBeGreaterThan(1);
});

test("after a lock check without a response, the connections are not reused", async () => {
  const scene = simulate(() => Infinity);
  scene.server.respond = () => Promise.reject(new Error("no response"));
  const last = scene.start(SIZE + 2, (n) => `TABLE orders${n === SIZE ? "_view" : ""}`)[SIZE];
  await scene.pass(2000);
  expect([scene.server.errors, last?.server?.isOutdated]).toEqual([["no response"], true]);
});

test("a statement on the reserve is not evicted after its turn in the queue has come", async () => {
  let isBlocked = false;
  const scene = simulate((sql) => {
    if (sql === "TABLE first") return 2000;
    return sql === "TABLE late" && !isBlocked ? 60_000 : Infinity;
  });
  scene.start(1, () => "TABLE first", { limit: 1 });
  scene.start(SIZE - 1, () => "TABLE orders");
  const [late] = scene.start(1, () => "TABLE late");
  scene.start(5, () => "TABLE orders");
  await scene.pass(2500);
  isBlocked = true;
  await scene.pass(5000);
  expect([late?.server !== undefined, late?.evictions]).toEqual([true, 0]);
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
  ["many different short statements", 500, (n: number) => `SELECT c${n} FROM t${n}`],
  ["one long statement", 3000, () => "SELECT report()"],
])("a pool that is busy with %s does not grow, and serves in order", async (_, ms, sqlOf) => {
  const scene = simulate(() => ms);
  const clients = scene.start(4 * SIZE, sqlOf);
  await scene.pass(8.5 * ms);
  expect(scene.peak()).toBe(SIZE);
  expect(new Set(clients.map(({ completed }) => completed))).toEqual(new Set([2]));
});

test("many different slow statements leave the reserve to quick ones", async () => {
  const scene = simulate((sql) => (sql.includes("report") ? 3000 : STEP_MS));
  scene.start(40, (n) => `TABLE report${n % 20}`);
  await scene.pass(15_000);
  const others = scene.start(2, () => "TABLE users");
  await scene.pass(5000);
  expect(fewest(others)).toBeGreaterThan(200);
});

test("statements that never end leave part of the reserve to those known to be quick", async () => {
  const scene = simulate((sql) => (sql === "TABLE users" ? STEP_MS : Infinity));
  scene.start(SIZE, () => "TABLE orders");
  const others = scene.start(1, () => "TABLE users");
  await scene.pass(1500);
  scene.start(40, (n) => `CALL checkout${n}()`, { isEvictable: false });
  await scene.pass(2000);
  const before = fewest(others);
  await scene.pass(2000);
  expect(fewest(others) - before).toBeGreaterThan(50);
});

test("a read uses the reserve although slow statements read its table", async () => {
  const read = "SELECT id FROM orders";
  const scene = simulate((sql) =>
    sql === read ? STEP_MS : sql.includes("orders") ? Infinity : 2000,
  );
  scene.start(2, (n) => `SELECT sum(c${n}) FROM orders`);
  scene.start(16, (n) => `TABLE report${n}`);
  await scene.pass(5000);
  const readers = scene.start(1, () => read);
  await scene.pass(3000);
  expect(fewest(readers)).toBeGreaterThan(50);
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
      let isLocked = true;
      const durationOf = (sql: string) =>
        isLocked && sql.includes("t0") ? Infinity : Number(sql.split("=")[1]);
      const scene = simulate(durationOf, { size: 4, reserve, reserveAfterMs: 2000, stallReserve });
      const clients = [];
      for (const { afterMs, column, table, durationMs } of statements) {
        await scene.pass(afterMs);
        const sql = `SELECT c${column} FROM t${table} WHERE ms = ${durationMs}`;
        clients.push(...scene.start(1, () => sql, { limit: 1 }));
      }
      await scene.pass(3000);
      isLocked = false;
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
  const blocks = scene.start(1, () => "TABLE orders", { isOnlyBegin: true });
  scene.start(3 * SIZE, () => "TABLE orders");
  await scene.pass(4100);
  expect(fewest(blocks)).toBe(1);
});

test("the statements of a transaction wait for one turn in the queue", async () => {
  const scene = simulate((sql) => (sql === "TABLE users" ? STEP_MS : 200), { stallReserve: 0 });
  for (let n = 0; n < 5 * SIZE; n++) {
    scene.start(1, () => "TABLE orders");
    await scene.pass(30);
  }
  const block = scene.start(1, () => "TABLE users", { blockLength: 10, limit: 20 });
  await scene.pass(1600);
  expect(fewest(block)).toBe(10);
});

test("transactions that never end do not starve new ones", async () => {
  const scene = simulate(() => 100, { stallReserve: 0 });
  scene.start(3 * SIZE, () => "TABLE orders", { blockLength: Infinity });
  await scene.pass(1000);
  const others = scene.start(2, () => "TABLE users");
  await scene.pass(20_000);
  expect(fewest(others)).toBeGreaterThanOrEqual(3);
});

test("query_wait_timeout applies to each statement of a transaction", async () => {
  let isBlocked = false;
  const scene = simulate(() => (isBlocked ? Infinity : 100), { waitMs: 1000, stallReserve: 0 });
  scene.start(SIZE + 2, () => "TABLE orders");
  const [block] = scene.start(1, () => "TABLE users", { blockLength: Infinity });
  await scene.pass(1500);
  expect([block?.errors, (block?.completed ?? 0) > 5]).toEqual([[], true]);
  while (block?.server === undefined) await scene.pass(STEP_MS);
  while (block.server !== undefined) await scene.pass(STEP_MS);
  isBlocked = true;
  await scene.pass(900);
  expect(block.errors).toEqual([]);
  await scene.pass(300);
  expect(block.errors).toHaveLength(1);
});

test("a statement is not evicted until the model of the catalogs is current", async () => {
  const scene = simulate(() => Infinity);
  scene.start(SIZE + 1, () => "TABLE orders");
  const [victim] = scene.start(1, () => "TABLE recent_orders", { isEvictable: undefined });
  await scene.pass(1200);
  expect([victim?.server !== undefined, scene.server.checks]).toEqual([true, 0]);
  scene.server.updateModel = () => Object.assign(victim ?? {}, { isEvictable: true });
  await scene.pass(500);
  expect([victim?.evictions, scene.server.evictions]).toEqual([1, 1]);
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
