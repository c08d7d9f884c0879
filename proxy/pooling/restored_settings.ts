/**
 * Decides what must follow a RESET on a shared connection. PostgreSQL resets a setting to its value in the start-up
 * packet. A shared connection was opened without these values, so pgpool sets them again. It uses SET, as set_config()
 * would take the snapshot of a transaction.
 */
import { quoteName } from "../../core/sql/quoting.ts";
import type { SettingChange } from "../../core/sql/resets.ts";
import type { Restoration } from "../session/ports.ts";
import { AUTHORIZATION, ISOLATION, literal, ROLE } from "./session_settings.ts";
import type { LoginResult } from "./user_pools.ts";

/** Undefined when the changes reset none of the client's start-up parameters. */
export function restorationAfter(
  changes: readonly SettingChange[],
  { settings, reported }: Pick<LoginResult, "settings" | "reported">,
): Restoration | undefined {
  const ordinary = [...settings.values.keys()].filter((name) => !isAboutRole(name));
  const last = new Map<string, SettingChange["to"]>();
  for (const { name, to } of changes) {
    for (const each of name === "" ? ordinary : [name]) last.set(each, to);
  }
  // The role comes last, since its rights decide what else may be set.
  const restored = [...ordinary, ROLE].flatMap((name) => {
    const [to = "value", value] = [last.get(name), settings.values.get(name)];
    if (to === "value" || value === undefined) return [];
    return [{ name, value, head: `SET ${to === "reset" ? "" : "LOCAL "}${quoteName(name)} TO` }];
  });
  if (restored.length === 0) return undefined;
  const isRestored = ([reportedName]: [string, Uint8Array]) =>
    restored.some(({ name }) => name === reportedName.toLowerCase());
  return {
    onPrimary: restored.map(({ name, value, head }) => `${head} ${argumentsOf(name, value)}`),
    // A standby runs no statement while `serializable` is the default.
    onStandbys: restored.map(({ name, value, head }) => {
      const isRefused = name === ISOLATION && value === "serializable";
      return `${head} ${isRefused ? "DEFAULT" : argumentsOf(name, value)}`;
    }),
    reports: new Map([...reported.frames].filter(isRestored)),
  };
}

const isAboutRole = (name: string): boolean => name === ROLE || name === AUTHORIZATION;

/** SET quotes each argument of these settings as a name, so their values must be taken apart. */
const listsOfNames: ReadonlySet<string> = new Set(["search_path", "temp_tablespaces"]);

function argumentsOf(name: string, value: string): string {
  const names = listsOfNames.has(name) ? namesIn(value) : [];
  return names.length === 0 ? literal(value) : names.map(literal).join(", ");
}

const namesIn = (list: string): readonly string[] =>
  (list.match(/"(?:[^"]|"")*"|[^\s,]+/g) ?? []).map((name) =>
    name.startsWith('"')
      ? name.slice(1, -1).replaceAll('""', '"')
      : name.replace(/[A-Z]/g, (letter) => letter.toLowerCase()),
  );
