import { expect, test } from "bun:test";
import { defaultSynchronousMode } from "../../../../core/failover/diagnosis/default_synchronous_mode.ts";
import type { FailoverServer } from "../../../../core/failover/diagnosis/failover_server.ts";

type Scenario = {
  readonly onPrimary?: string;
  readonly onStandby?: string;
  readonly isSyncManaged?: boolean;
  readonly senders?: Readonly<Record<string, string>>;
  readonly asyncCommit?: string;
};

function modeOf({ onPrimary = "", onStandby = "", senders = {}, ...scenario }: Scenario) {
  const { isSyncManaged, asyncCommit } = scenario;
  const primaryInfo = { asyncCommit, syncStates: new Map(Object.entries(senders)) };
  return defaultSynchronousMode([
    { node: 0, primaryInfo, syncNames: onPrimary, isSyncManaged },
    { node: 1, applicationName: "b", syncNames: onStandby },
  ] as unknown as readonly FailoverServer[]);
}

test.each<[string, string, Scenario]>([
  ["asynchronous replication", "on", { senders: { b: "async", barman: "async" } }],
  ["the operator's setting", "strict", { onPrimary: "ANY 1 (a, b)", senders: { b: "quorum" } }],
  ["a pgpool in mode on", "on", { onPrimary: "b", isSyncManaged: true }],
  ["a pgpool in strict mode", "strict", { onPrimary: "b", onStandby: "a", isSyncManaged: true }],
])("with %s, the default is %s", (_, mode, scenario) => {
  expect<string>(modeOf(scenario)).toBe(mode);
});

test.each<[string, Scenario]>([
  ["synchronous_commit is local", { asyncCommit: "synchronous_commit is local" }],
  ['"barman" is not one of these servers', { onPrimary: "barman", senders: { barman: "sync" } }],
])("there is no default if %s", (message, scenario) => {
  expect(() => modeOf(scenario)).toThrow(message);
});
