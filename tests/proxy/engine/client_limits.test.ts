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
  session: { busy: false },
  lastReceivedAt: 0,
  busySeenAt: 0,
  isPaused: false,
  leases: undefined,
};
const keeping = { ...idle, config: none, leases: { state: { pinReason: "LISTEN" } } };
const disabled = { queryTimeoutMs: 0, idleTransactionTimeoutMs: 0, transactionTimeoutMs: 0 };
const perUser = { ...idle, timeouts: { settings: { ...disabled, clientIdleTimeoutMs: 100_000 } } };
const rushed = { ...idle, config: { ...none, client_idle_limit_in_recovery: -1 } };

const cases: readonly [string, IdleClient, number, boolean, string | undefined][] = [
  ["a late tick does not terminate a client early", idle, 10_001, false, undefined],
  ["the next tick terminates it", idle, 11_000, false, "client_idle_limit:10"],
  ["a busy one may", { ...idle, session: { busy: true } }, 99_000, true, undefined],
  [
    "a client whose messages are held back may",
    { ...idle, isPaused: true },
    99_000,
    false,
    undefined,
  ],
  ["without a limit it may", { ...idle, config: none }, 99_000, false, undefined],
  ["but not in recovery", { ...idle, config: none }, 99_000, true, "in_recovery:10"],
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
  [
    "the time of a statement does not count",
    { ...idle, busySeenAt: 90_000 },
    99_000,
    true,
    undefined,
  ],
  ["client_idle_timeout overrides client_idle_limit", perUser, 99_000, false, undefined],
  ["a pinned client may be idle for a shorter time", keeping, 10_000, false, undefined],
];

test.each(cases)("%s", (_, client, now, mustAllLeave, expected) => {
  const error = idleTimeoutError(client, now, mustAllLeave);
  if (expected === undefined) expect(error).toBeUndefined();
  else expect(`${error?.message} ${error?.detail}`).toContain(expected);
});
