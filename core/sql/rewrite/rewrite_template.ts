/**
 * Rewrites Query messages that match a byte pattern (byte_pattern.ts) without decoding them.
 * Substitutes only the transaction start time.
 */
import { FRONTEND } from "../../wire/codes.ts";
import { HEADER_SIZE } from "../../wire/frame.ts";
import { endOfConstant, isPlaceholder } from "../syntax/byte_pattern.ts";
import { type Edit, type Rewriting, withLiterals } from "./rewrite.ts";

/** Placeholder for the timestamp. Never occurs in a pattern. */
const TIME = 0;

export class RewritingTemplate {
  readonly #pattern: Uint8Array;
  /** Its edits have indexes in the pattern. */
  readonly #rewriting: Rewriting;
  /** The pattern after the edits. */
  readonly #template: Uint8Array;
  /** The number of timestamp placeholders. */
  readonly #timeCount: number;

  private constructor(pattern: Uint8Array, rewriting: Rewriting, template: string) {
    this.#pattern = pattern;
    this.#rewriting = rewriting;
    this.#template = Uint8Array.from(template, (character) => character.charCodeAt(0));
    this.#timeCount = this.#template.filter((byte) => byte === TIME).length;
  }

  /** `rewriting` belongs to `sql`, which matches the pattern. Undefined when other texts may need other edits. */
  static of(pattern: Uint8Array, sql: string, rewriting: Rewriting): RewritingTemplate | undefined {
    if (!rewriting.stable || !rewriting.reusable || rewriting.expressions.length !== 1)
      return undefined;
    const positions = positionsOf(pattern, sql);
    const edits = moveEdits(rewriting.edits, (position) => positions.indexOf(position));
    const isFixed = ({ from, to, pieces }: Edit) =>
      from >= 0 &&
      to >= 0 &&
      !pattern.subarray(from, to).some(isPlaceholder) &&
      pieces.every((piece) => typeof piece !== "string" || /^[ -~]*$/.test(piece));
    if (!edits.every(isFixed)) return undefined;
    const ofPattern = { ...rewriting, edits };
    const time = String.fromCharCode(TIME);
    const template = withLiterals(String.fromCharCode(...pattern), ofPattern, [time]);
    return new RewritingTemplate(pattern, ofPattern, template);
  }

  /** The edits for a text that matches the pattern. */
  rewritingOf(sql: string): Rewriting {
    const positions = positionsOf(this.#pattern, sql);
    const edits = moveEdits(this.#rewriting.edits, (index) => positions[index] as number);
    return { ...this.#rewriting, edits };
  }

  /** The Query for the other nodes. `time` is a `timestampText`, which needs no escaping. */
  queryOf(query: Uint8Array, time: string): Uint8Array {
    const pattern = this.#pattern;
    const template = this.#template;
    const growth = template.length - pattern.length + this.#timeCount * (time.length - 1);
    const message = new Uint8Array(query.length + growth);
    message[0] = FRONTEND.Query;
    for (let at = 1; at < HEADER_SIZE; at++) message[at] = (message.length - 1) >>> (32 - 8 * at);
    let size = HEADER_SIZE;
    // `query` has been read up to `read`, which is `index` in the pattern.
    let read = HEADER_SIZE;
    let index = 0;
    for (let next = 0; next < template.length; next++) {
      const byte = template[next] as number;
      if (byte === TIME)
        for (let at = 0; at < time.length; at++) message[size++] = time.charCodeAt(at);
      else if (!isPlaceholder(byte)) message[size++] = byte;
      else {
        while (pattern[index++] !== byte) read++;
        const end = endOfConstant(byte, query, read, query.length - 1);
        while (read < end) message[size++] = query[read++] as number;
      }
    }
    return message;
  }
}

const moveEdits = (edits: readonly Edit[], move: (position: number) => number): Edit[] =>
  edits.map(({ from, to, pieces }) => ({ from: move(from), to: move(to), pieces }));

/** For each index in the pattern, and for its end, the index in a text that matches it. */
function positionsOf(pattern: Uint8Array, sql: string): number[] {
  const codes = new Uint8Array(sql.length).map((_, at) => Math.min(sql.charCodeAt(at), 0x80));
  const positions = [0];
  let at = 0;
  for (const byte of pattern) {
    at = isPlaceholder(byte) ? endOfConstant(byte, codes, at, codes.length) : at + 1;
    positions.push(at);
  }
  return positions;
}
