import { expect, test } from "bun:test";
import { Outgoing } from "../../../../proxy/transport/kernel/outgoing.ts";
import type { SendBlock } from "../../../../proxy/transport/kernel/send_memory.ts";

test("bytes just behind the last piece of the same block become a part of it", () => {
  const [block, other] = [{}, {}] as [SendBlock, SendBlock];
  const outgoing = new Outgoing();
  outgoing.add(1000, 10, block);
  expect(outgoing.extend(1010, 5, block)).toBe(true);
  expect(outgoing.extend(1016, 5, block)).toBe(false);
  expect(outgoing.extend(1015, 5, other)).toBe(false);
  outgoing.add(2000, 10, block);
  expect(outgoing.extend(1015, 5, block)).toBe(false);
  expect(outgoing.extend(2010, 5, block)).toBe(true);
  expect(outgoing).toMatchObject({ pieces: 2, bytes: 30 });

  const released: unknown[] = [];
  const memory = { release: (each: unknown) => released.push(each) };
  outgoing.sent(27, memory as never, memory as never);
  expect(outgoing).toMatchObject({ pieces: 1, bytes: 3, address: 2012 });
  expect(released).toHaveLength(1);
});
