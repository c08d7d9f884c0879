/** Converts between Unicode and PostgreSQL's other encodings, for display only. */

/** The WHATWG label of each encoding that has one. Some labels name a superset. */
const LABELS: ReadonlyMap<string, string> = new Map([
  ...Object.entries({
    ...{ KOI8R: "koi8-r", KOI8U: "koi8-u", WIN866: "ibm866", BIG5: "big5" },
    ...{ GBK: "gbk", GB18030: "gb18030", EUC_CN: "gbk", EUC_KR: "euc-kr", UHC: "euc-kr" },
    ...{ SJIS: "sjis", SHIFT_JIS_2004: "sjis", EUC_JP: "euc-jp", EUC_JIS_2004: "euc-jp" },
  }),
  ...[1, 2, 3, 4, 9, 10, 13, 14, 15, 16].map(
    (part, index) => [`LATIN${index + 1}`, `iso-8859-${part}`] as const,
  ),
  ...[5, 6, 7, 8].map((part) => [`ISO_8859_${part}`, `iso-8859-${part}`] as const),
  ...[874, 1250, 1251, 1252, 1253, 1254, 1255, 1256, 1257, 1258].map(
    (page) => [`WIN${page}`, `windows-${page}`] as const,
  ),
]);

function decoderOf(encoding: string) {
  const label = LABELS.get(encoding) as ConstructorParameters<typeof TextDecoder>[0];
  return label === undefined ? undefined : new TextDecoder(label);
}

/** Undefined for UTF8, SQL_ASCII and the encodings without a label. */
export const decodeFrom = (bytes: Uint8Array, encoding: string): string | undefined =>
  decoderOf(encoding)?.decode(bytes);

const QUESTION_MARK = 0x3f;

/** Undefined like `decodeFrom`. A character without a code of one or two bytes becomes `?`. */
export function encodeTo(text: string, encoding: string): Uint8Array | undefined {
  const codes = codesOf(encoding);
  return codes && Uint8Array.from([...text].flatMap((each) => codes.get(each) ?? QUESTION_MARK));
}

type Codes = ReadonlyMap<string, readonly number[]>;
const codesByEncoding = new Map<string, Codes>();

/** Inverts the decoder, because TextEncoder supports only UTF-8. */
function codesOf(encoding: string): Codes | undefined {
  const cached = codesByEncoding.get(encoding);
  const decoder = cached ? undefined : decoderOf(encoding);
  if (decoder === undefined) return cached;
  const codes = new Map<string, readonly number[]>();
  const add = (...bytes: number[]): boolean => {
    const character = decoder.decode(Uint8Array.from(bytes));
    const isValid = character.length === 1 && character !== "\ufffd";
    if (isValid && !codes.has(character)) codes.set(character, bytes);
    return isValid;
  };
  for (let first = 0; first <= 0xff; first++) {
    if (add(first)) continue;
    for (let second = 0x40; second < 0xff; second++) add(first, second);
  }
  codesByEncoding.set(encoding, codes);
  return codes;
}
