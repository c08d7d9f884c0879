/** Compares ranges of bytes without allocating. */

/** Up to this many bytes, a loop is faster than a native call. */
const LOOP_SIZE_MAX = 128;
const { compare } = Buffer.prototype;

export const areEqual = (left: Uint8Array, right: Uint8Array): boolean =>
  left.length === right.length && areEqualAt(left, 0, right, 0, left.length);

/** Whether `bytes` contains `part` at this offset. */
export const hasAt = (bytes: Uint8Array, at: number, part: Uint8Array): boolean =>
  areEqualAt(bytes, at, part, 0, part.length);

/** Whether both have `count` bytes at their positions, and these are the same. */
export function areEqualAt(
  left: Uint8Array,
  leftAt: number,
  right: Uint8Array,
  rightAt: number,
  count: number,
): boolean {
  const end = leftAt + count;
  if (end > left.length || rightAt + count > right.length) return false;
  if (count > LOOP_SIZE_MAX)
    return compare.call(left, right, rightAt, rightAt + count, leftAt, end) === 0;
  let l = leftAt;
  let r = rightAt;
  // Unrolling halves the time, as the compiler merges bounds checks.
  for (; l + 8 <= end; l += 8, r += 8) {
    const differences =
      ((left[l] as number) ^ (right[r] as number)) |
      ((left[l + 1] as number) ^ (right[r + 1] as number)) |
      ((left[l + 2] as number) ^ (right[r + 2] as number)) |
      ((left[l + 3] as number) ^ (right[r + 3] as number)) |
      ((left[l + 4] as number) ^ (right[r + 4] as number)) |
      ((left[l + 5] as number) ^ (right[r + 5] as number)) |
      ((left[l + 6] as number) ^ (right[r + 6] as number)) |
      ((left[l + 7] as number) ^ (right[r + 7] as number));
    if (differences !== 0) return false;
  }
  for (; l < end; l++, r++) if (left[l] !== right[r]) return false;
  return true;
}
