/** The `FOR` clause of console commands. */

import { PgpoolError } from "../../base/errors.ts";

export const DURATION_PATTERN = /^(\d{1,7}) ?(s|min|h|d)?$/;
const UNIT_MS = { s: 1000, min: 60_000, h: 3_600_000, d: 86_400_000 } as const;
const DURATION_MS_MAX = 365 * UNIT_MS.d;

export class InvalidDuration extends PgpoolError {
  override readonly sqlstate = "22023";
}

/** Returns milliseconds. @throws InvalidDuration */
export function parseDuration(text: string): number {
  const [, count, unit = "s"] = DURATION_PATTERN.exec(text) ?? [];
  const ms = Number(count) * UNIT_MS[unit as keyof typeof UNIT_MS];
  if (ms > 0 && ms <= DURATION_MS_MAX) return ms;
  throw new InvalidDuration(`invalid duration "${text}"`, {
    detail: 'Use a value from 1s to 365d. Valid units are "s", "min", "h" and "d".',
  });
}
