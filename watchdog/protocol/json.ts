/**
 * Reads and writes JSON as Pgpool-II's watchdog does: keys are case-insensitive, the first
 * duplicate wins, and types are not coerced. Input is untrusted, so size and depth are limited and
 * memory is allocated only for received bytes. Any error yields `undefined`.
 */

import { decodeText, encodeText } from "../../core/wire/text.ts";

/** Numbers are integers. Others are not used, and are read as null. */
export type JsonValue = null | boolean | number | string | readonly JsonValue[] | JsonObject;
/** Names in lower case. */
export type JsonObject = ReadonlyMap<string, JsonValue>;

/** Real messages nest three levels deep. */
const DEPTH_MAX = 8;

/** Internal to the decoders in this folder. */
class MalformedJson extends Error {}

/**
 * Parses an object, allowing trailing NULs. Returns undefined for anything else, including an empty
 * object, which no message uses.
 */
export function parseJsonObject(bytes: Uint8Array): JsonObject | undefined {
  let end = bytes.length;
  while (end > 0 && bytes[end - 1] === 0) end--;
  return tryParse(() => {
    const value = new Parser(decodeText(bytes.subarray(0, end))).parseDocument();
    return value instanceof Map && value.size > 0 ? value : undefined;
  });
}

/** The result of `read`; undefined when a field is missing or has the wrong type. */
export function readJson<T>(bytes: Uint8Array, read: (fields: Fields) => T): T | undefined {
  const object = parseJsonObject(bytes);
  return object === undefined ? undefined : tryParse(() => read(new Fields(object)));
}

function tryParse<T>(parse: () => T): T | undefined {
  try {
    return parse();
  } catch (error) {
    // Other errors are bugs and must propagate.
    if (error instanceof MalformedJson) return undefined;
    throw error;
  }
}

/** Typed access to the fields of an object. A wrong type is an error, also for an optional field. */
export class Fields {
  readonly #object: JsonObject;

  constructor(object: JsonObject) {
    this.#object = object;
  }

  has(name: string): boolean {
    return this.#object.has(name.toLowerCase());
  }

  int(name: string): number {
    const value = this.#value(name);
    if (typeof value !== "number") throw new MalformedJson(name);
    return value;
  }

  intOr<T>(name: string, fallback: T): number | T {
    return this.has(name) ? this.int(name) : fallback;
  }

  /** A boolean, as 0 and 1 or as true and false. */
  flag(name: string): boolean {
    const value = this.#value(name);
    if (typeof value === "boolean") return value;
    if (typeof value !== "number") throw new MalformedJson(name);
    return value !== 0;
  }

  text(name: string): string {
    const value = this.#value(name);
    if (typeof value !== "string") throw new MalformedJson(name);
    return value;
  }

  textOr<T>(name: string, fallback: T): string | T {
    return this.has(name) ? this.text(name) : fallback;
  }

  ints(name: string): readonly number[] {
    return this.#list(name).map((value) => {
      if (typeof value !== "number") throw new MalformedJson(name);
      return value;
    });
  }

  objects<T>(name: string, read: (fields: Fields) => T): readonly T[] {
    return this.#list(name).map((value) => {
      if (!(value instanceof Map)) throw new MalformedJson(name);
      return read(new Fields(value));
    });
  }

  #value(name: string): JsonValue | undefined {
    return this.#object.get(name.toLowerCase());
  }

  #list(name: string): readonly JsonValue[] {
    const value = this.#value(name);
    if (!Array.isArray(value)) throw new MalformedJson(name);
    return value as readonly JsonValue[];
  }
}

const ESCAPES: { readonly [char: string]: string } = {
  '"': '"',
  "\\": "\\",
  "/": "/",
  b: "\b",
  f: "\f",
  n: "\n",
  r: "\r",
  t: "\t",
};

const NUMBER = /-?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?/y;
const UNESCAPED = /[^"\\]*/y;
const SPACE = /[ \t\r\n]*/y;

class Parser {
  readonly #text: string;
  #position = 0;

  constructor(text: string) {
    this.#text = text;
  }

  parseDocument(): JsonValue {
    const value = this.#value(0);
    this.#skipWhitespace();
    if (this.#position < this.#text.length) throw new MalformedJson("text after the value");
    return value;
  }

  #value(depth: number): JsonValue {
    if (depth > DEPTH_MAX) throw new MalformedJson("too deep");
    this.#skipWhitespace();
    switch (this.#text[this.#position]) {
      case "{":
        return this.#object(depth);
      case "[":
        return this.#array(depth);
      case '"':
        return this.#string();
      case "t":
        return this.#literal("true", true);
      case "f":
        return this.#literal("false", false);
      case "n":
        return this.#literal("null", null);
      default:
        return this.#number();
    }
  }

  #object(depth: number): JsonObject {
    const fields = new Map<string, JsonValue>();
    this.#position++;
    if (this.#consume("}")) return fields;
    for (;;) {
      this.#skipWhitespace();
      if (this.#text[this.#position] !== '"') throw new MalformedJson("expected a name");
      const name = this.#string().toLowerCase();
      if (!this.#consume(":")) throw new MalformedJson("expected a colon");
      const value = this.#value(depth + 1);
      if (!fields.has(name)) fields.set(name, value);
      if (this.#consume("}")) return fields;
      if (!this.#consume(",")) throw new MalformedJson("expected a comma");
    }
  }

  #array(depth: number): readonly JsonValue[] {
    const values: JsonValue[] = [];
    this.#position++;
    if (this.#consume("]")) return values;
    for (;;) {
      values.push(this.#value(depth + 1));
      if (this.#consume("]")) return values;
      if (!this.#consume(",")) throw new MalformedJson("expected a comma");
    }
  }

  #string(): string {
    this.#position++;
    let text = this.#match(UNESCAPED);
    for (;;) {
      const end = this.#text[this.#position++];
      if (end === '"') return text;
      if (end !== "\\") throw new MalformedJson("unterminated string");
      text += this.#escape() + this.#match(UNESCAPED);
    }
  }

  #escape(): string {
    const char = this.#text[this.#position++] ?? "";
    if (char === "u") {
      const digits = this.#text.slice(this.#position, this.#position + 4);
      if (!/^[0-9a-fA-F]{4}$/.test(digits)) throw new MalformedJson("not four digits");
      this.#position += 4;
      return String.fromCharCode(Number.parseInt(digits, 16));
    }
    const character = Object.hasOwn(ESCAPES, char) ? ESCAPES[char] : undefined;
    if (character === undefined) throw new MalformedJson("an unknown escape");
    return character;
  }

  #number(): number | null {
    const digits = this.#match(NUMBER);
    if (digits === "") throw new MalformedJson("expected a value");
    const value = Number(digits);
    // The addition turns -0 into 0.
    return /^-?[0-9]+$/.test(digits) && Number.isSafeInteger(value) ? value + 0 : null;
  }

  #literal<T extends JsonValue>(word: string, value: T): T {
    if (!this.#text.startsWith(word, this.#position)) throw new MalformedJson("invalid token");
    this.#position += word.length;
    return value;
  }

  #consume(character: string): boolean {
    this.#skipWhitespace();
    if (this.#text[this.#position] !== character) return false;
    this.#position++;
    return true;
  }

  #skipWhitespace(): void {
    this.#match(SPACE);
  }

  #match(pattern: RegExp): string {
    pattern.lastIndex = this.#position;
    const found = pattern.exec(this.#text)?.[0] ?? "";
    this.#position += found.length;
    return found;
  }
}

/** Fields to write. Undefined ones are left out, and booleans become 0 and 1. */
export type JsonFields = { readonly [name: string]: JsonField };
export type JsonField =
  undefined | boolean | number | string | readonly number[] | readonly JsonFields[];

/** Matches Pgpool-II byte for byte: the only space is between a colon and an array. */
export const writeJson = (fields: JsonFields): Uint8Array => encodeText(objectText(fields));

function objectText(fields: JsonFields): string {
  const parts: string[] = [];
  for (const [name, value] of Object.entries(fields)) {
    if (value !== undefined) parts.push(`"${name}":${fieldText(value)}`);
  }
  return `{${parts.join(",")}}`;
}

function fieldText(value: Exclude<JsonField, undefined>): string {
  if (typeof value === "string") return quoted(value);
  if (typeof value === "number") return String(value);
  if (typeof value === "boolean") return value ? "1" : "0";
  const items = value.map((item) => (typeof item === "number" ? String(item) : objectText(item)));
  return ` [${items.join(",")}]`;
}

const WRITTEN_ESCAPES: { readonly [character: string]: string } = {
  '"': '\\"',
  "\\": "\\\\",
  "\b": "\\b",
  "\f": "\\f",
  "\n": "\\n",
  "\r": "\\r",
  "\t": "\\t",
};

const quoted = (text: string): string =>
  `"${text.replace(/["\\\b\f\n\r\t]/g, (character) => WRITTEN_ESCAPES[character] ?? character)}"`;
