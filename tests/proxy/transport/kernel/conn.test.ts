/** Socket calls made by a kernel transport connection. */
import { expect, test } from "bun:test";
import { KernelConn } from "../../../../proxy/transport/kernel/conn.ts";
import type { EpollPoller } from "../../../../proxy/transport/kernel/epoll.ts";
import type { EpollSocket, SocketOwner } from "../../../../proxy/transport/kernel/epoll_socket.ts";

test("resumes reading once data buffered during a pause is delivered", async () => {
  let owner: SocketOwner | undefined;
  let isReading = true;
  const socket: Partial<EpollSocket> = {
    unsent: 0,
    pause: () => {
      isReading = false;
    },
    resume: () => {
      isReading = true;
    },
  };
  const poller: Partial<EpollPoller> = {
    open: (_descriptor, of) => {
      owner = of;
      return socket as EpollSocket;
    },
  };
  const conn = new KernelConn(poller as EpollPoller, -1, { kind: "unix" });
  const received: number[] = [];
  // As one that passes on more than its own peer takes at once.
  conn.handler = {
    onData: ([byte]) => {
      received.push(byte ?? -1);
      conn.pause();
    },
    onDrain() {},
    onClose() {},
  };
  await Promise.resolve();
  for (const byte of [1, 2, 3]) owner?.delivery.data(Uint8Array.of(byte));
  expect([received, isReading]).toEqual([[1], false]);
  for (const soFar of [
    [1, 2],
    [1, 2, 3],
  ]) {
    conn.resume();
    expect(isReading).toBe(false);
    await Promise.resolve();
    expect([received, isReading]).toEqual([soFar, false]);
  }
  conn.resume();
  expect(isReading).toBe(true);
});
