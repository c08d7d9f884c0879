/** Client timeouts. All are 10 seconds here. */
import { expect, test } from "bun:test";
import { type IdleClient, idleTimeoutError } from "../../../proxy/engine/client_limits.ts";

const config = {
  client_idle_limit: 10,
  client_idle_limit_in_recovery: 10,
  kept_connection_timeout: 10,
};
const none = { ...config, client_idle_limit: 0 };
const idle: IdleClient = {
  config,
  isPaused: false,
  leases: undefined,
};
const keeping = { ...idle, config: none, leases: { state: { pinReason: "LISTEN" } } };
const disabled = { queryTimeoutMs: 0, idleTransactionTimeoutMs: 0, transactionTimeoutMs: 0 };
const perUser = { ...idle, timeouts: { settings: { ...disabled, clientIdleTimeoutMs: 100_000 } } };
const rushed = { ...idle, config: { ...none, client_idle_limit_in_recovery: -1 } };

const cases: readonly [string, IdleClient, number, boolean, string | undefined][] = [
  ["client_idle_limit does not expire early", idle, 9_999, false, undefined],
  ["client_idle_limit expires on time", idle, 10_001, false, "client_idle_limit:10"],
  ["a paused client is exempt", { ...idle, isPaused: true }, 99_000, false, undefined],
  ["0 disables the limit", { ...idle, config: none }, 99_000, false, undefined],
  ["recovery has its own limit", { ...idle, config: none }, 99_000, true, "in_recovery:10"],
  ["a negative limit ends everybody in recovery", rushed, 0, true, "online recovery"],
  ["and nobody else", rushed, 99_000, false, undefined],
  [
    "a pinned client is disconnected after kept_connection_timeout",
    keeping,
    11_000,
    false,
    "LISTEN",
  ],
  ["unless it waits for RESUME", { ...keeping, isPaused: true }, 99_000, false, undefined],
  ["client_idle_timeout overrides client_idle_limit", perUser, 99_000, false, undefined],
  ["a pinned client may be idle for a shorter time", keeping, 10_000, false, undefined],
];

test.each(cases)("%s", (_, client, idleMs, isQuiescing, expected) => {
  const error = idleTimeoutError(client, idleMs, isQuiescing);
  if (expected === undefined) expect(error).toBeUndefined();
  else expect(`${error?.message} ${error?.detail}`).toContain(expected);
});
