/**
 * PCP framing: a type byte, a length that includes itself, and the body. Splits the input into
 * frames and validates lengths.
 */

import { type ErrorOptions, type ErrorSeverity, PgpoolError } from "../base/errors.ts";
import { ByteWriter, int32At } from "../wire/bytes.ts";
import { MessageSplitter, type SizeOf } from "../wire/message_splitter.ts";

/** `FATAL` closes the connection; `ERROR` does not. */
export class PcpError extends PgpoolError {
  override readonly severity: ErrorSeverity;

  constructor(message: string, options: ErrorOptions & { readonly severity?: ErrorSeverity } = {}) {
    super(message, options);
    this.severity = options.severity ?? "ERROR";
  }
}

export type PcpFrame = { readonly typeCode: string; readonly body: Uint8Array };

const HEADER_SIZE = 5;
/** The size of Pgpool-II's request buffer. */
export const REQUEST_LENGTH_MAX = 259;
/** Pgpool-II has no limit, but its frames are only a few kilobytes. */
const REPLY_LENGTH_MAX = 16 * 1024 * 1024;

/**
 * Splits the bytes from a client into frames. An invalid length raises a FATAL `PcpError` with Pgpool-II's
 * message.
 */
export const requestSplitter = (): MessageSplitter => frameSplitter(REQUEST_LENGTH_MAX);

/** Splits the bytes from a server into frames. */
export const replySplitter = (): MessageSplitter => frameSplitter(REPLY_LENGTH_MAX);

function frameSplitter(lengthMax: number): MessageSplitter {
  const sizeOf: SizeOf = (bytes, at) => {
    const length = int32At(bytes, at + 1);
    if (length < 4 || length > lengthMax) {
      const detail = `incorrect packet length (${length})`;
      throw new PcpError("invalid PCP packet", { severity: "FATAL", detail });
    }
    return 1 + length;
  };
  return new MessageSplitter(HEADER_SIZE, sizeOf);
}

/** The returned body is a view into `frame`. */
export const frameOf = (frame: Uint8Array): PcpFrame => ({
  typeCode: String.fromCharCode(frame[0] ?? 0),
  body: frame.subarray(HEADER_SIZE),
});

/** Encodes one frame. `fill` writes the body. */
export function encodeFrame(
  typeCode: string,
  fill: (body: ByteWriter) => void = () => {},
): Uint8Array {
  const writer = new ByteWriter();
  writer.begin(typeCode.charCodeAt(0));
  fill(writer);
  return writer.end().take();
}
