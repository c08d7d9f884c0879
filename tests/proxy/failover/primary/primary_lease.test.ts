import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import {
  PRIMARY_LEASE_MS,
  PrimaryLease,
} from "../../../../proxy/failover/primary/primary_lease.ts";

const primary = nodeId(0);

function fixture(isRequired: boolean) {
  let now = 0;
  let timer = { at: 0, wake: () => {} };
  const requests: ((isConfirmed: boolean) => void)[] = [];
  const quarantinedAt: number[] = [];
  const lease = new PrimaryLease({
    state: () =>
      quarantinedAt.length === 0
        ? { primary, quarantinedPrimary: undefined }
        : { primary: undefined, quarantinedPrimary: primary },
    isRequired: () => isRequired,
    confirm: () => new Promise((resolve) => requests.push(resolve)),
    quarantine: () => quarantinedAt.push(now),
    clock: () => now,
    after: (ms, wake) => {
      timer = { at: now + ms, wake };
      return () => {};
    },
  });
  lease.start();
  const runUntil = async (end: number) => {
    while (timer.at <= end) {
      await Promise.resolve();
      now = timer.at;
      timer.wake();
    }
  };
  return { lease, requests, quarantinedAt, runUntil };
}

test("the lease counts from the last confirmed request, and can be renewed in quarantine", async () => {
  const { lease, requests, quarantinedAt, runUntil } = fixture(true);
  await runUntil(3000);
  requests[1]?.(true);
  requests[2]?.(false);
  await runUntil(10_000);
  expect(quarantinedAt).toEqual([1000 + PRIMARY_LEASE_MS]);
  expect(lease.isExpired(primary)).toBe(true);
  requests.at(-1)?.(true);
  await runUntil(11_000);
  expect(lease.isExpired(primary)).toBe(false);
});

test("a primary that cannot be fenced needs no lease", async () => {
  const { requests, quarantinedAt, runUntil } = fixture(false);
  await runUntil(10_000);
  expect([requests, quarantinedAt]).toEqual([[], []]);
});
