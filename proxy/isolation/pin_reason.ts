/** Why a connection is pinned. Code compares the identifiers; the descriptions are only displayed. */
import { COMPUTED_SETTING_PIN, TOO_MANY_SETTINGS_PIN } from "../../core/reports/advice/pins.ts";

const descriptions = {
  temporary_objects: "temporary table",
  holdable_cursor: "cursor WITH HOLD",
  only_locks: "advisory lock",
  only_channels: "LISTEN",
  channels_and_locks: "LISTEN and advisory lock",
  privileged_setting: "privileged setting",
  unreadable_settings: "settings that cannot be read",
  computed_setting_name: COMPUTED_SETTING_PIN,
  too_many_settings: TOO_MANY_SETTINGS_PIN,
  non_ascii_setting_name: "name of a setting beyond ASCII",
  loaded_library: "loaded library",
  memory_state: "extension state",
  prepared_statement: "PREPARE",
  unreadable_code: "stored code that cannot be read",
  // The pool sets these on a connection. An inspection finds the others.
  currval: "currval() or lastval()",
  process_id: "process ID",
} as const;

/** A function that creates untracked state, or such state and the stored code that created it. */
type Description = `${string}()` | `${string} in ${string}`;

export type PinReason = keyof typeof descriptions | Description;

const isDescription = (reason: PinReason): reason is Description => !(reason in descriptions);

/** For SHOW, metrics and the log. */
export const describePin = (reason: PinReason): string =>
  isDescription(reason) ? reason : descriptions[reason];

/** Whether SET or RESET may remove this pin reason. */
export const isPinnedBySettings = (reason: PinReason | undefined): boolean =>
  reason === "privileged_setting" || reason === "unreadable_settings";
