import { expect, test } from "bun:test";
import { balanceReads } from "../../../../../proxy/session/forwarding/route/read_balancing.ts";

test.each([
  { isWaiting: false, isFull: true, expected: 1 },
  { isWaiting: true, isFull: false, expected: 1 },
  { isWaiting: true, isFull: true, expected: 0 },
])(
  "a waiting read is rerouted only to a pool with a free connection: %j",
  ({ isWaiting, isFull, expected }) => {
    const router = {
      loadBalanceNode: 0,
      chooseReadNode: () => 1,
      switchReadNode: (node: number) => Object.assign(router, { loadBalanceNode: node }),
    };
    const loads = { loadOf: () => ({ demand: 1, isFull }) };
    const session = { ports: { leases: { loads } }, router, segment: {}, transaction: {} };
    balanceReads(session as never, isWaiting);
    expect(router.loadBalanceNode).toBe(expected);
  },
);
