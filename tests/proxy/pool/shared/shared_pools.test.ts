/**
 * Pools that share a connection limit. Uses a fake clock with 1 ms steps.
 */

import { afterEach, beforeEach, describe, expect, jest, spyOn, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { encodeBackend, errorResponse, readyForQuery } from "../../../../core/wire/backend.ts";
import { encodeText } from "../../../../core/wire/text.ts";
import type { Borrower } from "../../../../proxy/pool/shared/borrower.ts";
import type { ServerConnection } from "../../../../proxy/pool/shared/connections/server_connection.ts";
import { sharedStartup } from "../../../../proxy/pool/shared/login/startup_settings.ts";
import type { AcquireTimeout } from "../../../../proxy/pool/shared/queue/acquire_errors.ts";
import type { ServerPool } from "../../../../proxy/pool/shared/server_pool.ts";
import { SharedPools } from "../../../../proxy/pool/shared/shared_pools.ts";
import type { PoolingEngine } from "../../../../proxy/pool/shared/user_pools.ts";
import { Endpoints } from "../../../../proxy/server/endpoints.ts";
import { noSettings } from "../../../../proxy/server/session_settings.ts";
import { Meters } from "../../../../proxy/stats/meters.ts";
import { requestOf } from "../../client/requests.ts";
import { clusterOf, configOf, type Settings } from "../../routing/rules.ts";
import { acceptLogin, depsOf, receive, ServerConn } from "../../server_conn.ts";

beforeEach(() => void jest.useFakeTimers());
afterEach(() => void jest.useRealTimers());

import { newCatalog } from "../../catalog/fake_catalogs.ts";

const nothingLeft = Buffer.from('{"role":"none","own":{}}').toString("hex");
const examined = Buffer.concat([
  encodeBackend({ kind: "DataRow", values: [encodeText(nothingLeft)] }),
  readyForQuery("I"),
]);

const tooMany = errorResponse({
  severity: "FATAL",
  code: "53300",
  message: "too many connections",
});

class Fixture {
  now = 0;
  /** The offset by which the wall clock has been changed. */
  clockStepMs = 0;
  opened = 0;
  /** The servers have no free connection slots for this user. */
  refusedUser: string | undefined;
  readonly meters = new Meters(() => this.now);
  readonly shared: SharedPools;
  readonly #clients: Client[] = [];
  readonly #engine;

  constructor(settings: Settings) {
    const { config } = configOf({ pool_mode: "transaction", ...settings }, 2);
    const deps = depsOf(new ServerConn([]));
    const connect = async () => {
      this.opened++;
      const conn = new ServerConn([receive(acceptLogin), receive(examined)]);
      const { refusedUser: user } = this;
      if (user === undefined) return conn;
      spyOn(conn, "send").mockImplementationOnce((startup = new Uint8Array()) => {
        if (!Buffer.from(startup).includes(user)) return conn.send(startup);
        conn.handler.onData(tooMany);
        return true;
      });
      return conn;
    };
    this.#engine = {
      config,
      limits: config,
      state: clusterOf([{}, {}]),
      meters: this.meters,
      slowStandbys: { isSlow: () => false },
      gate: { isPaused: () => false },
      accessValidator: { capture: async () => undefined },
      auth: { login: {} },
      process: { isClosing: false },
      relcache: { catalogOf: () => newCatalog() },
      control: { connected() {}, lost() {} },
      backendDeps: { ...deps, transport: { ...deps.transport, connect } },
      addressOf: (id: number) => ({
        id,
        hostname: "",
        port: 5432,
        tlsProfile: "default",
        connectTimeoutMs: 0,
      }),
      clock: () => this.now,
      timeOfDay: () => this.now + this.clockStepMs,
      steadyClock: () => this.now,
    };
    Object.assign(this.#engine, { endpoints: new Endpoints(this.#engine as never) });
    this.shared = new SharedPools(this.#engine as unknown as PoolingEngine, undefined as never);
  }

  reload(settings: Settings): void {
    const { config } = configOf({ pool_mode: "transaction", ...settings }, 2);
    Object.assign(this.#engine, { config, limits: config });
  }

  /** Logs in as `user@database`, and returns the pools for both servers. */
  async enter(name: string): Promise<readonly [ServerPool, ServerPool]> {
    const [user = "", database = ""] = name.split("@");
    const request = requestOf(this.#engine.config, { user, database });
    const startup = sharedStartup(request);
    const pools = this.shared.of(startup, request);
    pools.clientCount++;
    const logIn = {
      secretFor() {},
      finish() {},
      usedSecret() {},
      hasOtherPasswordSource: () => false,
      clientErrorFor: (e: Error) => e,
    };
    await pools.admit(logIn as never, startup.settings, nodeId(0), new AbortController().signal);
    return [pools.pool(nodeId(0)), pools.pool(nodeId(1))];
  }

  /** A client that runs statements of `workMs` in a loop, one millisecond apart. */
  client(pool: ServerPool, workMs: number): Client {
    const client = new Client(pool, workMs);
    this.#clients.push(client);
    return client;
  }

  /** Advances the clock, and returns the first server's peak connection count in that time. */
  async run(ms: number): Promise<number> {
    let most = 0;
    for (const end = this.now + ms; this.now < end;) {
      this.now++;
      for (const client of this.#clients) client.step();
      jest.advanceTimersByTime(1);
      if (this.now % 1000 === 0) this.shared.tick();
      const pools = [...this.shared.all()];
      const sizes = pools.map(({ node, pool }) => (node === 0 ? pool.connections.size : 0));
      most = Math.max(
        most,
        sizes.reduce((sum, size) => sum + size),
      );
      while (
        pools.some(
          ({ pool }) =>
            pool.connections.size > pool.connections.idleCount + pool.connections.leasedCount,
        )
      )
        await null;
    }
    return most;
  }
}

class Client implements Borrower {
  readonly settings = noSettings;
  readonly #pool: ServerPool;
  readonly #workMs: number;
  #state: "idle" | "waiting" | "working" = "idle";
  #ms = 0;
  server: ServerConnection | undefined;
  error: Error | undefined;
  served = 0;
  longestWaitMs = 0;

  constructor(pool: ServerPool, workMs: number) {
    this.#pool = pool;
    this.#workMs = workMs;
  }

  step(): void {
    this.#ms++;
    if (this.#state === "waiting") this.longestWaitMs = Math.max(this.longestWaitMs, this.#ms);
    else if (this.#state === "idle" && this.error === undefined) this.#ask();
    else if (this.#ms >= this.#workMs) this.finish();
  }
  #ask(): void {
    [this.#state, this.#ms] = ["waiting", 0];
    const server = this.#pool.tryAcquire(this);
    if (server === undefined) this.#pool.wait(this);
    else this.onGranted(server);
  }
  finish(): void {
    const { server } = this;
    [this.#state, this.server] = ["idle", undefined];
    if (server !== undefined) this.#pool.release(server);
  }
  onGranted(server: ServerConnection): void {
    [this.#state, this.#ms, this.server] = ["working", 0, server];
    this.served++;
  }
  refused(error: Error): void {
    [this.#state, this.error] = ["idle", error];
  }
}

const FOR_GOOD = Number.POSITIVE_INFINITY;

describe.each([
  ["max_db_connections", ["ann@app", "bob@app", "cat@app"]],
  ["max_user_connections", ["ann@app", "ann@shop", "ann@wiki"]],
  ["max_server_connections", ["ann@app", "bob@shop", "cat@wiki"]],
] as const)("%s", (cap, names) => {
  const [first, second] = names;

  test.each([
    ["a busy pool and a single client", 1, [5, 1]],
    ["two single clients", 1, [1, 1]],
    ["three busy pools", 1, [3, 3, 3]],
    ["three busy pools with four connections", 4, [10, 6, 2]],
  ])("%s take turns, each for many statements", async (_, limit, counts) => {
    const fixture = new Fixture({ [cap]: `${limit}` });
    const clients: Client[] = [];
    for (const [at, count] of counts.entries()) {
      const [pool] = await fixture.enter(names[at] ?? "");
      for (let i = 0; i < count; i++) clients.push(fixture.client(pool, 2));
    }
    expect(await fixture.run(3000)).toBe(limit);
    expect(Math.max(...clients.map(({ longestWaitMs }) => longestWaitMs))).toBeLessThan(350);
    const served = clients.reduce((sum, client) => sum + client.served, 0);
    expect(served).toBeGreaterThan(900 * limit);
    expect(served / fixture.opened).toBeGreaterThan(25);
  });

  test("a pool whose connections are closed after each use does not keep their capacity", async () => {
    const fixture = new Fixture({ [cap]: "1" });
    const [[busy], [other]] = [await fixture.enter(first), await fixture.enter(second)];
    for (let i = 0; i < 3; i++) fixture.client(busy, 2);
    const client = fixture.client(other, FOR_GOOD);
    for (let i = 0; i < 150; i++) {
      busy.recycle();
      await fixture.run(1);
    }
    expect(client.served).toBe(1);
  });

  test("an idle connection is evicted after a short delay", async () => {
    const fixture = new Fixture({ [cap]: "1" });
    await fixture.enter(first);
    const client = fixture.client((await fixture.enter(second))[0], FOR_GOOD);
    expect(await fixture.run(20)).toBe(1);
    expect(client.served).toBe(1);
  });

  test("min_pool_size takes no connection from another pool", async () => {
    const fixture = new Fixture({ [cap]: "2", min_pool_size: "2" });
    for (const name of [first, second]) await fixture.enter(name);
    await fixture.run(1000);
    const { opened } = fixture;
    expect(await fixture.run(2000)).toBe(2);
    expect(fixture.opened).toBe(opened);
  });

  test("a reload that sets or lowers the limit closes connections, including busy ones", async () => {
    const fixture = new Fixture({});
    const [pool] = await fixture.enter(first);
    for (let i = 0; i < 8; i++) fixture.client(pool, 2);
    expect(await fixture.run(900)).toBe(8);
    fixture.reload({ [cap]: "2" });
    await fixture.run(110);
    expect(await fixture.run(100)).toBe(2);
  });

  test("a wait timeout names the limit", async () => {
    const fixture = new Fixture({ [cap]: "1", query_wait_timeout: "1" });
    fixture.client((await fixture.enter(first))[0], FOR_GOOD);
    const client = fixture.client((await fixture.enter(second))[0], 1);
    await fixture.run(2000);
    expect((client.error as AcquireTimeout).detail).toContain(cap);
  });

  test("a pool reports that a request would wait while another pool has all connections", async () => {
    const fixture = new Fixture({ [cap]: "1" });
    const [[busy], [other]] = [await fixture.enter(first), await fixture.enter(second)];
    const client = fixture.client(busy, FOR_GOOD);
    await fixture.run(50);
    expect(other.capacity.wouldWait).toBe(true);
    client.error = new Error("it has disconnected");
    client.finish();
    await fixture.run(50);
    expect(other.capacity.wouldWait).toBe(false);
  });
});

test("a pool gets its turn when busy pools fill both of its caps", async () => {
  const fixture = new Fixture({ max_db_connections: "1", max_user_connections: "1" });
  const clients: Client[] = [];
  for (const name of ["ann@shop", "bob@app", "ann@app"]) {
    const [pool] = await fixture.enter(name);
    clients.push(fixture.client(pool, 3), fixture.client(pool, 7));
  }
  await fixture.run(2000);
  expect(Math.max(...clients.map(({ longestWaitMs }) => longestWaitMs))).toBeLessThan(350);
});

test("a pool blocked by one cap reserves nothing under the other", async () => {
  const fixture = new Fixture({ max_db_connections: "1", max_user_connections: "1" });
  fixture.client((await fixture.enter("ann@shop"))[0], FOR_GOOD);
  const busy = fixture.client((await fixture.enter("bob@app"))[0], 2);
  fixture.client((await fixture.enter("ann@app"))[0], 2);
  const { opened } = fixture;
  await fixture.run(2000);
  expect([busy.longestWaitMs, fixture.opened]).toEqual([0, opened]);
});

test("capacity reserved under two caps is released after a second", async () => {
  const fixture = new Fixture({ max_db_connections: "1", max_user_connections: "1" });
  const [shop] = await fixture.enter("ann@shop");
  const busy = fixture.client((await fixture.enter("bob@app"))[0], 2);
  const [app] = await fixture.enter("ann@app");
  fixture.client(shop, 2);
  fixture.client(shop, FOR_GOOD);
  await fixture.run(50);
  fixture.client(app, 2);
  await fixture.run(3000);
  expect(busy.longestWaitMs).toBeLessThan(1100);
});

test("a pool that its server refuses tries once a second, and leaves the capacity to others", async () => {
  const fixture = new Fixture({ max_db_connections: "1" });
  const [refused] = await fixture.enter("ann@app");
  const [healthy] = await fixture.enter("bob@app");
  refused.recycle();
  const busy = fixture.client(healthy, 2);
  await fixture.run(50);
  fixture.refusedUser = "ann";
  for (let i = 0; i < 10; i++) fixture.client(refused, 2);
  await fixture.run(3000);
  expect(fixture.opened).toBeLessThan(20);
  expect(busy.served).toBeGreaterThan(800);
});

test("hundreds of busy pools under one server limit are all served", async () => {
  const fixture = new Fixture({ max_server_connections: "20" });
  const clients: Client[] = [];
  for (let i = 0; i < 200; i++) {
    const [pool] = await fixture.enter(`ann@tenant${i}`);
    clients.push(fixture.client(pool, 2));
  }
  expect(await fixture.run(1500)).toBe(20);
  expect(clients.filter(({ served }) => served === 0)).toHaveLength(0);
});

test("a wall clock jump expires no wait or connection", async () => {
  const fixture = new Fixture({
    default_pool_size: "1",
    query_wait_timeout: "10",
    server_lifetime: "60",
  });
  const [pool] = await fixture.enter("app@shop");
  const clients = [fixture.client(pool, 1500), fixture.client(pool, 1500)];
  await fixture.run(500);
  fixture.clockStepMs = 3_600_000;
  await fixture.run(3000);
  expect(clients.map(({ error }) => error)).toEqual([undefined, undefined]);
  expect(fixture.opened).toBe(1);
  const [view] = fixture.shared.view();
  expect(view).toMatchObject({ connections: [{ openedAt: 3_600_000 }] });
  expect(view?.longestWaitSeconds).toBeCloseTo(0.5, 1);
});

test("cancelled and timed-out waits are counted once", async () => {
  const fixture = new Fixture({ default_pool_size: "1", query_wait_timeout: "1" });
  const [pool] = await fixture.enter("app@shop");
  fixture.client(pool, 10_000);
  await fixture.run(1000);
  const [cancelled, timedOut] = [new Client(pool, 1), new Client(pool, 1)];
  pool.wait(cancelled);
  pool.wait(timedOut);
  await fixture.run(250);
  pool.cancelWait(cancelled);
  pool.cancelWait(cancelled);
  await fixture.run(750);
  const { pools, waits } = fixture.meters.totals();
  expect([...pools.values()]).toMatchObject([{ waits: 2, waitSeconds: 1.25, timeouts: 1 }]);
  expect(waits.sum).toBe(1.25);
});
