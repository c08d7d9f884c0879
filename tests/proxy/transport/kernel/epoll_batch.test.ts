/** Sockets that are ready in the same epoll batch, with and without io_submit. */
import { afterEach, beforeEach, describe, expect, mock, spyOn, test } from "bun:test";
import { readSync, writeSync } from "node:fs";
import { KernelConn } from "../../../../proxy/transport/kernel/conn.ts";
import { EpollPoller } from "../../../../proxy/transport/kernel/epoll.ts";
import { cpuArch, libc } from "../../../../proxy/transport/kernel/libc.ts";
import { closeDescriptor, socketPair } from "../../../../proxy/transport/kernel/pair.ts";

const bytesOf = (text: string) => new TextEncoder().encode(text);
const cleanUps: (() => void)[] = [];
let poller: EpollPoller;

afterEach(() => {
  for (const cleanUp of cleanUps.splice(0)) cleanUp();
  mock.restore();
});

/** A socket of the poller, whose peer the test reads and writes directly. */
function open(onData: (chunk: Uint8Array) => void = () => {}) {
  const [ours, theirs] = socketPair();
  const events: string[] = [];
  const socket = poller.open(ours, {
    delivery: { data: onData },
    onSent: () => events.push("sent"),
    onPeerEnd: () => events.push("finished"),
    onPeerEndWhilePaused() {},
    onError: (error) => events.push(error.message),
  });
  let isThere = true;
  const leave = () => {
    if (isThere) closeDescriptor(theirs);
    isThere = false;
  };
  cleanUps.push(leave, () => socket.close());
  const observed = () => {
    const buffer = Buffer.alloc(1 << 20);
    try {
      return buffer.toString("latin1", 0, readSync(theirs, buffer));
    } catch {
      return "";
    }
  };
  return { socket, events, observed, leave, send: (text: string) => writeSync(theirs, text) };
}

describe.each(["permitted", "refused", "failing"])("where io_submit is %s", (how) => {
  beforeEach(() => {
    if (how === "refused") spyOn(libc(), "ioSetup").mockReturnValue(-1);
    if (how === "failing") spyOn(libc(), "ioSubmit").mockReturnValue(-1);
    const [runtime, other] = socketPair();
    cleanUps.push(() => [runtime, other].forEach(closeDescriptor));
    poller = new EpollPoller(runtime, cpuArch ?? "x64");
  });

  test("each of many peers gets its own responses in order across batches", () => {
    const peers = Array.from({ length: 75 }, (_, index) => {
      const peer = open((chunk) => {
        peer.socket.send(chunk);
        last.socket.send(bytesOf("."));
        peer.socket.send(bytesOf(" from "));
        peer.socket.send(bytesOf(String(index).repeat(index * 70)));
        peer.socket.send(chunk.subarray(1));
      });
      return peer;
    });
    const last = open();
    for (let turn = 0; turn < 20; turn++) {
      for (const [index, { send }] of peers.entries()) send(`<${turn} ${index}>`);
      poller.turn(0);
      const expected = (index: number) =>
        `<${turn} ${index}> from ${String(index).repeat(index * 70)}${turn} ${index}>`;
      expect(peers.map(({ observed }) => observed())).toEqual(
        peers.map((_, index) => expected(index)),
      );
      expect(last.observed()).toBe(".".repeat(peers.length));
    }
  });

  test("one message reaches more sockets than a batch holds", () => {
    const listeners = Array.from({ length: 70 }, () => open());
    open((chunk) => {
      for (const { socket } of listeners) socket.send(chunk);
    }).send("to all");
    poller.turn(0);
    expect(listeners.map(({ observed }) => observed())).toEqual(listeners.map(() => "to all"));
  });

  test("a slow peer gets everything, and the sender is paused and resumed", () => {
    const slow = open();
    let isFull = false;
    const source = open((chunk) => {
      isFull = !slow.socket.send(chunk);
    });
    const beside = open((chunk) => beside.socket.send(chunk));
    let output = "";
    for (let count = 0; !isFull && count < 1000; count++) {
      const text = `${count},`.repeat(1500);
      output += text;
      source.send(text);
      beside.send("x");
      poller.turn(0);
      expect(beside.observed()).toBe("x");
    }
    expect(isFull).toBe(true);
    const observed = slow.observed();
    poller.turn(0);
    expect(observed + slow.observed()).toBe(output);
    expect(slow.events).toEqual(["sent"]);
  });

  test("what is sent before a close arrives, and the closed socket reports nothing more", () => {
    const reported: string[] = [];
    const first = open(() => {
      second.socket.send(bytesOf("goodbye"));
      second.socket.close();
    });
    const second = open((chunk) => reported.push(String(chunk)));
    first.send("x");
    second.send("y");
    poller.turn(0);
    expect([second.observed(), reported]).toEqual(["goodbye", []]);
  });

  test("a socket that is detached after it was read takes its data along", async () => {
    let detaching: ReturnType<typeof second.socket.detach> | undefined;
    const first = open(() => {
      second.socket.send(bytesOf("S"));
      detaching = second.socket.detach();
    });
    const second = open(() => second.events.push("data"));
    first.send("x");
    second.send("hello");
    poller.turn(0);
    const detached = await detaching;
    closeDescriptor(detached?.descriptor ?? -1);
    expect(detached?.received).toEqual(bytesOf("hello"));
    expect([second.observed(), second.events]).toEqual(["S", []]);
  });

  test("a peer's disconnect affects only its connection", () => {
    const [gone, there] = [open(), open()];
    open((chunk) => {
      gone.leave();
      gone.socket.send(chunk);
      there.socket.send(chunk);
    }).send("x");
    poller.turn(0);
    poller.turn(0);
    expect([gone.events, there.observed()]).toEqual([["connection lost: broken pipe"], "x"]);
  });

  test("the last message of a peer is read before a failed write is reported", () => {
    const server = open((chunk) => server.events.push(Buffer.from(chunk).toString()));
    open((chunk) => {
      server.send("FATAL");
      server.leave();
      server.socket.send(chunk);
    }).send("x");
    for (let turn = 0; turn < 3; turn++) poller.turn(0);
    expect(server.events).toEqual(["FATAL", "connection lost: broken pipe"]);
  });

  test("an owner that throws loses its own connection, and the others keep their data", () => {
    const echoing = () => {
      const peer = open((chunk) => peer.socket.send(chunk));
      return peer;
    };
    const throwing = () => {
      throw new Error("out of memory");
    };
    const peers = [echoing(), open(throwing), echoing()];
    for (const [index, { send }] of peers.entries()) send(String(index));
    poller.turn(0);
    expect(peers.map(({ observed, events }) => observed() + events)).toEqual([
      "0",
      "out of memory",
      "2",
    ]);
  });

  test("a connection that ends after a last message does not wait for the peer to read", () => {
    const [ours, theirs] = socketPair();
    const conn = new KernelConn(poller, ours, { kind: "unix" });
    cleanUps.push(
      () => closeDescriptor(theirs),
      () => conn.destroy(),
    );
    const mayGoOn: boolean[] = [];
    conn.handler = {
      onData() {
        mayGoOn.push(conn.send(bytesOf("FATAL")), conn.send(bytesOf("")));
        conn.end();
      },
      onDrain() {},
      onClose() {},
    };
    conn.send(new Uint8Array(80_000)); // epoll does not call the socket writable any more
    const shutdown = spyOn(libc(), "shutdown");
    writeSync(theirs, "x");
    poller.turn(0);
    expect([mayGoOn, shutdown.mock.calls.length]).toEqual([[true, true], 1]);
  });

  test("a waiter is notified when buffered data has drained", () => {
    const peer = open((chunk) => {
      peer.socket.send(chunk);
      peer.events.push(`${peer.socket.unsent} unsent`);
      peer.socket.notifyWhenSent();
    });
    peer.send("abc");
    for (let turn = 0; turn < 3; turn++) poller.turn(0);
    expect([peer.observed(), peer.events]).toEqual(["abc", ["3 unsent", "sent"]]);
  });

  if (how !== "permitted") return;
  test("ten messages are passed on by two calls, without a copy", () => {
    const peers = Array.from({ length: 10 }, () => {
      const peer = open((chunk) => peer.socket.send(chunk));
      peer.send("x");
      return peer;
    });
    const calls = (["ioSubmit", "recv", "send"] as const).map((name) => spyOn(libc(), name));
    const copies = spyOn(Object.getPrototypeOf(Uint8Array.prototype), "set");
    poller.turn(0);
    expect([...calls, copies].map((spy) => spy.mock.calls.length)).toEqual([2, 0, 0, 0]);
    expect(peers.map(({ observed }) => observed()).join("")).toBe("x".repeat(10));
  });
});
