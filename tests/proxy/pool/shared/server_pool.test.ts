/** Connection assignment and pool growth. */
import { expect, test } from "bun:test";
import { BackendRefused } from "../../../../core/auth/client.ts";
import { errorResponse } from "../../../../core/wire/backend.ts";
import type { Borrower, BorrowerStatement } from "../../../../proxy/pool/shared/borrower.ts";
import {
  type ClientAffinity,
  ServerConnection,
} from "../../../../proxy/pool/shared/connections/server_connection.ts";
import { CURRVAL_PIN_MS } from "../../../../proxy/pool/shared/lease/currval_pin.ts";
import type { PoolLimits } from "../../../../proxy/pool/shared/pool_limits.ts";
import { AcquireTimeout } from "../../../../proxy/pool/shared/queue/acquire_errors.ts";
import { ServerPool } from "../../../../proxy/pool/shared/server_pool.ts";
import type { LockChecks } from "../../../../proxy/pool/shared/stalls/lock_evictor.ts";
import type { Backend } from "../../../../proxy/server/backend.ts";
import { noSettings, settingsOf } from "../../../../proxy/server/session_settings.ts";
import { parser } from "../../../golden/fixture.ts";
import { LeaseFixture, primary } from "./lease/lease_fixture.ts";

const limits: PoolLimits = {
  size: 2,
  baseSize: 2,
  totalSize: 2,
  stalledLoan: 0,
  min: 0,
  reserve: 0,
  reserveAfterMs: 5000,
  stallReserve: 0,
  waitMs: 10_000,
  maxWaiting: 0,
  idleMs: 60_000,
  lifeMs: 0,
  checkMs: 0,
};

class Fixture {
  now = 0;
  opened = 0;
  timeouts = 0;
  isServing = true;
  keepsMin = true;
  fails: Error | undefined;
  readonly pool: ServerPool;

  constructor(own: Partial<PoolLimits> = {}) {
    this.pool = new ServerPool({
      check: async () => true,
      limits: () => ({ ...limits, baseSize: own.size ?? limits.size, ...own }),
      clock: () => this.now,
      onWaitEnded: (_, failure) => {
        if (failure === "timeouts") this.timeouts++;
      },
      isServing: () => this.isServing,
      keepsMin: () => this.keepsMin,
      isStandby: () => false,
      watch: () => {},
      cancel: () => {},
      lockChecks: {} as LockChecks,
      open: async () => {
        if (this.fails !== undefined) throw this.fails;
        this.opened++;
        const close = () => Object.assign(backend, { closed: true });
        const backend: object = {
          closed: false,
          mayBeCancelled: false,
          parameters: new Map(),
          conn: { resume() {} },
          close,
        };
        return new ServerConnection(backend as unknown as Backend, undefined, this.now);
      },
    });
  }
}

class Client implements Borrower {
  settings = noSettings;
  server: ServerConnection | undefined;
  error: Error | undefined;

  ask(pool: ServerPool): this {
    this.server = pool.tryAcquire(this);
    if (this.server === undefined) pool.wait(this);
    return this;
  }
  onGranted(server: ServerConnection): void {
    this.server = server;
  }
  refused(error: Error): void {
    this.error = error;
  }
}

const clientWith = (own: Partial<ClientAffinity>) =>
  Object.assign(new Client(), {
    affinity: {
      ...{ clientId: 1, connectedAt: 0, preferredAcquireId: undefined, needsPreferred: false },
      compatibilityOf: () => "compatible" as const,
      ...own,
    },
  });

/** Completes all pending connection attempts. */
const settle = () => new Promise((resolve) => setImmediate(resolve));

test("a poll neither enlarges the pool nor changes which connection is next", async () => {
  const { pool } = new Fixture();
  const poll = () => Object.assign(new Client(), { isPoll: true }).ask(pool);
  const first = new Client().ask(pool);
  await settle();
  const only = first.server as ServerConnection;
  pool.release(only);
  poll();
  const waiter = new Client().ask(pool);
  await settle();
  pool.release(only);
  expect([pool.connections.size, waiter.server === only]).toEqual([1, true]);

  const second = new Client().ask(pool);
  await settle();
  for (const server of [second.server, only]) pool.release(server as ServerConnection);
  const { server: polled } = poll();
  expect(polled === second.server).toBe(true);
  pool.release(polled as ServerConnection);
  expect(new Client().ask(pool).server === only).toBe(true);
});

/** Fills the pool with idle connections, and returns a client with which none of them is compatible. */
async function incompatibleClientOf({ pool }: Fixture, count: number) {
  const clients = Array.from({ length: count }, () => new Client().ask(pool));
  await settle();
  const incompatible = clients.map(({ server }) => server as ServerConnection);
  for (const server of incompatible) pool.release(server);
  const compatibilityOf = (server: ServerConnection) =>
    incompatible.includes(server) ? "incompatible" : "compatible";
  return { incompatible, client: clientWith({ compatibilityOf }) };
}

test.each([1, 4])("a pool of %d replaces one incompatible connection", async (size) => {
  const fixture = new Fixture({ size });
  const { client, incompatible } = await incompatibleClientOf(fixture, size);
  client.ask(fixture.pool);
  await settle();
  expect(incompatible).not.toContain(client.server);
  expect([client.server !== undefined, fixture.pool.connections.size, fixture.opened]).toEqual([
    true,
    size,
    size + 1,
  ]);
});

test.each([
  ["28P01", 1, 1],
  ["28P01", 4, 3],
  ["53300", 1, 1],
  ["53300", 4, 2],
])("after error %s, a pool of %d keeps %d connections and uses them", async (code, size, kept) => {
  const fixture = new Fixture({ size });
  const { pool } = fixture;
  const { client, incompatible } = await incompatibleClientOf(fixture, size);
  fixture.fails = new BackendRefused(
    "",
    "",
    errorResponse({ severity: "FATAL", code, message: "" }),
  );
  client.ask(pool);
  for (let second = 0; second < 4; second++) {
    await settle();
    fixture.now += 1000;
    pool.tick();
  }
  await settle();
  expect([client.error, pool.connections.size]).toEqual([undefined, kept]);
  expect(incompatible).toContain(client.server as ServerConnection);
});

test("the pool respects its size and serves clients in FIFO order", async () => {
  const { pool } = new Fixture();
  const clients = [1, 2, 3, 4].map(() => new Client().ask(pool));
  await settle();
  const [first, , third, fourth] = clients;
  expect(clients.map(({ server }) => server !== undefined)).toEqual([true, true, false, false]);
  pool.release(first?.server as ServerConnection);
  expect([third?.server !== undefined, fourth?.server !== undefined]).toEqual([true, false]);
  expect(new Client().ask(pool).server).toBeUndefined();
});

test.each([
  [0, 16],
  [100, 0],
])("after %d ms, %d waiters with matching settings overtake the first", async (ms, count) => {
  const fixture = new Fixture({ size: 1 });
  const { pool } = fixture;
  const holder = new Client().ask(pool);
  await settle();
  const first = new Client();
  first.settings = settingsOf(new Map([["search_path", "tenant"]]));
  first.ask(pool);
  const others = Array.from({ length: 30 }, () => new Client().ask(pool));
  fixture.now += ms;
  for (let n = 0; n <= count; n++) pool.release(holder.server as ServerConnection);
  expect(first.server).toBe(holder.server);
  expect(others.filter(({ server }) => server !== undefined)).toHaveLength(count);
});

test("waiters with priority go first, and alternate with the others", async () => {
  const { pool } = new Fixture({ size: 1 });
  const holder = new Client().ask(pool);
  await settle();
  const waiters = [false, false, true, true].map((hasPriority) =>
    Object.assign(new Client(), { hasPriority }).ask(pool),
  );
  for (const next of [2, 0, 3, 1]) {
    pool.release(holder.server as ServerConnection);
    expect(waiters[next]?.server).toBe(holder.server);
  }
});

test("an expired pin is not repeated until the client calls lastval()", async () => {
  const fixture = new Fixture({ size: 1 });
  const { pool } = fixture;
  const first = new Client().ask(pool);
  await settle();
  pool.release(first.server as ServerConnection);
  const { leases } = new LeaseFixture({ poolOf: () => pool });
  leases.state.pool.nodeOf(primary).currvalUsage.onCall("events", fixture.now);
  const { lease } = leases.open(primary);
  const run = (sql: string) => leases.onStatement(primary, "", parser.analysis(sql), sql);
  const isPinnedAfterInsert = (table: string) => {
    fixture.now += CURRVAL_PIN_MS;
    expect(lease.acquire()).toBe(true);
    run(`INSERT INTO ${table} VALUES (1)`);
    lease.release();
    return pool.connections.idleCount === 0;
  };
  expect(["events", "events", "orders"].map(isPinnedAfterInsert)).toEqual([true, false, true]);
  lease.borrower.currvalPin.beforeCall();
  lease.setup.beforeCurrval();
  run("SELECT lastval()");
  expect(isPinnedAfterInsert("events")).toBe(true);
  lease.end();
});

/** A client needs its last connection for currval(), but an internal query holds it. */
async function pinnedWaiter() {
  const fixture = new Fixture({ size: 1 });
  const { pool } = fixture;
  const internal = Object.assign(new Client(), { isInternal: true }).ask(pool);
  await settle();
  const server = internal.server as ServerConnection;
  server.acquireId = 7;
  const earlier = new Client().ask(pool);
  const client = clientWith({ preferredAcquireId: 7, needsPreferred: true }).ask(pool);
  expect([...pool.connections.pins.reasonsOf(1)]).toEqual(["currval"]);
  return { pool, server, earlier, client };
}

test("a pinned connection passes from an internal query to its client, ahead of the queue", async () => {
  const { pool, server, earlier, client } = await pinnedWaiter();
  pool.release(server);
  expect([client.server === server, earlier.server]).toEqual([true, undefined]);
  expect([...pool.connections.pins.reasonsOf(1)]).toEqual([]);
});

test("canceling the wait removes the pin", async () => {
  const { pool, server, earlier, client } = await pinnedWaiter();
  pool.cancelWait(client);
  pool.release(server);
  expect([client.server, earlier.server === server]).toEqual([undefined, true]);
});

test("a client joins the queue when its pinned connection is closed", async () => {
  const { pool, server, earlier, client } = await pinnedWaiter();
  pool.closer.drop(server);
  await settle();
  pool.release(earlier.server as ServerConnection);
  expect(client.server).toBe(earlier.server as ServerConnection);
});

test("a client is served when a login replaces its pinned connection", async () => {
  const { pool, server, client } = await pinnedWaiter();
  const opened = new ServerConnection({ ...server.backend } as Backend, undefined, 0);
  pool.growth.replace(server, opened);
  pool.release(opened);
  expect(client.server).toBe(opened);
});

test("a client without a connection may get one to a server that was restarted", async () => {
  const { pool } = new Fixture();
  const before = pool.connections.newest;
  const client = new Client().ask(pool);
  await settle();
  const opened = pool.connections.newest;
  expect(opened).not.toBe(before);
  pool.release(client.server as ServerConnection);
  expect(new Client().ask(pool).server).toBe(client.server);
  expect(pool.connections.newest).toBe(opened);
  pool.recycle();
  new Client().ask(pool);
  await settle();
  expect(pool.connections.newest).not.toBe(opened);
});

test("a connection with matching settings is preferred", async () => {
  const { pool } = new Fixture();
  const clients = [new Client().ask(pool), new Client().ask(pool)];
  await settle();
  const special = settingsOf(new Map([["a", "1"]]));
  const [one, two] = clients.map(({ server }) => server as ServerConnection);
  one?.state.assumeSettings(special);
  pool.release(one as ServerConnection);
  pool.release(two as ServerConnection);
  const client = new Client();
  client.settings = special;
  expect(client.ask(pool).server).toBe(one as ServerConnection);
});

test("the reserve pool is used before a wait times out", async () => {
  const fixture = new Fixture({ size: 1, reserve: 1 });
  const { pool } = fixture;
  const [, second, third] = [1, 2, 3].map(() => new Client().ask(pool));
  await settle();
  fixture.now = 5000;
  pool.tick();
  await settle();
  expect(second?.server).toBeDefined();
  fixture.now = 10_000;
  pool.tick();
  expect(third?.error).toBeInstanceOf(AcquireTimeout);
  expect(fixture.timeouts).toBe(1);
});

test("the reserve and the minimum are each opened concurrently", async () => {
  const fixture = new Fixture({ size: 1, reserve: 4 });
  const clients = [1, 2, 3, 4].map(() => new Client().ask(fixture.pool));
  await settle();
  fixture.now = 5000;
  fixture.pool.tick();
  await settle();
  expect(clients.filter(({ server }) => server !== undefined)).toHaveLength(4);
  expect(fixture.opened).toBe(4);
  const { pool } = new Fixture({ size: 5, min: 3 });
  pool.tick();
  expect(pool.connections.size).toBe(3);
});

test("a full server is retried without rejecting clients", async () => {
  const fixture = new Fixture();
  const message = "sorry, too many clients already";
  const response = errorResponse({ severity: "FATAL", code: "53300", message });
  fixture.fails = new BackendRefused("refused", message, response);
  const client = new Client().ask(fixture.pool);
  await settle();
  expect(client.error).toBeUndefined();
  new Client().ask(fixture.pool);
  expect(fixture.pool.connections.isConnecting).toBe(false);
  fixture.fails = undefined;
  fixture.pool.tick();
  await settle();
  expect(client.server).toBeDefined();
});

test("an unreachable server fails all waiters immediately", async () => {
  const fixture = new Fixture();
  fixture.fails = new Error("no route");
  const clients = [1, 2, 3].map(() => new Client().ask(fixture.pool));
  await settle();
  expect(clients.map(({ error }) => error?.message)).toEqual(Array(3).fill("no route"));
  expect(fixture.pool.isEmpty).toBe(true);
});

test("a connection beyond the pool's size is closed when it is released", async () => {
  const fixture = new Fixture({ size: 1 });
  const { pool } = fixture;
  const [first, second, third] = [1, 2, 3].map(() => new Client().ask(pool));
  pool.growth.open();
  await settle();
  pool.tick();
  pool.release(first?.server as ServerConnection);
  expect([pool.connections.size, third?.server]).toEqual([1, undefined]);
  pool.release(second?.server as ServerConnection);
  expect(third?.server).toBe(second?.server as ServerConnection);
});

test.each([
  ["is older than server_lifetime", (fixture: Fixture) => Object.assign(fixture, { now: 1001 })],
  [
    "may still get a cancel request",
    (_: Fixture, { backend }: ServerConnection) => Object.assign(backend, { mayBeCancelled: true }),
  ],
])("a connection that %s is not passed on to the next client", async (_, spoil) => {
  const fixture = new Fixture({ size: 1, lifeMs: 1000 });
  const { pool } = fixture;
  const [first, second, third] = [1, 2, 3].map(() => new Client().ask(pool));
  await settle();
  const server = first?.server as ServerConnection;
  fixture.now = 900;
  pool.release(server);
  expect(second?.server).toBe(server);
  spoil(fixture, server);
  pool.tick();
  expect(server.backend.closed).toBe(false);
  pool.release(server);
  await settle();
  expect(server.backend.closed).toBe(true);
  expect(third?.server?.backend.closed).toBe(false);
});

test("a pool grows to min_pool_size, and replaces connections older than server_lifetime", async () => {
  const fixture = new Fixture({ size: 5, min: 3, lifeMs: 10_000 });
  const { pool } = fixture;
  const ticks = async (count: number) => {
    for (let i = 0; i < count; i++) {
      pool.tick();
      await settle();
    }
    return [pool.connections.idleCount, fixture.opened];
  };
  fixture.isServing = false;
  expect(await ticks(2)).toEqual([0, 0]);
  fixture.isServing = true;
  expect(await ticks(5)).toEqual([3, 3]);
  const old = [...pool.connections];
  fixture.now = 10_001;
  expect(await ticks(5)).toEqual([3, 6]);
  expect(old.map(({ backend }) => backend.closed)).toEqual([true, true, true]);
});

test("connections that were opened together do not expire together", async () => {
  const fixture = new Fixture({ size: 100, min: 100, lifeMs: 10_000 });
  fixture.pool.tick();
  await settle();
  const all = [...fixture.pool.connections];
  const expiredAt = (now: number) => all.filter((each) => each.hasExpired(10_000, now)).length;
  expect([expiredAt(9000), expiredAt(10_001)]).toEqual([0, 100]);
  expect(expiredAt(9500)).toBeWithin(1, 100);
});

test("idle connections are closed down to the minimum", async () => {
  const fixture = new Fixture({ min: 1 });
  const { pool } = fixture;
  const clients = [new Client().ask(pool), new Client().ask(pool)];
  await settle();
  for (const { server } of clients) pool.release(server as ServerConnection);
  fixture.now = 61_000;
  pool.tick();
  expect(pool.connections.size).toBe(1);
});

test("a new connection closed by its server is never leased", async () => {
  const { pool } = new Fixture();
  const dead = { closed: true, parameters: new Map() } as unknown as Backend;
  pool.growth.add(new ServerConnection(dead, undefined, 0));
  const client = new Client().ask(pool);
  await settle();
  expect(client.server?.backend.closed).toBe(false);
});

test("min_pool_size opens nothing without clients, or once the server has denied a login", async () => {
  const fixture = new Fixture({ min: 1 });
  fixture.keepsMin = false;
  fixture.pool.tick();
  expect(fixture.pool.connections.isConnecting).toBe(false);
  fixture.keepsMin = true;
  fixture.fails = new BackendRefused(
    "",
    "",
    errorResponse({ severity: "FATAL", code: "3D000", message: "dropped" }),
  );
  fixture.pool.tick();
  expect(fixture.pool.connections.isConnecting).toBe(true);
  await settle();
  fixture.pool.tick();
  expect(fixture.pool.connections.isConnecting).toBe(false);
});

test.each([true, false])(
  "a renewal includes a connection that is being opened (its client stays: %p)",
  async (stays) => {
    const fixture = new Fixture();
    const client = new Client().ask(fixture.pool);
    if (!stays) fixture.pool.cancelWait(client);
    fixture.pool.recycle();
    await settle();
    expect([fixture.opened, fixture.pool.connections.size, client.server !== undefined]).toEqual(
      stays ? [2, 1, true] : [1, 0, false],
    );
  },
);

test("a background query is not a waiting client, and does not open the reserve", async () => {
  const fixture = new Fixture({ size: 1, reserve: 1 });
  const { pool } = fixture;
  new Client().ask(pool);
  await settle();
  const scan = Object.assign(new Client(), { isInternal: true, isBackground: true }).ask(pool);
  fixture.now = 6000;
  pool.tick();
  expect([pool.waiters.backgroundCount, pool.waiters.since, pool.connections.size]).toEqual([
    1,
    undefined,
    1,
  ]);

  new Client().ask(pool);
  pool.tick();
  expect([pool.waiters.since, pool.waiters.hasLongWait, pool.connections.size]).toEqual([
    6000,
    false,
    1,
  ]);
  fixture.now = 10_000;
  pool.tick();
  expect(scan.error).toBeDefined();
  expect([pool.waiters.backgroundCount, fixture.timeouts]).toEqual([0, 0]);
});

test("a client that only a background query waits for blocks no statement, so PAUSE holds it", async () => {
  const { pool } = new Fixture({ size: 1 });
  const first = new Client().ask(pool);
  await settle();
  pool.release(first.server as ServerConnection);
  const { leases } = new LeaseFixture({ poolOf: () => pool });
  expect(leases.open(primary).lease.acquire()).toBe(true);
  Object.assign(new Client(), { isInternal: true, isBackground: true }).ask(pool);
  expect(leases.blocksStatements).toBe(false);
  new Client().ask(pool);
  expect(leases.blocksStatements).toBe(true);
});

test("background queries do not make a pool full for load balancing", async () => {
  const { pool } = new Fixture();
  const background = () =>
    Object.assign(new Client(), { isInternal: true, isBackground: true }).ask(pool);
  const scans = [background(), background(), background()];
  expect([pool.capacity.wouldWait, pool.capacity.isFull]).toEqual([true, false]);
  await settle();
  expect([pool.capacity.wouldWait, pool.capacity.isFull]).toEqual([true, false]);
  for (const _ of [1, 2]) new Client().ask(pool);
  expect(pool.capacity.isFull).toBe(true);
  for (const scan of scans) pool.release(scan.server as ServerConnection);
  background();
  expect([pool.waiters.count, pool.capacity.isFull]).toEqual([1, true]);
});

test("a waiting poll does not reopen a recycled pool", async () => {
  const { pool } = new Fixture({ size: 1 });
  const holder = new Client().ask(pool);
  await settle();
  const poll = Object.assign(new Client(), { isInternal: true, isPoll: true }).ask(pool);
  pool.recycle();
  pool.release(holder.server as ServerConnection);
  await settle();
  expect(poll.error).toBeDefined();
  expect(pool.isEmpty).toBe(true);
});

test("max_waiting_clients does not count internal waiters", async () => {
  const { pool } = new Fixture({ size: 1, maxWaiting: 1 });
  new Client().ask(pool);
  await settle();
  const scan = Object.assign(new Client(), { isInternal: true }).ask(pool);
  const statement = () =>
    Object.assign(new Client(), { statement: { canReject: () => true } as BorrowerStatement }).ask(
      pool,
    );
  const first = statement();
  pool.cancelWait(scan);
  const second = statement();
  await settle();
  expect(first.error).toBeUndefined();
  expect(second.error).toBeInstanceOf(AcquireTimeout);
});

test.each([true, false])(
  "only client timeouts end FIFO order (rerouted: %p)",
  async (isRerouted) => {
    const fixture = new Fixture({ size: 1 });
    const { pool } = fixture;
    const holder = new Client().ask(pool);
    await settle();
    const oldest = new Client().ask(pool);
    const leaving = Array.from({ length: 10 }, () => new Client().ask(pool));
    fixture.now = 500;
    for (const client of leaving) pool.cancelWait(client, { isRerouted });
    const newest = new Client().ask(pool);
    pool.release(holder.server as ServerConnection);
    expect((isRerouted ? oldest : newest).server).toBeDefined();
  },
);

test("a connection that is marked as abandoned is not reused", async () => {
  const { pool } = new Fixture();
  const client = new Client().ask(pool);
  await settle();
  const server = client.server as ServerConnection;
  pool.abandoned.add(server, { hasSentTerminate: true, queryTimeoutMs: 1000 });
  pool.release(server);
  expect(pool.connections.size).toBe(0);
});

test("waiters are served after temp_buffers rules out the last idle connection", async () => {
  const { pool } = new Fixture({ size: 5 });
  const holders = Array.from({ length: 5 }, () => new Client().ask(pool));
  await settle();
  const [last, ...leased] = holders.map(({ server }) => server as ServerConnection);
  const { state, backend } = last as ServerConnection;
  const incompatibleWith = (states: readonly object[]) =>
    clientWith({
      compatibilityOf: (each) => (states.includes(each.state) ? "incompatible" : "compatible"),
    }).ask(pool);
  const states = leased.map((each) => each.state);
  const waiters = [incompatibleWith([state, ...states]), incompatibleWith(states)];
  state.canApply = () => false;
  pool.release(last as ServerConnection);
  expect(backend.closed).toBe(true);
  await settle();
  pool.release(waiters[0]?.server as ServerConnection);
  expect(waiters[1]?.server?.backend.closed).toBe(false);
});
