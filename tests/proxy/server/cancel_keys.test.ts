import { describe, expect, test } from "bun:test";
import { CancelKeys } from "../../../proxy/server/cancel_keys.ts";

/** Gives these bytes, again and again, as secrets of whatever length. */
function drawing(...draws: readonly number[]) {
  let next = 0;
  return (count: number) => new Uint8Array(count).fill(draws[next++ % draws.length] ?? 0);
}

describe("CancelKeys", () => {
  const connection = (length: number) => ({
    processId: 42,
    secretKey: new Uint8Array(length).fill(9),
  });

  test.each([4, 32])("each client of a connection gets its own %d-byte secret", (length) => {
    const keys = new CancelKeys<string>(drawing(1, 2));
    const alice = keys.issue(connection(length), "alice");
    expect(alice).toEqual({ processId: 42, secretKey: new Uint8Array(length).fill(1) });
    keys.revoke(alice);
    const bob = keys.issue(connection(length), "bob");
    expect(bob.processId).toBe(42);
    expect(keys.holderOf(alice)).toBeUndefined();
    expect(keys.holderOf(bob)).toBe("bob");
    expect(keys.holderOf(connection(length))).toBeUndefined();
  });

  test("servers that use the same process id do not make two clients share a key", () => {
    const keys = new CancelKeys<string>(drawing(1, 1, 2));
    const alice = keys.issue(connection(4), "alice");
    const bob = keys.issue(connection(4), "bob");
    expect([keys.holderOf(alice), keys.holderOf(bob)]).toEqual(["alice", "bob"]);
  });

  test("a server that gives no key leaves its clients without one", () => {
    const keys = new CancelKeys<string>(drawing(1));
    expect(keys.issue(connection(0), "alice").secretKey.length).toBe(0);
    expect(keys.issue(connection(0), "bob").secretKey.length).toBe(0);
  });
});
