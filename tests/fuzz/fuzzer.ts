/** The fuzzer type and input mutators. */

import * as fc from "fast-check";

export type Fuzzer = {
  readonly name: string;
  /** The tested claim, as a sentence that holds for every input. */
  readonly claim: string;
  /** The default number of runs, which take some seconds. */
  readonly runs: number;
  /** Set only for the canary, which must fail, and so shows that failures are found. */
  readonly mustFail?: true;
  /** Rejects with fast-check's report, which has the smallest input that breaks the claim. */
  run(options: { readonly seed: number; readonly runs: number }): Promise<void>;
};

/** The most CPU time for one input in milliseconds. Other programs on the machine do not count. */
const INPUT_MS_MAX = 5_000;

/** Makes a fuzzer from a generator and a check that throws or rejects when the claim is wrong. */
export function fuzzer<T>(row: {
  readonly name: string;
  readonly claim: string;
  readonly runs: number;
  readonly mustFail?: true;
  readonly input: fc.Arbitrary<T>;
  readonly check: (input: T) => void | Promise<void>;
}): Fuzzer {
  const property = fc.property(row.input, async (input) => {
    const began = process.cpuUsage();
    await row.check(input);
    const { user, system } = process.cpuUsage(began);
    const tookMs = (user + system) / 1000;
    if (tookMs > INPUT_MS_MAX) throw new Error(`one input took ${Math.round(tookMs)} ms`);
  });
  return {
    ...row,
    run: ({ seed, runs }) => fc.assert(property, { seed, numRuns: runs }),
  };
}

/** Values at which lengths and counts often go wrong. */
const BOUNDARIES = [0, 1, 3, 4, 5, 0x7fff, 0x8000, 0xffff, 0x7fff_ffff, 0x8000_0000, 0xffff_ffff];

type Mutation = (bytes: number[]) => number[];

const place = fc.nat(10_000);
const mutation: fc.Arbitrary<Mutation> = fc.oneof(
  // Changes one byte.
  fc.tuple(place, fc.nat(255)).map(
    ([at, byte]): Mutation =>
      (bytes) =>
        bytes.with(at % bytes.length, byte),
  ),
  // Replaces four bytes by a boundary value.
  fc.tuple(place, fc.constantFrom(...BOUNDARIES)).map(
    ([at, value]): Mutation =>
      (bytes) =>
        splice(bytes, at, 4, [value >>> 24, value >>> 16, value >>> 8, value]),
  ),
  // Removes some bytes.
  fc.tuple(place, fc.integer({ min: 1, max: 8 })).map(
    ([at, count]): Mutation =>
      (bytes) =>
        splice(bytes, at, count, []),
  ),
  // Adds some bytes.
  fc.tuple(place, fc.array(fc.nat(255), { minLength: 1, maxLength: 8 })).map(
    ([at, extra]): Mutation =>
      (bytes) =>
        splice(bytes, at, 0, extra),
  ),
  // Removes the end.
  place.map(
    (at): Mutation =>
      (bytes) =>
        bytes.slice(0, at % bytes.length),
  ),
);

function splice(bytes: number[], at: number, count: number, extra: readonly number[]): number[] {
  return bytes.toSpliced(at % bytes.length, count, ...extra.map((byte) => byte & 0xff));
}

/** Changes valid bytes in up to four places; sometimes leaves them as they are. */
export function mutated(good: fc.Arbitrary<Uint8Array>): fc.Arbitrary<Uint8Array> {
  return fc.tuple(good, fc.array(mutation, { maxLength: 4 })).map(([bytes, mutations]) => {
    let result = [...bytes];
    for (const mutate of mutations) if (result.length > 0) result = mutate(result);
    return Uint8Array.from(result);
  });
}

const encoder = new TextEncoder();
const decoder = new TextDecoder();

/** Changes valid text in the same way, byte by byte. */
export function mutatedText(good: fc.Arbitrary<string>): fc.Arbitrary<string> {
  return mutated(good.map((text) => encoder.encode(text))).map((bytes) => decoder.decode(bytes));
}
