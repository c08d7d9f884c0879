/**
 * Decides when to try again a password that the server has rejected. Providers ban an address after
 * a few failed logins, so attempts are rare unless there is a sign that the password has changed.
 */

const FIRST_DELAY_MS = 10_000;
const FIRST_DELAY_AFTER_CHANGE_MS = 1000;
const DELAY_MAX_MS = 120_000;

export type LoginFailures = { readonly count: number; readonly lastAt: number };

export function isRetryDue(
  { count, lastAt }: LoginFailures,
  now: number,
  mayHaveChanged: boolean,
): boolean {
  const firstMs = mayHaveChanged ? FIRST_DELAY_AFTER_CHANGE_MS : FIRST_DELAY_MS;
  const delayMs = Math.min(firstMs * 2 ** (count - 1), DELAY_MAX_MS / (mayHaveChanged ? 4 : 1));
  return count === 0 || now - lastAt >= delayMs;
}
