/**
 * PCP responses: an acknowledgment, one frame of strings, an array of frames, or an error. Notices
 * may precede or follow them.
 */

import { ByteReader } from "../wire/bytes.ts";
import { decodeText, encodeText } from "../wire/text.ts";
import { encodeFrame, PcpError, type PcpFrame } from "./frame.ts";

const COMPLETE = "CommandComplete";
const ARRAY_SIZE = "ArraySize";

/** One error or notice. Clients show the severity, the message and the detail. */
export type PcpReport = {
  readonly severity: string;
  readonly sqlstate: string;
  readonly message: string;
  readonly detail?: string | undefined;
  readonly hint?: string | undefined;
};

/** Longer fields are truncated to fit client buffers. */
const FIELD_SIZE_MAX = 255;

export const encodeSalt = (salt: Uint8Array): Uint8Array =>
  encodeFrame("m", (body) => body.bytes(salt));

export const encodeAuthenticated = (): Uint8Array =>
  encodeFrame("r", (body) => body.cstring("AuthenticationOK"));

/** A single-frame response: `CommandComplete` followed by strings. */
export const encodeTexts = (typeCode: string, texts: readonly string[] = []): Uint8Array =>
  encodeFrame(typeCode, (body) => {
    body.cstring(COMPLETE);
    for (const text of texts) body.cstring(text);
  });

type ArrayKind = keyof typeof arrays;
const arrays = {
  node_info: { typeCode: "i", tag: "NodeInfo" },
  process_info: { typeCode: "p", tag: "ProcessInfo" },
  pool_status: { typeCode: "b", tag: "ProcessConfig" },
  statements: { typeCode: "u", tag: "Statement" },
  blocked_statements: { typeCode: "k", tag: "Block" },
  console_query: { typeCode: "q", tag: "Messages" },
} as const;

/** Yields the frames of an array: its size, its records, and the end. */
export function* encodeArray(
  kind: ArrayKind,
  records: readonly (readonly string[])[],
): Generator<Uint8Array> {
  const { typeCode, tag } = arrays[kind];
  yield encodeFrame(typeCode, (body) => {
    body.cstring(ARRAY_SIZE);
    // This is the only binary number in the protocol.
    if (kind === "pool_status") body.int32(records.length);
    else body.cstring(String(records.length));
  });
  for (const record of records) {
    yield encodeFrame(typeCode, (body) => {
      body.cstring(tag);
      for (const field of record) body.cstring(field);
    });
  }
  yield encodeTexts(typeCode);
}

export const encodeError = (report: PcpReport): Uint8Array => encodeReport("E", report);
export const encodeNotice = (report: PcpReport): Uint8Array => encodeReport("N", report);

function encodeReport(typeCode: string, report: PcpReport): Uint8Array {
  const { severity, sqlstate, message, detail, hint } = report;
  return encodeFrame(typeCode, (body) => {
    const field = (code: string, value: string | undefined) => {
      if (value === undefined) return;
      body.bytes(truncateField(code + safeText(value))).int8(0);
    };
    field("S", severity === "DEBUG" ? "DEBUG" : severity);
    field("C", sqlstate);
    field("M", message);
    field("D", detail);
    field("H", hint);
    body.int8(0);
  });
}

/**
 * Clients of all releases drop a value that starts with a field code, so lowercase that character.
 */
function safeText(text: string): string {
  const whole = text.replaceAll("\0", "");
  return /^[SMD][^A-Z]/.test(whole) ? whole.charAt(0).toLowerCase() + whole.slice(1) : whole;
}

function truncateField(field: string): Uint8Array {
  const bytes = encodeText(field);
  if (bytes.length <= FIELD_SIZE_MAX) return bytes;
  let end = FIELD_SIZE_MAX;
  while (((bytes[end] ?? 0) & 0xc0) === 0x80) end--; // do not split a character
  return bytes.subarray(0, end);
}

export function decodeReport({ body }: PcpFrame): PcpReport {
  const fields = new Map<string, string>();
  let at = 0;
  while (at < body.length && body[at] !== 0) {
    const zero = body.indexOf(0, at);
    const end = zero < 0 ? body.length : zero;
    fields.set(String.fromCharCode(body[at] ?? 0), decodeText(body.subarray(at + 1, end)));
    at = end + 1;
  }
  return {
    severity: fields.get("S") ?? "ERROR",
    sqlstate: fields.get("C") ?? "XX000",
    message: fields.get("M") ?? "",
    detail: fields.get("D"),
    hint: fields.get("H"),
  };
}

/** A complete reply in any of the three forms. */
export type PcpReply = {
  /** The strings after `CommandComplete` in a single-frame response; otherwise empty. */
  readonly texts: readonly string[];
  /** The records of an array, without their tags; else empty. */
  readonly records: readonly (readonly string[])[];
};

/**
 * Collects the frames of a reply. `add` returns the reply when it is complete. The announced size of an
 * array is not trusted; it ends with its last frame.
 */
export class ReplyReader {
  readonly #records: string[][] = [];
  #announced = false;

  /** @throws PcpError for an unexpected frame */
  add({ typeCode, body }: PcpFrame): PcpReply | undefined {
    const reader = new ByteReader(body, `PCP reply "${typeCode}"`);
    const tag = reader.cstring();
    if (tag === COMPLETE) {
      const texts = stringsOf(reader);
      // Pgpool-II before 4.3 returns a single node in one frame.
      return { texts, records: this.#records };
    }
    if (tag === ARRAY_SIZE && !this.#announced) {
      this.#announced = true;
      return undefined;
    }
    if (!this.#announced || !Object.values(arrays).some((array) => array.tag === tag)) {
      throw new PcpError("invalid response from PCP server", { detail: `unexpected "${tag}"` });
    }
    this.#records.push(stringsOf(reader));
    return undefined;
  }
}

function stringsOf(reader: ByteReader): string[] {
  const strings: string[] = [];
  while (reader.remaining > 0) strings.push(reader.cstring());
  return strings;
}
