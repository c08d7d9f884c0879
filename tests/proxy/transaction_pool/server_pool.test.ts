/** Connection assignment and pool growth. */
import { expect, test } from "bun:test";
import { BackendRefused } from "../../../core/auth/client.ts";
import { nodeId } from "../../../core/base/state.ts";
import { errorResponse } from "../../../core/wire/backend.ts";
import type { Backend } from "../../../proxy/backend/backend.ts";
import { Lease, type Tenant } from "../../../proxy/transaction_pool/lease.ts";
import { ServerConnection } from "../../../proxy/transaction_pool/server_connection.ts";
import {
  type Lessee,
  type PoolLimits,
  ServerPool,
  WaitedTooLong,
} from "../../../proxy/transaction_pool/server_pool.ts";
import { noSettings, settingsOf } from "../../../proxy/transaction_pool/session_settings.ts";

const limits: PoolLimits = {
  size: 2,
  min: 0,
  reserve: 0,
  reserveAfterMs: 5000,
  waitMs: 10_000,
  idleMs: 60_000,
  lifeMs: 0,
  checkMs: 0,
};

class Stage {
  now = 0;
  opened = 0;
  isServing = true;
  keepsMin = true;
  fails: Error | undefined;
  readonly pool: ServerPool;

  constructor(own: Partial<PoolLimits> = {}) {
    this.pool = new ServerPool({
      check: async () => true,
      limits: () => ({ ...limits, ...own }),
      clock: () => this.now,
      isServing: () => this.isServing,
      keepsMin: () => this.keepsMin,
      isStandby: () => false,
      watch: () => {},
      cancel: () => {},
      open: async () => {
        if (this.fails !== undefined) throw this.fails;
        this.opened++;
        const close = () => Object.assign(backend, { closed: true });
        const backend: object = {
          closed: false,
          mayBeCancelled: false,
          parameters: new Map(),
          close,
        };
        return new ServerConnection(backend as unknown as Backend, undefined, this.now);
      },
    });
  }
}

class Client implements Lessee {
  settings = noSettings;
  awaits: ServerPool | undefined;
  holdsOther = false;
  server: ServerConnection | undefined;
  error: Error | undefined;

  ask(pool: ServerPool): this {
    this.server = pool.take(this);
    if (this.server === undefined) {
      this.awaits = pool;
      pool.wait(this);
    }
    return this;
  }
  granted(server: ServerConnection): void {
    this.awaits = undefined;
    this.server = server;
  }
  refused(error: Error): void {
    this.awaits = undefined;
    this.error = error;
  }
}

/** All that was opened is there. */
const settle = () => new Promise((resolve) => setImmediate(resolve));

test("the pool respects its size and serves clients in FIFO order", async () => {
  const { pool } = new Stage();
  const clients = [1, 2, 3, 4].map(() => new Client().ask(pool));
  await settle();
  const [first, , third, fourth] = clients;
  expect(clients.map(({ server }) => server !== undefined)).toEqual([true, true, false, false]);
  pool.give(first?.server as ServerConnection);
  expect([third?.server !== undefined, fourth?.server !== undefined]).toEqual([true, false]);
  expect(new Client().ask(pool).server).toBeUndefined();
});

test("a client without a connection may get one to a server that was restarted", async () => {
  const { pool } = new Stage();
  const lease = new Lease(nodeId(1), pool, {} as Tenant);
  const before = lease.youngest;
  const client = new Client().ask(pool);
  await settle();
  const opened = lease.youngest;
  expect(opened).not.toBe(before);
  pool.give(client.server as ServerConnection);
  expect(new Client().ask(pool).server).toBe(client.server);
  expect(lease.youngest).toBe(opened);
  pool.renew();
  new Client().ask(pool);
  await settle();
  expect(lease.youngest).not.toBe(opened);
});

test("a connection with matching settings is preferred", async () => {
  const { pool } = new Stage();
  const clients = [new Client().ask(pool), new Client().ask(pool)];
  await settle();
  const special = settingsOf(new Map([["a", "1"]]));
  const [one, two] = clients.map(({ server }) => server as ServerConnection);
  if (one !== undefined) one.settings = special;
  pool.give(one as ServerConnection);
  pool.give(two as ServerConnection);
  const client = new Client();
  client.settings = special;
  expect(client.ask(pool).server).toBe(one as ServerConnection);
});

test("the reserve pool is used before a wait times out", async () => {
  const stage = new Stage({ size: 1, reserve: 1 });
  const { pool } = stage;
  const [, second, third] = [1, 2, 3].map(() => new Client().ask(pool));
  await settle();
  stage.now = 5000;
  pool.tick();
  await settle();
  expect(second?.server).toBeDefined();
  stage.now = 10_000;
  pool.tick();
  expect(third?.error).toBeInstanceOf(WaitedTooLong);
  expect(pool.timeouts).toBe(1);
});

test("the reserve and the minimum are each opened concurrently", async () => {
  const stage = new Stage({ size: 1, reserve: 4 });
  const clients = [1, 2, 3, 4].map(() => new Client().ask(stage.pool));
  await settle();
  stage.now = 5000;
  stage.pool.tick();
  await settle();
  expect(clients.filter(({ server }) => server !== undefined)).toHaveLength(4);
  expect(stage.opened).toBe(4);
  const { pool } = new Stage({ size: 5, min: 3 });
  pool.tick();
  expect(pool.size).toBe(3);
});

test("a full server is retried without rejecting clients", async () => {
  const stage = new Stage();
  const message = "sorry, too many clients already";
  const response = errorResponse({ severity: "FATAL", code: "53300", message });
  stage.fails = new BackendRefused("refused", message, response);
  const client = new Client().ask(stage.pool);
  await settle();
  expect(client.error).toBeUndefined();
  new Client().ask(stage.pool);
  expect(stage.pool.isOpening).toBe(false);
  stage.fails = undefined;
  stage.pool.tick();
  await settle();
  expect(client.server).toBeDefined();
});

test("an unreachable server fails all waiters immediately", async () => {
  const stage = new Stage();
  stage.fails = new Error("no route");
  const clients = [1, 2, 3].map(() => new Client().ask(stage.pool));
  await settle();
  expect(clients.map(({ error }) => error?.message)).toEqual(Array(3).fill("no route"));
  expect(stage.pool.isEmpty).toBe(true);
});

test("clients that wait for each other get one more connection", async () => {
  const [one, two] = [new Stage({ size: 1 }), new Stage({ size: 1 })];
  const a = new Client().ask(one.pool);
  const b = new Client().ask(two.pool);
  await settle();
  // Each is two lessees of one client, as a session has a lease for each node.
  const [a2, b2] = [new Client(), new Client()];
  a2.holdsOther = b2.holdsOther = true;
  a.awaits = two.pool;
  a2.ask(two.pool);
  await settle();
  expect(a2.server).toBeUndefined();
  b.awaits = one.pool;
  b2.ask(one.pool);
  await settle();
  expect(b2.server).toBeDefined();
});

test("the connection that ends a deadlock goes to a client for which the others wait", async () => {
  const stage = new Stage({ size: 1 });
  const { pool } = stage;
  const others = [1, 2, 3, 4].map(() => Object.assign(new Client(), { awaitsDrain: true }));
  for (const each of others) each.ask(pool);
  await settle();
  const drained = Object.assign(new Client(), { holdsOther: true }).ask(pool);
  for (const _ of others) {
    await settle();
    pool.openWanted();
  }
  expect([drained.server !== undefined, stage.opened]).toEqual([true, 2]);
});

test("waiting for connections being opened is not a deadlock", async () => {
  const stage = new Stage({ size: 2 });
  const clients = Array.from({ length: 10 }, () => {
    const client = new Client();
    client.holdsOther = true;
    return client.ask(stage.pool);
  });
  await settle();
  expect(stage.opened).toBe(2);
  expect(clients.filter(({ server }) => server !== undefined)).toHaveLength(2);
});

test("a connection beyond the pool's size is closed when it is released", async () => {
  const stage = new Stage({ size: 1 });
  const { pool } = stage;
  const [first, second, third] = [1, 2, 3].map(() => new Client().ask(pool));
  pool.open();
  await settle();
  pool.tick();
  pool.give(first?.server as ServerConnection);
  expect([pool.size, third?.server]).toEqual([1, undefined]);
  pool.give(second?.server as ServerConnection);
  expect(third?.server).toBe(second?.server as ServerConnection);
});

test.each([
  ["is older than server_lifetime", (stage: Stage) => Object.assign(stage, { now: 1001 })],
  [
    "may still get a cancel request",
    (_: Stage, { backend }: ServerConnection) => Object.assign(backend, { mayBeCancelled: true }),
  ],
])("a connection that %s is not passed on to the next client", async (_, spoil) => {
  const stage = new Stage({ size: 1, lifeMs: 1000 });
  const { pool } = stage;
  const [first, second, third] = [1, 2, 3].map(() => new Client().ask(pool));
  await settle();
  const server = first?.server as ServerConnection;
  stage.now = 1000;
  pool.give(server);
  expect(second?.server).toBe(server);
  spoil(stage, server);
  pool.tick();
  expect(server.backend.closed).toBe(false);
  pool.give(server);
  await settle();
  expect(server.backend.closed).toBe(true);
  expect(third?.server?.backend.closed).toBe(false);
});

test("a pool grows to min_pool_size, and replaces connections older than server_lifetime", async () => {
  const stage = new Stage({ size: 5, min: 3, lifeMs: 10_000 });
  const { pool } = stage;
  const ticks = async (count: number) => {
    for (let i = 0; i < count; i++) {
      pool.tick();
      await settle();
    }
    return [pool.idleCount, stage.opened];
  };
  stage.isServing = false;
  expect(await ticks(2)).toEqual([0, 0]);
  stage.isServing = true;
  expect(await ticks(5)).toEqual([3, 3]);
  const old = [...pool.connections()];
  stage.now = 10_001;
  expect(await ticks(5)).toEqual([3, 6]);
  expect(old.map(({ backend }) => backend.closed)).toEqual([true, true, true]);
});

test("idle connections are closed down to the minimum", async () => {
  const stage = new Stage({ min: 1 });
  const { pool } = stage;
  const clients = [new Client().ask(pool), new Client().ask(pool)];
  await settle();
  for (const { server } of clients) pool.give(server as ServerConnection);
  stage.now = 61_000;
  pool.tick();
  expect(pool.size).toBe(1);
});

test("a new connection closed by its server is never leased", async () => {
  const { pool } = new Stage();
  const dead = { closed: true, parameters: new Map() } as unknown as Backend;
  pool.add(new ServerConnection(dead, undefined, 0));
  const client = new Client().ask(pool);
  await settle();
  expect(client.server?.backend.closed).toBe(false);
});

test("min_pool_size opens nothing without clients, or once the server has denied a login", async () => {
  const stage = new Stage({ min: 1 });
  stage.keepsMin = false;
  stage.pool.tick();
  expect(stage.pool.isOpening).toBe(false);
  stage.keepsMin = true;
  stage.fails = new BackendRefused(
    "",
    "",
    errorResponse({ severity: "FATAL", code: "3D000", message: "dropped" }),
  );
  stage.pool.tick();
  expect(stage.pool.isOpening).toBe(true);
  await settle();
  stage.pool.tick();
  expect(stage.pool.isOpening).toBe(false);
});

test.each([true, false])(
  "a renewal includes a connection that is being opened (its client stays: %p)",
  async (stays) => {
    const stage = new Stage();
    const client = new Client().ask(stage.pool);
    if (!stays) stage.pool.leave(client);
    stage.pool.renew();
    await settle();
    expect([stage.opened, stage.pool.size, client.server !== undefined]).toEqual(
      stays ? [2, 1, true] : [1, 0, false],
    );
  },
);
