/** Client slots shared between engines. */
import { expect, test } from "bun:test";
import { encodeFrontend } from "../../../../core/wire/frontend.ts";
import type { OtherEngines } from "../../../../proxy/client/signals/other_engines.ts";
import { waitingClients } from "../../../../proxy/engine/waiting_clients.ts";
import { LimitShares } from "../../../../proxy/pool/shared/limit_shares.ts";
import { engineFixture } from "../../engine_fixture.ts";
import type { Settings } from "../../routing/rules.ts";
import { ServerConn } from "../../server_conn.ts";

const startup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map([["user", "alice"]]),
});

async function until(isSo: () => boolean): Promise<void> {
  for (let turn = 0; !isSo(); turn++) {
    if (turn > 1000) throw new Error("it does not happen");
    await new Promise((resolve) => setImmediate(resolve));
  }
}

const allReserved = { num_init_children: "1", reserved_connections: "1" };

/** An engine with one slot. The others answer as they are told. */
function full(hasPlace: boolean | Promise<boolean>, settings: Settings = allReserved) {
  let requested = 0;
  const find = async () => {
    requested++;
    return await hasPlace;
  };
  const others: OtherEngines = {
    shares: new LimitShares({ clock: () => 0, request() {} }),
    async findSlot() {
      const isFound = await find();
      const index = engine.slots.all.length;
      if (isFound) engine.slots.adopt([{ index, pid: 2 + index, startedAt: 0 }]);
      return isFound;
    },
    borrowClientSlot: find,
    areAllSlotsLongLived: find,
    nodeOfPid: () => undefined,
    roleOfClient: async () => undefined,
    signalClient: async () => false,
    loginEnded() {},
    loadChanged() {},
    tick() {},
  };
  const { engine } = engineFixture(settings, false, {
    part: { index: 0, count: 1 },
    others,
    slots: [{ index: 0, pid: 2, startedAt: 0 }],
    sharedPlaces: 0,
  });
  const output: Uint8Array[] = [];
  const conn = new ServerConn([]);
  conn.send = (bytes = new Uint8Array(0)) => output.push(bytes.slice()) > 0;
  const end = async () => {
    engine.terminateAll();
    await engine.untilEmpty();
  };
  return {
    engine,
    others,
    conn,
    output: () => Buffer.concat(output).toString("latin1"),
    requested: () => requested,
    end,
  };
}

test("a client is admitted when another engine provides a slot", async () => {
  const { engine, conn, output, requested, end } = full(true);
  engine.accept(conn);
  await until(() => requested() === 1);
  conn.handler.onData(startup);
  await until(() => output().endsWith("Z\0\0\0\x05I"));
  expect(engine.clients.inSession.size).toBe(1);
  await end();
});

test("and refused when none does", async () => {
  const { engine, conn, output, end } = full(false);
  engine.accept(conn);
  await until(() => engine.clientCount === 0);
  expect(output()).toContain("Sorry, too many clients already");
  await end();
});

test("a waiter is not rejected between the end of another client's long statement and its disconnect", async () => {
  const { engine, others, conn, output, end } = full(false, { num_init_children: "1" });
  engine.clients.giveSlots(1);
  engine.accept(conn);
  conn.handler.onData(startup);
  await until(() => engine.slots.waitingCount === 1);
  engine.coarseNow += 10_000;
  const tick = async (isHolderIdle: boolean) => {
    others.areAllSlotsLongLived = async () => isHolderIdle;
    engine.coarseNow += 1000;
    engine.clients.tick(false);
    await new Promise((resolve) => setImmediate(resolve));
  };
  for (const isHolderIdle of [false, true, false, true]) await tick(isHolderIdle);
  expect(output()).toBe("");
  await tick(true);
  expect(output()).toContain("held by long-lived connections");
  await end();
});

test("no slot is taken from other engines if a disconnected client's slot is available", async () => {
  const response = Promise.withResolvers<boolean>();
  const { engine, end } = full(response.promise);
  engine.slots.adopt([{ index: 1, pid: 3, startedAt: 0 }]);
  const conns = [0, 1, 2].map(() => new ServerConn([]));
  for (const conn of conns) engine.accept(conn);
  conns[0]?.destroy();
  await until(() => engine.clientCount === 2);
  response.resolve(true);
  await new Promise((resolve) => setImmediate(resolve));
  expect([engine.clientCount, engine.slots.all.length]).toEqual([2, 3]);
  await end();
});

test("a client that waits for the others does not keep the next one from a free slot", async () => {
  const { engine, conn, output, requested, end } = full(new Promise(() => {}));
  engine.slots.adopt([{ index: 1, pid: 3, startedAt: 0 }]);
  const [leaving, waiting] = [new ServerConn([]), new ServerConn([])];
  for (const each of [leaving, waiting]) engine.accept(each);
  leaving.destroy();
  await until(() => engine.clientCount === 1);
  engine.accept(conn);
  expect(requested()).toBe(1);
  conn.handler.onData(startup);
  await until(() => output().endsWith("Z\0\0\0\x05I"));
  await end();
});

test.each([
  ["a slot", allReserved],
  ["a place of max_client_conn", { pool_mode: "transaction", max_client_conn: "1" }],
])("a client gets %s that has become free while the others were asked", async (_, settings) => {
  const response = Promise.withResolvers<boolean>();
  const { engine, conn, output, requested, end } = full(response.promise, settings);
  const shares = settings !== allReserved;
  if (shares) engine.clients.lendClientSlot();
  engine.accept(conn);
  if (shares) conn.handler.onData(startup);
  await until(() => requested() === 1);
  engine.limits = { ...engine.limits, reserved_connections: 0, max_client_conn: 2 };
  response.resolve(false);
  await new Promise((resolve) => setImmediate(resolve));
  expect(output()).not.toContain("too many clients");
  await end();
});

test("a client that gets a slot of max_client_conn from the others waits for a drain that has begun meanwhile", async () => {
  const response = Promise.withResolvers<boolean>();
  const settings = { pool_mode: "transaction", max_client_conn: "1" };
  const { engine, conn, output, requested, end } = full(response.promise, settings);
  engine.clients.lendClientSlot();
  engine.accept(conn);
  conn.handler.onData(startup);
  await until(() => requested() === 1);
  const { empty, release } = await engine.cluster.draining.quiesce(0);
  response.resolve(true);
  await until(() => engine.busyCount + waitingClients(engine.clients).length > 0);
  expect([empty, engine.busyCount, output()]).toEqual([true, 0, ""]);
  release();
  engine.publish(engine.state); // wakes the client
  await until(() => output().endsWith("Z\0\0\0\x05I"));
  await end();
});
