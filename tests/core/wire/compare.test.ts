import { expect, test } from "bun:test";
import { areEqual, areEqualAt, hasAt } from "../../../core/wire/compare.ts";

const counted = (length: number) => Uint8Array.from({ length }, (_, at) => at);

test("a difference is found at each position, and only within the range", () => {
  for (let count = 0; count <= 135; count++) {
    for (let changed = 0; changed < 140; changed++) {
      const other = counted(140);
      other[changed] = 0xff;
      const isOutside = changed < 3 || changed >= 3 + count;
      expect(areEqualAt(counted(140).subarray(1), 2, other, 3, count)).toBe(isOutside);
    }
  }
});

test("missing bytes are not taken for zeros", () => {
  const [short, long] = [new Uint8Array(8), new Uint8Array(16)];
  expect([hasAt(short, 0, long), hasAt(long, 9, short), areEqual(short, long)]).not.toContain(true);
  expect(hasAt(long, 8, short)).toBe(true);
});
