/** Generates Unicode strings for property tests. */
import * as fc from "fast-check";

const SURROGATES_START = 0xd800;
const SURROGATE_COUNT = 0x800;

/**
 * Any Unicode scalar value. fast-check's own unit, "binary", builds a map of all 1.1 million when it
 * is first used, which takes a second and slows down each later garbage collection.
 */
export const codePoint: fc.Arbitrary<string> = fc.nat(0x10_ffff - SURROGATE_COUNT).map(
  (index) => String.fromCodePoint(index < SURROGATES_START ? index : index + SURROGATE_COUNT),
  (character) => {
    // With this inverse, fc.string() also generates names such as `__proto__`.
    if (typeof character !== "string" || !/^\P{Surrogate}$/u.test(character))
      throw new TypeError("not a Unicode scalar value");
    const value = character.codePointAt(0) as number;
    return value < SURROGATES_START ? value : value - SURROGATE_COUNT;
  },
);
