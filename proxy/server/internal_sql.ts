/** Helpers for internal SQL, which must work with any client's settings. */
import { decodeText, encodeText } from "../../core/wire/text.ts";

/**
 * Must come first in the query string, because a standby runs no statement while `serializable` is the
 * default.
 */
export const SET_READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED";

/** Has the same meaning with any client_encoding and any standard_conforming_strings. Values are bytes in the server's encoding. */
export function literal(text: string): string {
  const escaped = text.replace(/['\\]|[^ -~]+/gu, (found) => {
    if (found === "'" || found === "\\") return found + found;
    return Buffer.from(encodeText(found)).toString("hex").replace(/../g, "\\x$&");
  });
  return `E'${escaped}'`;
}

/** Reads the value of `inHex`. */
export const fromHex = (column: string): string => decodeText(Buffer.from(column, "hex"));
