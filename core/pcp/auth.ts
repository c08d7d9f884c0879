/** PCP authentication: pcp.conf, the client's password file and the MD5 challenge response. */

import { createHash } from "node:crypto";
import { equalSecrets, fromLatin1, latin1 } from "../auth/bytes.ts";
import { clearPasswordWarning, linesOf, splitFields } from "../auth/pool_passwd.ts";
import { encodeText } from "../wire/text.ts";

export const SALT_SIZE = 4;
/** Maximum bytes in a user name or response. */
export const PCP_NAME_SIZE_MAX = 128;

const md5Hex = (...parts: readonly Uint8Array[]): string =>
  createHash("md5").update(Buffer.concat(parts)).digest("hex");

/**
 * The client's response to a salt. `hash` is the MD5 hash of the password in hexadecimal, as in pcp.conf.
 */
export function pcpResponse(hash: string, user: string, salt: Uint8Array): string {
  const userHash = md5Hex(fromLatin1(hash), encodeText(user));
  return md5Hex(fromLatin1(userHash), salt);
}

/**
 * A user may have several lines in pcp.conf. Lines without a colon are ignored (in Pgpool-II a long
 * one locks out all users).
 */
function pcpHashes(file: Uint8Array, user: string): readonly string[] {
  const wanted = latin1(encodeText(user));
  return linesOf(file)
    .filter((line) => !line.startsWith("#"))
    .map((line) => ({ line, colon: line.indexOf(":") }))
    .filter(({ line, colon }) => colon > 0 && line.slice(0, colon) === wanted)
    .map(({ line, colon }) => line.slice(colon + 1).trimEnd());
}

/** Too short to equal a real hash. */
const DUMMY_HASH = "0".repeat(31);

/**
 * Whether the response matches any of the user's passwords. Takes the same time for an unknown
 * user.
 */
export function verifyPcpResponse(
  file: Uint8Array,
  claim: { readonly user: string; readonly response: string; readonly salt: Uint8Array },
): boolean {
  const { user, response, salt } = claim;
  const hashes = pcpHashes(file, user);
  const given = encodeText(response);
  let isValid = false;
  for (const hash of hashes.length === 0 ? [DUMMY_HASH] : hashes) {
    const matches = equalSecrets(encodeText(pcpResponse(hash, user, salt)), given);
    if (matches && /^[0-9a-f]{32}$/.test(hash)) isValid = true;
  }
  return isValid;
}

/** Fields of a `.pcppass` line, in their order. */
type PcpPassKey = {
  /** The host name that the client was given; `localhost` for the default socket directory. */
  readonly host: string;
  readonly port: number;
  readonly user: string;
};

type PcpPassEntry = {
  readonly password: Uint8Array;
  /** A warning about the line, if it is unusual. */
  readonly warning: string | undefined;
};

/** The entry of the first matching line; undefined when none matches. */
export function pcpPassEntry(file: Uint8Array, key: PcpPassKey): PcpPassEntry | undefined {
  const wanted = [key.host, String(key.port), key.user].map((text) => latin1(encodeText(text)));
  for (const [at, line] of linesOf(file).entries()) {
    const fields = splitFields(line);
    const [, , , password] = fields;
    if (password === undefined) continue;
    if (wanted.every((value, field) => fields[field] === "*" || fields[field] === value)) {
      const problem = clearPasswordWarning(line, { hasMoreFields: fields.length > 4 });
      const warning = problem && `line ${at + 1}: ${problem.message}. ${problem.hint}`;
      return { password: fromLatin1(password), warning };
    }
  }
  return undefined;
}
