/** Applies the changes found on one connection to the settings of its client. */
import { ISOLATION, type SessionSettings, settingsLike } from "../../server/session_settings.ts";

export type ConnectionChange = {
  /** The connection's settings when the client acquired it. */
  readonly before: SessionSettings;
  readonly after: SessionSettings;
  readonly isPrimary: boolean;
};

export function mergeSettings(
  current: SessionSettings,
  startup: SessionSettings,
  { before, after, isPrimary }: ConnectionChange,
): SessionSettings {
  if (after === before) return current;
  if (isPrimary && current === before && hasAllNames(after, startup)) return after;
  const values = new Map(current.values);
  // A statement may have changed a setting on one node only. The others must not undo that.
  for (const name of new Set([...before.values.keys(), ...after.values.keys()])) {
    const [value, given] = [after.values.get(name), before.values.get(name)];
    const isOlder = !isPrimary && (values.get(name) !== given || name === ISOLATION);
    if (value === given || isOlder) continue;
    if (value === undefined) values.delete(name);
    else values.set(name, value);
  }
  // Reset settings revert to their startup packet values.
  for (const [name, value] of startup.values) if (!values.has(name)) values.set(name, value);
  return settingsLike(after, values);
}

function hasAllNames(settings: SessionSettings, required: SessionSettings): boolean {
  for (const name of required.values.keys()) if (!settings.values.has(name)) return false;
  return true;
}
