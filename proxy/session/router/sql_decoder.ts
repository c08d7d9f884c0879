/** Decodes a session's SQL using the parameters last reported by its primary. */
import { escapeFor, UTF8 } from "../../../core/wire/encodings.ts";
import { latin1Text, prefixOf, text, valuesOf } from "../../protocol/messages.ts";
import { int32 } from "../../protocol/server_frames.ts";

export type TextParameters = Readonly<Pick<SqlDecoder, "standardStrings" | "encoding">>;

export const sqlOfQuery = (query: Uint8Array, { encoding }: TextParameters): string =>
  escapeFor(text(query, 5, query.length - 1), encoding);

const ENCODING_AT = 5 + "client_encoding\0".length;
const UTF8_AS_NUMBER = int32(new TextEncoder().encode(UTF8), 0);

/**
 * Reads the ParameterStatus for client_encoding. The server canonicalizes names, except UNICODE for
 * old JDBC drivers.
 */
export function encodingIn(frame: Uint8Array | undefined): string {
  // Runs at every login, so avoid decoding the common case.
  if (frame === undefined || int32(frame, ENCODING_AT) === UTF8_AS_NUMBER) return UTF8;
  const name = latin1Text(frame, ENCODING_AT, frame.length - 1);
  return name === "UNICODE" ? UTF8 : name;
}

/** Reads a Boolean ParameterStatus, which ends with "on" or "off" and a zero byte. */
export const isOn = (frame: Uint8Array): boolean => frame.at(-2) === "n".charCodeAt(0);

export class SqlDecoder {
  /** The value of standard_conforming_strings. When it is off, a backslash in a string is an escape character. */
  standardStrings = true;
  /** The value of client_encoding. */
  encoding = UTF8;

  /** Reads a ParameterStatus, and returns the name in it. */
  onParameterStatus(frame: Uint8Array): string {
    const [name = "", value] = text(frame, 5, frame.length).split("\0");
    if (name === "standard_conforming_strings") this.standardStrings = value !== "off";
    if (name === "client_encoding") this.encoding = encodingIn(frame);
    return name;
  }

  decodeSql(bytes: Uint8Array, from: number, to: number): string {
    return escapeFor(text(bytes, from, to), this.encoding);
  }

  decodePrefix(bytes: Uint8Array, from: number, to: number): string {
    return escapeFor(prefixOf(bytes, from, to), this.encoding);
  }

  /** Decodes a DataRow from an internal query on the session's connection. */
  decodeRow(row: Uint8Array | undefined): readonly (string | null)[] | undefined {
    return valuesOf(row)?.map((value) => value && escapeFor(value, this.encoding));
  }
}
