import { expect, test } from "bun:test";
import {
  ECANCELED,
  ENOBUFS,
  IORING_CQE_BUFFER_SHIFT,
  IORING_CQE_F_BUFFER,
  IORING_CQE_F_MORE,
  IORING_RECV_MULTISHOT,
} from "../../../../proxy/transport/kernel/layout.ts";
import { modifiers } from "../../../../proxy/transport/kernel/ring.ts";
import {
  outcomeOf,
  type UringRequests,
} from "../../../../proxy/transport/kernel/uring_requests.ts";
import { UringSocket } from "../../../../proxy/transport/kernel/uring_socket.ts";

const owner = {
  delivery: { data() {} },
  onSent() {},
  onPeerFinished() {},
  onFinishedInPause() {},
  onBroken() {},
};

/** A socket, and what it asks of the kernel. */
function socketOf() {
  const asked: string[] = [];
  const buffers = {
    take() {},
    release() {},
    views: { of: (_: number, length: number) => Buffer.alloc(length) },
  };
  const shared = {
    buffers,
    add: () => 1,
    remove() {},
    request: (operation: number) => {
      const isEndless = (operation & modifiers(0, IORING_RECV_MULTISHOT)) !== 0;
      asked.push(isEndless ? "all data" : "one piece");
    },
    cancel: () => asked.push("cancel"),
    receivesLater() {},
  };
  const socket = new UringSocket(shared as unknown as UringRequests, 5, owner);
  const received = (length: number, flags = 0) =>
    socket.outcome(
      outcomeOf.receive,
      length,
      flags | IORING_CQE_F_BUFFER | (1 << IORING_CQE_BUFFER_SHIFT),
    );
  return { socket, received, asked: () => asked.splice(0) };
}

test("a socket is detached although the kernel had no buffer for it", async () => {
  const { socket } = socketOf();
  const detached = socket.detach();
  socket.outcome(outcomeOf.receive, -ENOBUFS, 0);
  expect(await detached).toMatchObject({ descriptor: 5 });
}, 1000);

test("a peer that sends more than its reader takes is read piece by piece, until it sends less", () => {
  const { socket, received, asked } = socketOf();
  received(16_384, IORING_CQE_F_MORE);
  expect(asked()).toEqual(["all data"]);
  socket.pause();
  for (let count = 0; count < 10; count++) received(16_384, IORING_CQE_F_MORE);
  socket.outcome(outcomeOf.receive, -ECANCELED, 0);
  expect(asked()).toEqual(["cancel"]);
  socket.resume();
  received(8192);
  expect(asked()).toEqual(["one piece", "one piece"]);
  socket.pause();
  // These are so few that a peer that disconnects is still noticed.
  received(16_384);
  expect(asked()).toEqual(["one piece"]);
  received(16_384);
  expect(asked()).toEqual([]);
  socket.resume();
  received(100);
  expect(asked()).toEqual(["one piece", "all data"]);
});
