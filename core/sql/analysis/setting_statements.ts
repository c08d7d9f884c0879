/** Extracts session-level SET statements for replay on a new connection. */
import { decodeText, encodeText } from "../../wire/text.ts";
import { type RawStatement, textField } from "../syntax/parse_tree.ts";
import { changesOfSet, survivesResetAll } from "./setting_changes.ts";
import { scanTree } from "./tree_scan.ts";

export type SettingStatement = {
  /** A later statement with the same key replaces the effect of this one. */
  readonly key: string;
  readonly survivesResetAll: boolean;
  /** Undefined when the statement may have another effect on a new connection. */
  readonly sql: string | undefined;
};

/** The key of RESET ALL. */
export const ALL_SETTINGS = "";

/** The logged SQL must be parsed with these settings, which a separate query string sets. */
export const setParserSettings =
  "SET client_encoding = 'UTF8'; SET standard_conforming_strings = on";
export const resetParserSettings = "RESET client_encoding; RESET standard_conforming_strings";

const none: readonly never[] = [];

/**
 * `onlySettings`: every statement changes only the session. A SET mixed with other statements is
 * omitted, since it pins the session.
 */
export function settingStatementsOf(
  sql: string,
  all: readonly RawStatement[],
  onlySettings: boolean,
): readonly SettingStatement[] {
  if (!onlySettings && (all.length > 1 || all[0]?.tag !== "VariableSetStmt")) return none;
  // Offsets of the parser count bytes of UTF-8.
  const bytes = sql.isWellFormed() ? encodeText(sql) : undefined;
  return all.flatMap((raw) => {
    if (raw.tag !== "VariableSetStmt") return callsIn(raw);
    const end = raw.length === 0 ? undefined : raw.offset + raw.length;
    return setIn(raw, bytes && decodeText(bytes.subarray(raw.offset, end)));
  });
}

const timeZoneCall = /^SELECT set_config\('TimeZone', ('[\w+\-/]+'), false\)$/;

/**
 * Django sets the time zone with set_config(), which cannot be replayed. Appends an equivalent SET,
 * which other connections get instead. The result is never sent. Undefined for other queries.
 */
export function withEquivalentSet(sql: string): string | undefined {
  const [, zone] = timeZoneCall.exec(sql) ?? [];
  return zone && `${sql}; SET TimeZone = ${zone}`;
}

function setIn(set: RawStatement, text: string | undefined): readonly SettingStatement[] {
  const changes = changesOfSet(set).filter(({ isLocal }) => !isLocal);
  if (changes.length === 0) return none;
  const names = changes.map(({ name }) => name).join();
  // The same seed would give the same random numbers again, and FROM CURRENT may take the value of a SET LOCAL.
  const isRepeatable = names !== "seed" && textField(set.node, "kind") !== "VAR_SET_CURRENT";
  // With this search_path each new table is a temporary one, which the new connection would lack.
  const createsTempTables = names === "search_path" && /^pg_temp\b/.test(changes[0]?.value ?? "");
  // A value of DateStyle may name only the format or only the order, and keeps the other.
  const key = names === "datestyle" ? `${names} ${text}` : names;
  const sql = isRepeatable && !createsTempTables ? text : undefined;
  return [{ key, survivesResetAll: changes.some(survivesResetAll), sql }];
}

/** Not replayable: the arguments may be computed, and the call may never be evaluated. */
const callsIn = ({ node }: RawStatement): readonly SettingStatement[] =>
  scanTree(node)
    .setConfigCalls.filter(({ isLocal }) => !isLocal)
    .map((change) => ({
      key: change.name || "a computed name",
      survivesResetAll: survivesResetAll(change),
      sql: undefined,
    }));
