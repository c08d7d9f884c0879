import { expect, test } from "bun:test";
import { nodeId } from "../../../../../core/base/state.ts";
import type { StateChange } from "../../../../../proxy/isolation/client_state.ts";
import type { PinReason } from "../../../../../proxy/isolation/pin_reason.ts";
import {
  decideRelease,
  type ReleaseDecision,
} from "../../../../../proxy/pool/shared/lease/release_decision.ts";

type Conditions = {
  readonly change?: StateChange;
  readonly pin?: PinReason;
  readonly retained?: boolean;
  readonly settingsDiffer?: boolean;
  readonly setupPending?: boolean;
  readonly fatal?: boolean;
};

function decide(given: Conditions): ReleaseDecision {
  const { change = "none", pin, retained = false, setupPending = false, fatal = false } = given;
  const client = {
    settings: { key: "a" },
    isPinnedOnlyByChannels: () => pin === "only_channels",
    isPinned: () => pin !== undefined,
    retains: () => retained,
  };
  const connection = { settings: { key: given.settingsDiffer ? "b" : "a" } };
  const lease = { node: nodeId(0), connection, setup: { isPipelined: setupPending } };
  return decideRelease(client, lease, { fatal }, change);
}

test.each<[Conditions, ReleaseDecision]>([
  [{}, "release"],
  [{ fatal: true }, "release"],
  [{ change: "inferred" }, "release"],
  [{ change: "inferred", settingsDiffer: true }, "release"],

  [{ setupPending: true }, "cancel_setup"],
  [{ setupPending: true, retained: true }, "cancel_setup"],

  [{ change: "unknown" }, "inspect"],
  [{ change: "unknown", pin: "only_locks" }, "inspect"],
  [{ change: "unknown", pin: "only_channels" }, "inspect"],
  [{ change: "unknown", retained: true }, "inspect"],

  [{ retained: true }, "keep"],
  [{ retained: true, pin: "only_channels" }, "keep"],
  [{ retained: true, settingsDiffer: true }, "keep"],
  [{ retained: true, change: "inferred" }, "keep"],
  [{ retained: true, change: "inferred", settingsDiffer: true }, "inspect"],

  [{ pin: "temporary_objects" }, "keep"],
  [{ pin: "temporary_objects", fatal: true }, "keep"],
  [{ pin: "only_channels" }, "share_channels"],
  [{ pin: "only_channels", fatal: true }, "keep"],
])("the release decision for %j is %s", (conditions, decision) => {
  expect(decide(conditions)).toBe(decision);
});
