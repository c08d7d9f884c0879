/** Client disconnects and termination. */
import { edenGC, fullGC } from "bun:jsc";
import { expect, test } from "bun:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { fastPathOf } from "../../golden/fast_path/fast_path_of.ts";
import { EngineClient, engineFixture } from "../engine_fixture.ts";
import { ServerConn } from "../server_conn.ts";

test("a disconnected client is not terminated again during the connection reset", async () => {
  const { engine, logged, connect } = engineFixture();
  const client = await connect();
  await client.query("SELECT 1");
  const [left] = engine.clients.inSession;
  left?.input.onData(encodeFrontend({ kind: "Terminate" }));
  expect(engine.clientCount).toBe(1);
  engine.terminateAll();
  await engine.untilEmpty();
  expect(logged.join("")).not.toContain("terminating connection");
});

test("a login timeout is logged once, however long closing takes", async () => {
  const { engine, logged } = engineFixture();
  const { promise, resolve } = Promise.withResolvers<boolean>();
  engine.cancel = () => promise;
  const conn = new ServerConn([]);
  engine.accept(conn);
  const secretKey = new Uint8Array(4);
  conn.handler.onData(encodeFrontend({ kind: "CancelRequest", processId: 1, secretKey }));
  for (let second = 0; second < 3; second++) engine.clients.checkTimeouts(1_000_000, false);
  resolve(true);
  await engine.untilEmpty();
  expect(logged.filter((lines) => lines.includes("authentication timeout"))).toHaveLength(1);
});

test("a slot wait does not time out while PAUSE blocks the holder", async () => {
  const { engine, connect } = engineFixture({ num_init_children: "1" });
  const holder = await connect();
  const waiter = new EngineClient(engine);
  await nextTurn();
  expect(engine.slots.waitingCount).toBe(1);
  const isRefusedAt = async (now: number) => {
    for (const time of [now - 1000, now]) {
      engine.coarseNow = time;
      engine.clients.tick(false);
      await nextTurn();
    }
    return waiter.closed;
  };
  engine.gate.pause(undefined);
  const response = holder.query("SELECT 1");
  await nextTurn();
  expect(await isRefusedAt(60_000)).toBe(false);
  engine.resume(undefined);
  await response;
  expect(await isRefusedAt(62_000)).toBe(false);
  expect(await isRefusedAt(70_000)).toBe(true);
  engine.terminateAll();
  await engine.untilEmpty();
});

test("disconnected clients are freed without a full GC", async () => {
  const { engine, connect } = engineFixture();
  const present: EngineClient[] = [];
  const seen: WeakRef<object>[] = [];
  for (let count = 0; count < 600; count++) {
    if (count === 100) fullGC(); // from now on the engine's own objects are old
    const entering = connect();
    const [login] = engine.clients.loggingIn;
    present.push(await entering);
    const client = [...engine.clients.inSession].at(-1);
    if (count >= 100) seen.push(new WeakRef(login as object), new WeakRef(client as object));
    if (present.length > 8) present.shift()?.send(encodeFrontend({ kind: "Terminate" }));
  }
  await new Promise((resolve) => setImmediate(resolve));
  edenGC();
  expect(seen.filter((each) => each.deref() !== undefined).length).toBeLessThan(seen.length / 5);
});

test("a long idle client drops its read caches and rebuilds them", async () => {
  const { engine, connect } = engineFixture();
  const client = await connect();
  const fastPathAfterReads = async () => {
    for (let value = 0; value < 4; value++) await client.query(`SELECT ${value}`);
    return fastPathOf([...engine.clients.inSession][0]?.session);
  };
  const first = await fastPathAfterReads();
  engine.clients.tick(false);
  expect(await fastPathAfterReads()).toBe(first);
  engine.coarseNow += 10_000;
  engine.clients.tick(false);
  const second = await fastPathAfterReads();
  expect([second === first, second?.bypassesSession]).toEqual([false, true]);
});

test("an exception while serving one client terminates only its session", async () => {
  const { engine, connect } = engineFixture();
  await connect();
  await connect();
  const clients = [...engine.clients.inSession];
  let visits = 0;
  engine.clients.each(() => {
    if (visits++ === 0) throw new Error("a mistake");
  });
  expect([visits, clients.map(({ session }) => session.ended)]).toEqual([2, [true, false]]);
});

test("an idle client is checked between ticks only near its timeout", async () => {
  const { engine, connect } = engineFixture({ client_idle_limit: "5" });
  const { clients } = engine;
  Object.assign(engine, { clock: () => 300 }); // the real timer runs too
  const client = await connect();
  clients.checkTimeouts(100, false);
  expect(clients.watched.size).toBe(0);
  await client.query("SELECT 1");
  clients.checkTimeouts(300, false);
  expect(clients.watched.size).toBe(0);
  engine.coarseNow = 5000;
  clients.tick(false);
  clients.checkTimeouts(5299, false);
  expect(clients.count).toBe(1);
  clients.checkTimeouts(5301, false);
  expect([clients.count, clients.watched.size]).toEqual([0, 0]);
  await engine.untilEmpty();
});
