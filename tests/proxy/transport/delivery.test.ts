import { expect, test } from "bun:test";
import * as fc from "fast-check";
import type { ConnHandler } from "../../../proxy/transport/conn.ts";
import { Delivery } from "../../../proxy/transport/delivery.ts";

/** Microtasks, and the turn of the loop that `endHandshake` waits for. */
const turns = async () => {
  for (let i = 0; i < 4; i++) await new Promise((resolve) => setImmediate(resolve));
};

function recorder() {
  const output: string[] = [];
  const handler: ConnHandler = {
    onData: (chunk) => void output.push(String(chunk[0])),
    onDrain: () => void output.push("drain"),
    onClose: (error) => void output.push(error === undefined ? "close" : `close ${error.message}`),
  };
  return { output, handler };
}

const chunk = (n: number) => Uint8Array.of(n);

test("any mixture of chunks, pauses and handshakes delivers every chunk once, in order", async () => {
  const action = fc.constantFrom(
    "data",
    "pause",
    "resume",
    "beginHandshake",
    "endHandshake",
    "turn",
  );
  await fc.assert(
    fc.property(
      fc.array(action, { maxLength: 40, size: "max" }),
      fc.boolean(),
      async (actions, late) => {
        const delivery = new Delivery({ onHandlerError() {} });
        const { output, handler } = recorder();
        if (!late) delivery.handler = handler;
        let sent = 0;
        for (const each of actions) {
          if (each === "data") delivery.data(chunk(sent++));
          else if (each === "turn") await turns();
          else delivery[each]();
        }
        if (late) {
          expect(output).toEqual([]);
          delivery.handler = handler;
        }
        delivery.close();
        delivery.resume();
        delivery.endHandshake();
        await turns();
        const all = Array.from({ length: sent }, (_, n) => String(n));
        expect(output).toEqual([...all, "close"]);
      },
    ),
    { numRuns: 150 },
  );
});

test("while paused nothing comes, and a handler that pauses again stops the rest", async () => {
  const delivery = new Delivery({ onHandlerError() {} });
  const output: number[] = [];
  delivery.handler = {
    onData(bytes) {
      output.push(bytes[0] ?? -1);
      delivery.pause();
    },
    onDrain() {},
    onClose: () => void output.push(99),
  };
  for (let n = 0; n < 3; n++) delivery.data(chunk(n));
  delivery.close();
  const seen: number[][] = [];
  for (let i = 0; i < 3; i++) {
    await turns();
    seen.push([...output]);
    delivery.resume();
  }
  await turns();
  expect(seen).toEqual([[0], [0, 1], [0, 1, 2]]);
  expect(output).toEqual([0, 1, 2, 99]);
});

type Variant = "failure" | "close" | "mute" | "closeSoon";
const endings: readonly (readonly [string, readonly Variant[], string])[] = [
  ["a failure", ["failure"], "close reset"],
  ["closeSoon", ["closeSoon"], "close bug"],
  ["an orderly end after mute", ["mute", "close"], "close"],
  ["mute after an orderly end", ["close", "mute"], "close"],
  ["closeSoon after an orderly end", ["close", "closeSoon"], "close bug"],
];
test.each(endings)("%s drops buffered data and is reported once", async (_, variants, received) => {
  const delivery = new Delivery({ onHandlerError() {} });
  const finish: Record<Variant, () => void> = {
    failure: () => delivery.close(new Error("reset")),
    close: () => delivery.close(),
    mute: () => delivery.mute(),
    closeSoon: () => delivery.closeSoon(new Error("bug")),
  };
  const { output, handler } = recorder();
  delivery.handler = handler;
  delivery.pause();
  delivery.data(chunk(1));
  for (const variant of variants) finish[variant]();
  delivery.close();
  delivery.closeSoon(new Error("second"));
  delivery.resume();
  delivery.data(chunk(2));
  delivery.drained();
  await turns();
  expect(output).toEqual([received]);
});

test("a handler's exception reaches the owner, even if it is not an Error", () => {
  const thrown: string[] = [];
  const delivery = new Delivery({ onHandlerError: (error) => thrown.push(error.message) });
  delivery.handler = {
    onData() {
      throw new Error("data");
    },
    onDrain() {
      throw "drain";
    },
    onClose() {
      throw new Error("close");
    },
  };
  delivery.data(chunk(1));
  delivery.drained();
  delivery.close();
  expect(thrown).toEqual(["data", "drain"]);
});
