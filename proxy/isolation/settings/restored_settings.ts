/**
 * Restores startup parameters after RESET. PostgreSQL resets a setting to its startup packet value,
 * but pooled connections were opened without those. Uses SET, since set_config() would take the
 * transaction's snapshot.
 */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { identifierList, identifierListSettings } from "../../../core/sql/analysis/set_values.ts";
import { type SettingChange, settingName } from "../../../core/sql/analysis/tree_scan.ts";
import { quoteName } from "../../../core/sql/syntax/quoting.ts";
import { literal } from "../../server/internal_sql.ts";
import type { ReportedParameters } from "../../server/reported_parameters.ts";
import {
  AUTHORIZATION,
  isRoleSetting,
  ROLE,
  type SessionSettings,
} from "../../server/session_settings.ts";
import type { Restoration } from "../../session/handler/ports.ts";

/** A client's state after its login. */
export type StartupState = {
  readonly settings: SessionSettings;
  /** Settings that require privileges. */
  readonly privileged: readonly string[];
  readonly reported: ReportedParameters;
};

/** Driver pools send the same reset for each request, and their clients share a login result. */
const cache = new WeakMap<
  StartupState,
  { analysis: StatementAnalysis; restoration: Restoration | undefined }
>();

/** Undefined if the statement resets no startup parameter. */
export function restorationAfter(
  analysis: StatementAnalysis,
  login: StartupState,
): Restoration | undefined {
  if (!analysis.settingChanges.some(({ to }) => to === "reset")) return undefined;
  const last = cache.get(login);
  if (last?.analysis === analysis) return last.restoration;
  const restoration = decideRestoration(analysis, login);
  cache.set(login, { analysis, restoration });
  return restoration;
}

function decideRestoration(
  { multiStatement, onlySettings, settingChanges }: StatementAnalysis,
  { settings, privileged, reported }: StartupState,
): Restoration | undefined {
  // Other multi-statement queries may roll the RESET back or wait for COPY data.
  if (multiStatement && !onlySettings) return undefined;
  const ordinary = [...settings.values.keys()].filter((name) => !isRoleSetting(name));
  const last = new Map<string | undefined, SettingChange>();
  for (const change of settingChanges) {
    for (const name of change.name === "" ? ordinary : [change.name]) last.set(name, change);
  }
  if (last.has(undefined)) return undefined;
  // The current role may lack the privilege for some, which would abort the transaction.
  const isUser = last.get(AUTHORIZATION)?.to === "reset";
  const allowed = ordinary.filter((name) => isUser || !privileged.includes(name));
  // The role comes last, since its privileges limit what can be set.
  const restored = [...allowed, ROLE].flatMap((name) => {
    const [change, value] = [last.get(name), settings.values.get(name)];
    if (change?.to !== "reset" || value === undefined) return [];
    const { isLocal } = change;
    return [{ name, value, isLocal, head: `SET ${isLocal ? "LOCAL " : ""}${quoteName(name)} TO` }];
  });
  if (restored.length === 0) return undefined;
  const isRestored = ([reportedName]: [string, Uint8Array]) =>
    restored.some(({ name }) => name === reportedName.toLowerCase());
  return {
    statements: restored.map(({ name, value, head }) => `${head} ${argumentsOf(name, value)}`),
    changes: restored.map(({ name, value, isLocal }) => {
      const formatted = identifierListSettings.has(name) ? identifierList(namesIn(value)) : value;
      return { name, to: "value", isLocal, value: formatted };
    }),
    reports: new Map([...reported.frames].filter(isRestored)),
  };
}

/** Split lists, since SET would quote them as one name. */
function argumentsOf(name: string, value: string): string {
  const names = identifierListSettings.has(name) ? namesIn(value) : [];
  return names.length === 0 ? literal(value) : names.map(literal).join(", ");
}

const namesIn = (list: string): readonly string[] =>
  (list.match(/"(?:[^"]|"")*"|[^\s,]+/g) ?? []).map((name) =>
    name.startsWith('"') ? name.slice(1, -1).replaceAll('""', '"') : settingName(name),
  );
