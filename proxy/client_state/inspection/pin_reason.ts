/** Why a connection is pinned. Code compares the identifiers; the descriptions are only displayed. */

const descriptions = {
  temporary_objects: "temporary table",
  holdable_cursor: "cursor WITH HOLD",
  only_locks: "advisory lock",
  only_channels: "LISTEN",
  channels_and_locks: "LISTEN and advisory lock",
  privileged_setting: "privileged setting",
  unreadable_settings: "settings that cannot be read",
  computed_setting_name: "set_config() of a computed name",
  non_ascii_setting_name: "name of a setting beyond ASCII",
  loaded_library: "loaded library",
} as const;

/** A function that creates state which no query can detect. */
type PinningCall = `${string}()`;

export type PinReason = keyof typeof descriptions | PinningCall;

const isCall = (reason: PinReason): reason is PinningCall => !(reason in descriptions);

/** For SHOW, metrics and the log. */
export const describePin = (reason: PinReason): string =>
  isCall(reason) ? reason : descriptions[reason];

/** Whether SET or RESET may remove this pin reason. */
export const isPinnedBySettings = (reason: PinReason | undefined): boolean =>
  reason === "privileged_setting" || reason === "unreadable_settings";
