import { describe, expect, test } from "bun:test";
import { adoptDescriptor } from "../../../proxy/transport/bun.ts";
import { receiveBlocking, sendBlocking } from "../../../proxy/transport/kernel/blocking_io.ts";
import { receiveDescriptor, sendDescriptor } from "../../../proxy/transport/kernel/fd_passing.ts";
import { closeDescriptor, socketPair } from "../../../proxy/transport/kernel/pair.ts";
import { PassedClients, passClient } from "../../../proxy/workers/passed_clients.ts";
import { encodeMessage, MessageDecoder, RpcChannel } from "../../../proxy/workers/rpc_channel.ts";

interface Work {
  double(value: number): Promise<number>;
  fail(): void;
  wait(signal: AbortSignal): Promise<string>;
  note(pattern: RegExp, names: ReadonlyMap<string, number>): void;
}

const adopt = (descriptor: number) =>
  adoptDescriptor(descriptor, { kind: "unix" }, new Uint8Array());

async function ends(work: Partial<Work>) {
  const [one, other] = socketPair();
  const ended = Promise.withResolvers<void>();
  const asking = new RpcChannel<Work>(await adopt(one), {}, ended.resolve);
  const answering = new RpcChannel<Record<string, never>>(await adopt(other), work, () => {});
  return { asking, answering, ended: ended.promise };
}

describe.skipIf(process.platform !== "linux")("RPC calls", () => {
  test("return, throw and can be aborted", async () => {
    const { asking, answering, ended } = await ends({
      double: async (value) => 2 * value,
      fail: () => {
        throw new Error("not today");
      },
      wait: (signal) =>
        new Promise((resolve) => signal.addEventListener("abort", () => resolve("given up"))),
    });
    expect(await Promise.all([asking.call("double", [1]), asking.call("double", [2])])).toEqual([
      2, 4,
    ]);
    expect(asking.call("fail", [])).rejects.toThrow("not today");
    const patience = new AbortController();
    const response = asking.call("wait", [], patience.signal);
    patience.abort();
    expect(await response).toBe("given up");
    const left = asking.call("wait", []);
    answering.end();
    await ended;
    expect(left).rejects.toThrow("the peer process exited");
    expect(asking.call("double", [1])).rejects.toThrow("the peer process exited");
  });

  test("preserve patterns and maps", async () => {
    const observed = Promise.withResolvers<unknown[]>();
    const { asking } = await ends({ note: (...args) => observed.resolve(args) });
    asking.notify("note", /a+/i, new Map([["b", 1]]));
    expect(await observed.promise).toEqual([/a+/i, new Map([["b", 1]])]);
  });

  test("a passed descriptor refers to the same socket", () => {
    const [variant, end] = socketPair();
    const [near, far] = socketPair();
    expect(receiveDescriptor(end)).toBeUndefined();
    sendDescriptor(variant, far, 2 ** 40);
    closeDescriptor(far);
    const { descriptor: received = -1, label } = receiveDescriptor(end) ?? {};
    expect(label).toBe(2 ** 40);
    const soon = performance.now() + 1000;
    expect(sendBlocking(near, Buffer.from("hello"), soon)).toHaveLength(0);
    expect(Buffer.from(receiveBlocking(received, soon) ?? "").toString()).toBe("hello");
    expect(receiveBlocking(received, performance.now())).toBeUndefined();
    for (const each of [variant, end, near, received]) closeDescriptor(each);
  });

  test("clients and calls are taken in the order in which they were sent", async () => {
    const [variant, end] = socketPair();
    const events: unknown[] = [];
    const { asking, answering } = await ends({
      double: async (value) => events.push(value),
    });
    const clients = new PassedClients(end, (socket) => {
      events.push(socket?.kind);
      closeDescriptor(socket?.descriptor ?? -1);
    });
    answering.betweenMessages = () => clients.acceptUpTo(answering.handled);
    const pass = (kind: "tcp" | "unix") =>
      passClient(variant, { descriptor: variant, kind }, asking.sent);

    pass("tcp");
    asking.notify("double", 1);
    pass("unix");
    answering.betweenMessages(); // the socket of the clients is read first
    expect(events).toEqual(["tcp"]);
    pass("tcp");
    const answered = asking.call("double", [2]);
    pass("unix");
    await answered;
    expect(events).toEqual(["tcp", 1, "unix", "tcp", 2, "unix"]);
    asking.end();
    for (const each of [variant, end]) closeDescriptor(each);
  });
});

test("messages are decoded for any chunking", () => {
  const bytes = Buffer.concat([1, "two", [3]].map(encodeMessage));
  for (let size = 1; size <= bytes.length; size++) {
    const pieces = new MessageDecoder();
    const found: unknown[] = [];
    for (let at = 0; at < bytes.length; at += size) {
      found.push(...pieces.add(bytes.subarray(at, at + size)));
    }
    expect(found).toEqual([1, "two", [3]]);
  }
});
