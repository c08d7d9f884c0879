import { expect, test } from "bun:test";
import * as fc from "fast-check";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { isFullSendBuffer } from "../../../proxy/server/send_buffer.ts";
import { Delivery } from "../../../proxy/transport/delivery.ts";
import { nextDeadline } from "../../../proxy/transport/precise_timer.ts";

function connection(onData = () => {}) {
  const events: (Uint8Array | string)[] = [];
  const delivery = new Delivery({ onHandlerError() {} });
  delivery.handler = {
    onData(chunk) {
      events.push(chunk.slice());
      onData();
    },
    onDrain() {},
    onClose: () => events.push("close"),
  };
  delivery.coalesce(isFullSendBuffer);
  return {
    delivery,
    events,
    sizes: () => events.map((event) => (typeof event === "string" ? event : event.byteLength)),
  };
}

test("a response of several send buffers is delivered in one call, and leaves no timer", () => {
  const before = nextDeadline();
  const { delivery, sizes } = connection();
  for (const size of [100, 8192, 16_384, 300]) delivery.data(new Uint8Array(size));
  expect(sizes()).toEqual([100, 8192 + 16_384 + 300]);
  expect(nextDeadline()).toBe(before);
});

test("a response that exactly fills the send buffer is not delayed", () => {
  const { delivery, sizes } = connection();
  const chunk = new Uint8Array(8192);
  chunk.set(encodeBackend({ kind: "ReadyForQuery", status: "I" }), 8192 - 6);
  delivery.data(chunk);
  expect(sizes()).toEqual([8192]);
});

test("rows are delivered although the server sends no more", async () => {
  const delivered = Promise.withResolvers();
  const { delivery, sizes } = connection(delivered.resolve);
  delivery.data(new Uint8Array(8192));
  expect(sizes()).toEqual([]);
  await delivered.promise;
  expect(sizes()).toEqual([8192]);
});

test("delayed data precedes the close, also after an error", () => {
  for (const error of [undefined, new Error("reset")]) {
    const { delivery, sizes } = connection();
    delivery.data(new Uint8Array(8192));
    delivery.close(error);
    expect(sizes()).toEqual([8192, "close"]);
  }
});

test("interleaved connections deliver their own bytes in order, whatever the sizes and pauses", async () => {
  const step = fc.record({
    index: fc.nat(2),
    action: fc.constantFrom(1, 500, 8192, 8192, 32_768, 65_536, "pause", "resume"),
  });
  await fc.assert(
    fc.property(fc.array(step, { maxLength: 60, size: "max" }), async (steps) => {
      const connections = [0, 1, 2].map(() => ({ ...connection(), sent: [] as Uint8Array[] }));
      for (const [number, { index, action }] of steps.entries()) {
        const { delivery, sent } = connections[index] as (typeof connections)[0];
        if (typeof action === "string") delivery[action as "pause" | "resume"]();
        else {
          const chunk = new Uint8Array(action).fill(number + 1);
          sent.push(chunk.slice());
          delivery.data(chunk);
          chunk.fill(0); // the transport reuses its buffer
        }
      }
      for (const { delivery, events, sent } of connections) {
        delivery.resume();
        delivery.close();
        await Promise.resolve();
        expect(events.pop()).toBe("close");
        expect(Buffer.concat(events as Uint8Array[]).equals(Buffer.concat(sent))).toBe(true);
      }
    }),
  );
});
