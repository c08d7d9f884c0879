/**
 * Extracts the subject common name and channel binding hash from an X.509 certificate. The common
 * name identifies the user for `cert` rules, and the runtimes' parsers disagree on duplicate names
 * and embedded NULs.
 *
 * Sources: RFC 5280 section 4.1, X.690 (DER), RFC 5929 section 4.1.
 */
import { createHash } from "node:crypto";

const sequence = 0x30;
const set = 0x31;
const objectIdentifier = 0x06;
const explicitVersion = 0xa0;
/** id-at-commonName, 2.5.4.3 (RFC 5280 appendix A.1). */
const commonName = [0x55, 0x04, 0x03];

const bmpString = 0x1e;
const universalString = 0x1c;
const teletexString = 0x14;

export type Element = {
  readonly tag: number;
  readonly body: Uint8Array;
  /** Tag, length and body. */
  readonly der: Uint8Array;
};

/**
 * The first common name, as from OpenSSL's `X509_NAME_get_text_by_NID`, including any NULs.
 * Undefined if there is none or the certificate is malformed.
 */
export function subjectCommonName(certificateDer: Uint8Array): string | undefined {
  const subject = subjectOf(certificateDer);
  if (subject === undefined) return undefined;
  for (const relativeName of elements(subject)) {
    if (relativeName.tag !== set) continue;
    for (const attribute of elements(relativeName.body)) {
      const [type, value] = elements(attribute.body);
      if (type?.tag !== objectIdentifier || value === undefined) continue;
      if (sameBytes(type.body, commonName)) return textOf(value);
    }
  }
  return undefined;
}

/**
 * The hash for `tls-server-end-point`. Its algorithm is that of the certificate's signature, or SHA-256 if
 * that is weak. Undefined if the signature has no such algorithm (Ed25519): then channel binding is not
 * possible.
 */
export function channelBindingHash(certificateDer: Uint8Array): Uint8Array | undefined {
  const [certificate] = elements(certificateDer);
  const [, algorithm] = elements(certificate?.body ?? new Uint8Array());
  const [identifier, parameters] = elements(algorithm?.body ?? new Uint8Array());
  const signature = identifier?.body.toHex() ?? "";
  // RSASSA-PSS specifies its hash in the parameters, defaulting to SHA-1.
  const hash =
    signature === rsaPss ? hashIn(parameters?.body ?? new Uint8Array()) : hashes.get(signature);
  return hash === undefined ? undefined : createHash(hash).update(certificateDer).digest();
}

const rsaPss = "2a864886f70d01010a";

/** Keyed by the hex-encoded OID of a signature or hash algorithm. */
const hashes: ReadonlyMap<string, string> = new Map([
  ["2a864886f70d010104", "sha256"], // md5WithRSAEncryption
  ["2a864886f70d010105", "sha256"], // sha1WithRSAEncryption
  ["2a864886f70d01010b", "sha256"],
  ["2a864886f70d01010c", "sha384"],
  ["2a864886f70d01010d", "sha512"],
  ["2a864886f70d01010e", "sha224"],
  ["2a8648ce3d0401", "sha256"], // ecdsa-with-SHA1
  ["2a8648ce3d040301", "sha224"],
  ["2a8648ce3d040302", "sha256"],
  ["2a8648ce3d040303", "sha384"],
  ["2a8648ce3d040304", "sha512"],
  ["2b0e03021a", "sha256"], // sha1
  ["608648016503040201", "sha256"],
  ["608648016503040202", "sha384"],
  ["608648016503040203", "sha512"],
  ["608648016503040204", "sha224"],
]);

/** RSASSA-PSS-params: the hash is the element [0]. */
function hashIn(parameters: Uint8Array): string | undefined {
  const first = elements(parameters).find(({ tag }) => tag === explicitVersion);
  if (first === undefined) return "sha256";
  const [algorithm] = elements(first.body);
  const [identifier] = elements(algorithm?.body ?? new Uint8Array());
  return hashes.get(identifier?.body.toHex() ?? "");
}

/** TBSCertificate is [version], serial number, signature algorithm, issuer, validity, subject, … */
export function subjectOf(certificateDer: Uint8Array): Uint8Array | undefined {
  const [certificate] = elements(certificateDer);
  if (certificate?.tag !== sequence) return undefined;
  const [toBeSigned] = elements(certificate.body);
  if (toBeSigned?.tag !== sequence) return undefined;
  const fields = elements(toBeSigned.body);
  const subject = fields[fields[0]?.tag === explicitVersion ? 5 : 4];
  return subject?.tag === sequence ? subject.body : undefined;
}

/** The elements in `bytes`, up to the first malformed one. */
export function elements(bytes: Uint8Array): readonly Element[] {
  const found: Element[] = [];
  let at = 0;
  while (at + 2 <= bytes.length) {
    const header = headerAt(bytes, at);
    if (header === undefined || header.end > bytes.length) break;
    const body = bytes.subarray(header.start, header.end);
    found.push({ tag: bytes[at] ?? 0, body, der: bytes.subarray(at, header.end) });
    at = header.end;
  }
  return found;
}

function headerAt(bytes: Uint8Array, at: number): { start: number; end: number } | undefined {
  const first = bytes[at + 1] ?? 0;
  if (first < 0x80) return { start: at + 2, end: at + 2 + first };
  const count = first & 0x7f;
  // DER forbids the indefinite form (0), and no certificate needs more than four bytes of length.
  if (count === 0 || count > 4) return undefined;
  let length = 0;
  for (let i = 0; i < count; i++) length = length * 256 + (bytes[at + 2 + i] ?? 0);
  const start = at + 2 + count;
  return { start, end: start + length };
}

export function textOf(value: Element): string {
  switch (value.tag) {
    case bmpString:
      return fromUnits(value.body, 2);
    case universalString:
      return fromUnits(value.body, 4);
    case teletexString:
      return fromUnits(value.body, 1);
    default:
      return new TextDecoder("utf-8", { ignoreBOM: true }).decode(value.body);
  }
}

function fromUnits(bytes: Uint8Array, unitBytes: 1 | 2 | 4): string {
  let text = "";
  for (let at = 0; at + unitBytes <= bytes.length; at += unitBytes) {
    let code = 0;
    for (let i = 0; i < unitBytes; i++) code = code * 256 + (bytes[at + i] ?? 0);
    text += code > 0x10ffff ? "\ufffd" : String.fromCodePoint(code);
  }
  return text;
}

function sameBytes(a: Uint8Array, b: readonly number[]): boolean {
  return a.length === b.length && b.every((byte, i) => a[i] === byte);
}
