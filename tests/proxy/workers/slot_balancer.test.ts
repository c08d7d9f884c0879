/** Slot balancing between workers. */
import { expect, test } from "bun:test";
import type { Slot, SlotRecord } from "../../../proxy/pool/slots/slots.ts";
import type { WorkerLoad } from "../../../proxy/workers/rpc_api.ts";
import { SlotBalancer } from "../../../proxy/workers/slot_balancer.ts";

type Workers = Parameters<SlotBalancer["balance"]>[0];

const never = Number.POSITIVE_INFINITY;
const idle = { clients: 0, busy: 0, received: 0, freeSlots: 0, waiting: 0, waitingSince: never };

/** Workers with two slots each. `taken` tells who has got how many. */
function fixture(...loads: WorkerLoad[]) {
  const count = loads.length;
  const slots = Array.from({ length: 2 * count }, (_, index) => ({ index, pid: 0, startedAt: 0 }));
  const owners = new SlotBalancer(slots as unknown as readonly Slot[], count, () => Date.now());
  const taken: string[] = [];
  /** By worker: gives the slot that it was asked for in turn. */
  const inTurn = new Map<number, (slot: SlotRecord | undefined) => void>();
  const workers = loads.map((_, at) => ({
    get load() {
      return loads[at];
    },
    calls: {
      call: async (name: string, [count]: [number]) => {
        if (name === "giveNextFreeSlot") return await new Promise((give) => inTurn.set(at, give));
        loads[at] = { ...idle, freeSlots: (loads[at]?.freeSlots ?? 0) - count };
        return owners.of(at).slice(0, count);
      },
      notify: (_name: string, given: readonly unknown[]) => {
        taken.push(`${at} gets ${given.length}`);
        loads[at] = idle;
      },
    },
  })) as unknown as Workers;
  return { owners, workers, loads, taken, inTurn };
}

const settled = () => new Promise((resolve) => setImmediate(resolve));
const waitingSince = (since: number) => ({ ...idle, waiting: 1, waitingSince: since });

test("a worker whose clients begin to wait while slots are on their way to another gets some, too", async () => {
  const { owners, workers, loads, taken } = fixture(
    { ...idle, freeSlots: 2 },
    waitingSince(0),
    idle,
  );
  owners.balance(workers);
  loads[2] = waitingSince(1);
  owners.balance(workers);
  await settled();
  expect(taken).toEqual(["1 gets 1", "2 gets 1"]);
});

test("a client that waits longer than those of another worker gets the next slot of that one", async () => {
  const { owners, workers, taken, inTurn } = fixture(
    waitingSince(10_000),
    waitingSince(10_900),
    waitingSince(11_100),
    idle,
  );
  owners.balance(workers);
  owners.balance(workers);
  expect([...inTurn.keys()]).toEqual([2, 3]);
  const [slot] = owners.of(3);
  inTurn.get(3)?.(slot);
  await settled();
  expect(taken).toEqual(["0 gets 1"]);
  expect(owners.of(0)).toHaveLength(3);
  expect(owners.of(3)).toHaveLength(1);
});

test("an unneeded slot is returned", async () => {
  const { owners, workers, loads, taken, inTurn } = fixture(waitingSince(0), idle);
  owners.balance(workers);
  loads[0] = idle;
  inTurn.get(1)?.(owners.of(1)[0]);
  await settled();
  expect(taken).toEqual(["1 gets 1"]);
  expect(owners.of(1)).toHaveLength(2);
});

test("a client that has just begun to wait may get a slot of its own worker", async () => {
  const { owners, workers, loads, taken } = fixture({ ...idle, freeSlots: 2 }, idle);
  loads[1] = waitingSince(Date.now() + 20); // it has waited for less than nothing
  owners.balance(workers);
  await settled();
  expect(taken).toEqual([]);
  while (taken.length === 0) await settled();
  expect(taken).toEqual(["1 gets 1"]);
});
