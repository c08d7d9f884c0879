/** The parameters that a server reports by ParameterStatus messages. */
import { settingName } from "../../core/sql/analysis/tree_scan.ts";
import { areEqual, hasAt } from "../../core/wire/compare.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { hasStandardStrings } from "./backend.ts";

/** The last ParameterStatus values of the server. */
export type ReportedParameters = {
  readonly text: string;
  readonly frames: ReadonlyMap<string, Uint8Array>;
  /** All frames, joined. */
  readonly bytes: Uint8Array;
  readonly standardStrings: boolean;
};

const CACHE_SIZE_MAX = 1000;
/** Interned, since most connections report the same parameters. */
const cache = new GenerationalCache<ReportedParameters>({ countMax: CACHE_SIZE_MAX });

export function internParameters(parameters: ReadonlyMap<string, Uint8Array>): ReportedParameters {
  const bytes = Buffer.concat([...parameters.values()]);
  const text = bytes.toString("latin1");
  let reported = cache.get(text);
  if (reported === undefined) {
    reported = {
      text,
      frames: new Map(parameters),
      bytes,
      standardStrings: hasStandardStrings(parameters),
    };
    cache.set(text, reported);
  }
  return reported;
}

/** Several times faster than comparing the result of `internParameters`. */
export function matchesParameters(
  { bytes }: ReportedParameters,
  parameters: ReadonlyMap<string, Uint8Array>,
): boolean {
  let at = 0;
  for (const frame of parameters.values()) {
    if (!hasAt(bytes, at, frame)) return false;
    at += frame.length;
  }
  return at === bytes.length;
}

/** The reported value of a setting, with a character for each byte; undefined when the server does not report it. */
export function reportedValue({ frames }: ReportedParameters, setting: string): string | undefined {
  for (const [name, frame] of frames) {
    if (name.length === setting.length && settingName(name) === setting)
      return Buffer.from(frame.subarray(frame.indexOf(0, 5) + 1, -1)).toString("latin1");
  }
  return undefined;
}

/** The settings whose reported values differ. */
export function changedBetween(
  before: ReportedParameters,
  now: ReportedParameters,
): readonly string[] {
  if (before.text === now.text) return [];
  return [...now.frames].flatMap(([name, frame]) => {
    const earlier = before.frames.get(name);
    return earlier !== undefined && areEqual(earlier, frame) ? [] : [settingName(name)];
  });
}
