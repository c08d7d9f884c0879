/**
 * Learns which literals of repeated statements vary, and replaces those with parameters.
 *
 * A shape is a hash of a query without its literals. After a collision the wrong literals may be
 * replaced, so the caller must check the resulting statement with `lastNonValueParameter`.
 */

import type { NotPreparable } from "../../base/prepare_outcomes.ts";
import { decodeText } from "../../wire/text.ts";
import { hashBytes, LiteralScanner, QUOTE, TEXT_START } from "../syntax/literals.ts";
import { type Parameterized, Parameterizer, type Request } from "../syntax/parameterize.ts";
import type { Preparable } from "./preparable.ts";

export type Converted = Parameterized & {
  /** The number of the client's own parameters. */
  readonly ownParameters: number;
  readonly replacesLiterals: boolean;
};

type Shape = {
  /** Per literal, a hash of its value in the query that created the shape. */
  readonly valueHashes: readonly number[];
  state: "new" | "analyzed" | NotPreparable;
  /** Indexes of the literals in value positions that have not varied yet. */
  constant: readonly number[];
  /** Ascending indexes of those that have. */
  varying: readonly number[];
};

/** There are two generations. */
const GENERATION_BYTES_MAX = 1536 * 1024;
const SHAPE_BYTES = 256;
const LITERAL_BYTES = 16;
const LETTER_X = 0x78;
const noLiterals: readonly number[] = [];

export class QueryShapes {
  readonly #analyze: (sql: string) => Preparable | NotPreparable;
  readonly #literals = new LiteralScanner();
  readonly #parameterizer = new Parameterizer();
  readonly #seen = new SeenFilter();
  #current = new Map<number, Shape>();
  #previous = new Map<number, Shape>();
  #currentBytes = 0;

  constructor(analyze: (sql: string) => Preparable | NotPreparable) {
    this.#analyze = analyze;
  }

  /** A request with literals is converted from the third one of its shape on. */
  parameterize(request: Request): Converted | NotPreparable | "not_repeated" {
    const query = request.text;
    const literals = this.#literals;
    const refusal = literals.scan(query);
    if (refusal !== undefined) return refusal;
    if (literals.count === 0) return this.#convert(request, noLiterals);
    const shape = this.#find(literals.shape);
    if (shape?.valueHashes.length !== literals.count) {
      if (this.#seen.add(literals.shape)) this.#store(literals.shape, this.#newShape(query));
      return "not_repeated";
    }
    if (shape.state === "new") {
      const analysis = this.#analyze(this.#sample(query));
      // This failure is transient, so the next query retries.
      if (analysis === "check_failed") return analysis;
      this.#applyAnalysis(shape, analysis);
    }
    if (shape.state !== "analyzed" && shape.state !== "new") return shape.state;
    this.#learnVarying(shape, query);
    return this.#convert(request, shape.varying);
  }

  #convert(request: Request, replaced: readonly number[]): Converted | "unsupported" {
    const form = this.#parameterizer.convert(request, this.#literals, replaced);
    if (form === undefined) return "unsupported";
    const { parse, values } = form;
    const ownParameters = this.#literals.parameters;
    return { parse, values, ownParameters, replacesLiterals: replaced.length > 0 };
  }

  #find(hash: number): Shape | undefined {
    const current = this.#current.get(hash);
    if (current !== undefined) return current;
    const previous = this.#previous.get(hash);
    if (previous !== undefined) this.#store(hash, previous);
    return previous;
  }

  #store(hash: number, shape: Shape): void {
    if (this.#currentBytes >= GENERATION_BYTES_MAX) {
      this.#previous = this.#current;
      this.#current = new Map();
      this.#currentBytes = 0;
    }
    this.#current.set(hash, shape);
    this.#currentBytes += SHAPE_BYTES + LITERAL_BYTES * shape.valueHashes.length;
  }

  #newShape(query: Uint8Array): Shape {
    const { count } = this.#literals;
    const valueHashes = Array.from({ length: count }, (_, index) => this.#valueHash(query, index));
    return { valueHashes, state: "new", constant: [], varying: [] };
  }

  #valueHash(query: Uint8Array, index: number): number {
    return hashBytes(1, query, this.#literals.start(index), this.#literals.end(index));
  }

  /** Strings are masked, so that a value such as 'today' does not disqualify the whole shape. */
  #sample(query: Uint8Array): string {
    const literals = this.#literals;
    const masked = new Uint8Array(query);
    for (let index = 0; index < literals.count; index++) {
      const start = literals.start(index);
      if (query[start] === QUOTE) masked.fill(LETTER_X, start + 1, literals.end(index) - 1);
    }
    return decodeText(masked.subarray(TEXT_START, -1));
  }

  #applyAnalysis(shape: Shape, analysis: Preparable | NotPreparable): void {
    if (typeof analysis === "string") {
      shape.state = analysis;
      return;
    }
    shape.state = "analyzed";
    shape.constant = [...shape.valueHashes.keys()].filter((index) =>
      analysis.valuePositions.has(this.#literals.start(index) - TEXT_START),
    );
  }

  #learnVarying(shape: Shape, query: Uint8Array): void {
    for (const index of shape.constant) {
      if (this.#valueHash(query, index) === shape.valueHashes[index]) continue;
      shape.constant = shape.constant.filter((other) => other !== index);
      shape.varying = [...shape.varying, index].sort((a, b) => a - b);
    }
  }
}

const FILTER_BITS_LOG2 = 17;
/** Keeps false positives under about 6%. */
const FILTER_ENTRIES_MAX = 8192;

/** A Bloom filter with one hash function, so that queries that never repeat allocate nothing. */
class SeenFilter {
  readonly #bits = new Uint8Array(2 ** FILTER_BITS_LOG2 / 8);
  #entries = 0;

  /** Returns whether the hash was probably present. */
  add(hash: number): boolean {
    const bit = hash >>> (32 - FILTER_BITS_LOG2);
    const mask = 1 << (bit & 7);
    if (((this.#bits[bit >> 3] as number) & mask) !== 0) return true;
    if (++this.#entries > FILTER_ENTRIES_MAX) {
      this.#bits.fill(0);
      this.#entries = 1;
    }
    this.#bits[bit >> 3] = (this.#bits[bit >> 3] as number) | mask;
    return false;
  }
}
