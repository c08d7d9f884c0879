import { expect, test } from "bun:test";
import type { NodeId } from "../../../core/base/state.ts";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { parseFingerprint } from "../../../proxy/auto_prepare/fingerprint.ts";
import { ServerSettings } from "../../../proxy/auto_prepare/server_settings.ts";
import { noSettings } from "../../../proxy/server/session_settings.ts";
import type { StatementCache } from "../../../proxy/session/statements/statement_cache.ts";

const before = parseFingerprint("1/none//");

/** A pool whose connections were all checked at time 0. */
function poolOf(size: number) {
  const settings = new ServerSettings();
  const caches = Array.from({ length: size }, () => ({}) as StatementCache);
  const checkAt = (now: number, index: number) =>
    settings.checkOf(
      { node: 0 as NodeId, cache: caches[index] as StatementCache },
      noSettings,
      before,
      now,
    );
  for (const index of caches.keys()) checkAt(0, index).onSuccess();
  return checkAt;
}

test("twenty busy connections share about two checks per interval", () => {
  const checkAt = poolOf(20);
  const pending = new Map<number, () => void>();
  let checks = 0;
  for (let now = 0; now < 10_000; now++) {
    pending.get(now)?.();
    const check = checkAt(now, now % 20);
    if (!check.isDue) continue;
    check.step();
    pending.set(now + 20, check.onSuccess);
    if (now >= 1000) checks++;
  }
  expect(checks).toBeWithin(90, 200);
});

test("a check without a response covers no other connection", () => {
  const checkAt = poolOf(2);
  checkAt(90, 0).step();
  expect(checkAt(100, 1).isDue).toBe(true);
});

test("a change on one connection makes the others due", () => {
  const checkAt = poolOf(2);
  const check = checkAt(200, 0);
  check.step();
  const value = "pgpool: server settings have changed to [2/none//]";
  check.onFailure(encodeBackend({ kind: "ErrorResponse", fields: [{ code: "M", value }] }));
  expect(checkAt(201, 0)).toMatchObject({ isDue: false, expected: { text: "2/none//" } });
  expect(checkAt(201, 1)).toMatchObject({ isDue: true, expected: before });
});
