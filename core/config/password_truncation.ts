/** Detects a half-written pool_passwd or auth_file. */
import { splitFields } from "../auth/pool_passwd.ts";
import { decodeConfText } from "../wire/conf_text.ts";
import { parseUserlist } from "./from_pgbouncer/userlist.ts";

/**
 * Why `file` looks truncated, given the `previous` contents. The result never quotes the file.
 * Once the file has stopped changing (`isSettled`), a missing final newline is no reason.
 * A cut between two lines is not reported, because removing a user looks the same.
 */
export function truncationOf(
  file: Uint8Array,
  previous: Uint8Array,
  { isAuthFile, isSettled }: { readonly isAuthFile: boolean; readonly isSettled: boolean },
): string | undefined {
  if (previous.length === 0) return undefined;
  if (file.length === 0) return "the file is empty";
  const [lines, previousLines] = [linesOf(file), linesOf(previous)];
  const last = lines.at(-1) ?? "";
  if (last.trim() === "" || previousLines.includes(last)) return undefined;
  const isCut = isAuthFile
    ? parseUserlist(last).invalidLine !== undefined
    : lacksPassword(last) || (!isSettled && mayBeCut(last, previousLines));
  return isCut ? `line ${lines.length} is not terminated` : undefined;
}

const linesOf = (file: Uint8Array): string[] => decodeConfText(file).split(/\r?\n/);

const lacksPassword = (line: string): boolean => !line.startsWith("#") && !splitFields(line)[1];

/** Mounted secrets often have no final newline, so it is expected only if the file had one. */
const mayBeCut = (line: string, previousLines: readonly string[]): boolean =>
  previousLines.at(-1) === "" || previousLines.some((each) => each.startsWith(line));
