/**
 * Resolves the arguments of `set_config($1, $2, …)` from a Bind, since an unknown name would pin the
 * client. Also finds the SQL that is passed to a function, and the sequence of `currval($1)`.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { mayChangeSession } from "../../../core/sql/analysis/passed_sql.ts";
import { settingName } from "../../../core/sql/analysis/tree_scan.ts";
import { latin1Text } from "../../protocol/messages.ts";
import { int32 } from "../../protocol/server_frames.ts";
import type { StatementRequest } from "../../protocol/statement_request.ts";
import { int16 } from "./parameters.ts";

/** A parameter of type `name` is truncated to this length. */
const NAME_LENGTH_MAX = 63;
const TEXT_LENGTH_MAX = 8192;
/** Bounds the time that a Bind takes. */
const SCANNED_SIZE_MAX = 64 * 1024;
const SQL_LENGTH_MIN = "lastval()".length;
/** These characters are the same in every client encoding, in text and binary format. */
const plainName = /^[\w.]+$/;

/** Only for SELECT: the parameters inside a PREPARE or a function body are not those of the Bind. */
export const hasBoundSettingName = ({ statement, settingChanges }: StatementAnalysis): boolean =>
  statement.kind === "select" &&
  settingChanges.some(({ nameParameter, isLocal }) => nameParameter !== undefined && !isLocal);

/** Also for local settings, which decide whether prepared statements stay usable, and how they are planned. */
const hasSettingParameter = ({ statement, settingChanges }: StatementAnalysis): boolean =>
  settingChanges.length > 0 &&
  statement.kind === "select" &&
  settingChanges.some(
    ({ nameParameter, valueParameter }) => (nameParameter ?? valueParameter) !== undefined,
  );

/** `values` is the Bind from its format codes on, and may be incomplete. Undefined if they add nothing. */
export function boundAnalysisOf(
  analysis: StatementAnalysis,
  values: Uint8Array,
): StatementAnalysis | undefined {
  let bound = hasSettingParameter(analysis) ? withBoundSettings(analysis, values) : undefined;
  if (analysis.readsCurrval && analysis.lastParameter === 1)
    bound = { ...(bound ?? analysis), boundSequence: boundText(values, 1) };
  const passedSql = mayPassSql(analysis) ? passedSqlOf(values) : undefined;
  return passedSql === undefined ? bound : { ...(bound ?? analysis), passedSql };
}

const mayPassSql = ({ userFunctions, lastParameter }: StatementAnalysis): boolean =>
  userFunctions.length > 0 && lastParameter !== 0;

function passedSqlOf(values: Uint8Array): readonly string[] | undefined {
  const countAt = 2 + 2 * int16(values, 0);
  const limit = Math.min(values.length, SCANNED_SIZE_MAX);
  let found: string[] | undefined;
  for (let at = countAt + 2, left = int16(values, countAt); left > 0 && at + 4 < limit; left--) {
    const start = at + 4;
    at = start + Math.max(0, int32(values, at));
    const text = at - start < SQL_LENGTH_MIN ? "" : latin1Text(values, start, Math.min(at, limit));
    if (mayChangeSession(text)) found = [...(found ?? []), text];
  }
  return found;
}

function withBoundSettings(analysis: StatementAnalysis, values: Uint8Array): StatementAnalysis {
  const settingChanges = analysis.settingChanges.map((change) => {
    const { nameParameter, valueParameter } = change;
    const name = nameParameter === undefined ? change.name : boundName(values, nameParameter);
    const boundValue = valueParameter === undefined ? undefined : boundText(values, valueParameter);
    return { ...change, name, boundValue };
  });
  return { ...analysis, settingChanges };
}

/** The analysis of a whole request. `messages` are its positions in `bytes`, unless it is a Query. */
export const analysisOfRequest = (
  analysis: StatementAnalysis,
  bytes: Uint8Array,
  messages: StatementRequest | undefined,
): StatementAnalysis =>
  messages !== undefined && (hasSettingParameter(analysis) || mayPassSql(analysis))
    ? (boundAnalysisOf(analysis, bytes.subarray(messages.valuesAt)) ?? analysis)
    : analysis;

function boundName(values: Uint8Array, parameter: number): string | undefined {
  const name = boundText(values, parameter) ?? "";
  return name.length <= NAME_LENGTH_MAX && plainName.test(name) ? settingName(name) : undefined;
}

function boundText(values: Uint8Array, parameter: number): string | undefined {
  const countAt = 2 + 2 * int16(values, 0);
  if (parameter > int16(values, countAt)) return undefined;
  let at = countAt + 2;
  for (let n = 1; n < parameter; n++) at += 4 + Math.max(0, int32(values, at));
  const length = int32(values, at);
  const end = at + 4 + length;
  if (length < 0 || length > TEXT_LENGTH_MAX || end > values.length) return undefined;
  return latin1Text(values, at + 4, end);
}
