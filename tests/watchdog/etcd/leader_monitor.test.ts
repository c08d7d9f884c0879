/** Liveness detection for another pgpool process. */
import { afterEach, expect, test } from "bun:test";
import { createServer } from "node:net";
import { LeaderMonitor, type WatchedLeader } from "../../../watchdog/etcd/leader_monitor.ts";
import { eventually, freePort, pause } from "../../cluster/harness/machine.ts";

const open: LeaderMonitor[] = [];
afterEach(() => {
  for (const presence of open.splice(0)) presence.close();
});

/** `isRefusal`: whether it believes those who say that nobody listens. */
function presence(isRefusal = true): {
  readonly it: LeaderMonitor;
  readonly gone: WatchedLeader[];
} {
  const gone: WatchedLeader[] = [];
  const it = new LeaderMonitor({
    provesAbsence: async () => isRefusal,
    onDead: (watched) => void gone.push(watched),
  });
  open.push(it);
  return { it, gone };
}

const host = "127.0.0.1";

test("a previously reachable peer that stops listening is gone", async () => {
  const port = await freePort();
  const leader = presence();
  await leader.it.listen(host, port);
  const { it, gone } = presence();
  const watched = { host, port, lease: "7" };
  it.watch(watched);
  await pause(200);
  expect(gone).toEqual([]);
  leader.it.close();
  expect(
    await eventually(
      () => gone,
      (all) => all.length > 0,
    ),
  ).toEqual([watched]);
});

test("a never reached, firewalled or unmonitored peer is not gone", async () => {
  const port = await freePort();
  const never = presence();
  never.it.watch({ host, port: await freePort(), lease: "7" });
  const leader = presence();
  const walled = presence(false);
  const other = presence();
  await leader.it.listen(host, port);
  for (const { it } of [walled, other]) it.watch({ host, port, lease: "8" });
  await pause(200);
  leader.it.close();
  other.it.watch(undefined);
  await pause(600);
  expect([never.gone, walled.gone, other.gone]).toEqual([[], [], []]);
});

test("reconnects back off if the peer closes every connection immediately", async () => {
  const times: number[] = [];
  const proxy = createServer((socket) => {
    times.push(performance.now());
    socket.destroy();
  });
  const port = await freePort();
  proxy.listen(port, host);
  const { it, gone } = presence();
  it.watch({ host, port, lease: "7" });
  await eventually(() => times.length >= 2);
  proxy.close();
  expect((times[1] ?? 0) - (times[0] ?? 0)).toBeGreaterThan(900);
  expect(gone).toEqual([]);
});
