/**
 * Formats a certificate subject, such as `CN=ann,OU=staff,O=Example`. It must match OpenSSL's RFC
 * 2253 output exactly, because PostgreSQL uses that and ident maps depend on it.
 */
import { type Element, elements, subjectOf, textOf } from "./certificate.ts";

/** Undefined when the bytes are not a certificate. */
export function subjectDistinguishedName(certificateDer: Uint8Array): string | undefined {
  const subject = subjectOf(certificateDer);
  if (subject === undefined) return undefined;
  // RFC 2253 lists RDNs in reverse order.
  const parts = elements(subject).map(({ body }) => elements(body).map(attribute).reverse());
  return parts
    .reverse()
    .map((part) => part.join("+"))
    .join(",");
}

function attribute({ body }: Element): string {
  const [type, value] = elements(body);
  if (type === undefined || value === undefined) return "";
  const identifier = dotted(type.body);
  const name = names.get(identifier);
  const isText = name !== undefined && textTags.has(value.tag);
  return `${name ?? identifier}=${isText ? escaped(value) : `#${hex(value.der)}`}`;
}

/** UTF8String, NumericString, PrintableString, TeletexString, IA5String, times, VisibleString, … */
const textTags: ReadonlySet<number> = new Set([12, 18, 19, 20, 22, 23, 24, 26, 28, 30]);
const utf8String = 12;

function escaped(value: Element): string {
  const bytes = value.tag === utf8String ? value.body : new TextEncoder().encode(textOf(value));
  const last = bytes.length - 1;
  return Array.from(bytes, (byte, at) => {
    const character = String.fromCharCode(byte);
    const isAtEdge = at === last ? character === " " : at === 0 && /[ #]/.test(character);
    if (isAtEdge || /[,+"\\<>;]/.test(character)) return `\\${character}`;
    return byte < 0x20 || byte > 0x7e ? `\\${hex(Uint8Array.of(byte))}` : character;
  }).join("");
}

const hex = (bytes: Uint8Array): string => bytes.toHex().toUpperCase();

/** An object identifier as `2.5.4.3`. */
function dotted(bytes: Uint8Array): string {
  const numbers: number[] = [];
  let number = 0;
  for (const byte of bytes) {
    number = number * 128 + (byte & 0x7f);
    if (byte < 0x80) {
      numbers.push(number);
      number = 0;
    }
  }
  const [first = 0, ...rest] = numbers;
  const root = Math.min(2, Math.floor(first / 40));
  return [root, first - root * 40, ...rest].join(".");
}

/** OpenSSL's short names for subject attributes. */
const names: ReadonlyMap<string, string> = new Map([
  ["2.5.4.3", "CN"],
  ["2.5.4.4", "SN"],
  ["2.5.4.5", "serialNumber"],
  ["2.5.4.6", "C"],
  ["2.5.4.7", "L"],
  ["2.5.4.8", "ST"],
  ["2.5.4.9", "street"],
  ["2.5.4.10", "O"],
  ["2.5.4.11", "OU"],
  ["2.5.4.12", "title"],
  ["2.5.4.13", "description"],
  ["2.5.4.15", "businessCategory"],
  ["2.5.4.16", "postalAddress"],
  ["2.5.4.17", "postalCode"],
  ["2.5.4.18", "postOfficeBox"],
  ["2.5.4.19", "physicalDeliveryOfficeName"],
  ["2.5.4.20", "telephoneNumber"],
  ["2.5.4.41", "name"],
  ["2.5.4.42", "GN"],
  ["2.5.4.43", "initials"],
  ["2.5.4.44", "generationQualifier"],
  ["2.5.4.45", "x500UniqueIdentifier"],
  ["2.5.4.46", "dnQualifier"],
  ["2.5.4.49", "distinguishedName"],
  ["2.5.4.51", "houseIdentifier"],
  ["2.5.4.65", "pseudonym"],
  ["2.5.4.72", "role"],
  ["2.5.4.97", "organizationIdentifier"],
  ["0.9.2342.19200300.100.1.1", "UID"],
  ["0.9.2342.19200300.100.1.3", "mail"],
  ["0.9.2342.19200300.100.1.9", "host"],
  ["0.9.2342.19200300.100.1.25", "DC"],
  ["0.9.2342.19200300.100.1.44", "uid"],
  ["1.2.840.113549.1.9.1", "emailAddress"],
  ["1.2.840.113549.1.9.2", "unstructuredName"],
  ["1.2.840.113549.1.9.8", "unstructuredAddress"],
  ["1.3.6.1.4.1.311.60.2.1.1", "jurisdictionL"],
  ["1.3.6.1.4.1.311.60.2.1.2", "jurisdictionST"],
  ["1.3.6.1.4.1.311.60.2.1.3", "jurisdictionC"],
]);
