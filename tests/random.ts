/** Random numbers from a seed, which are the same everywhere (mulberry32). */

/** Returns a number in [0, 1). */
export function randomOf(seed: number): () => number {
  let state = seed;
  return () => {
    state = (state + 0x6d2b79f5) | 0;
    let mixed = Math.imul(state ^ (state >>> 15), 1 | state);
    mixed = (mixed + Math.imul(mixed ^ (mixed >>> 7), 61 | mixed)) ^ mixed;
    return ((mixed ^ (mixed >>> 14)) >>> 0) / 2 ** 32;
  };
}

/** Returns a whole number from 0 to `below` - 1. */
export type Rng = (below: number) => number;

export function rngOf(seed: number): Rng {
  const random = randomOf(seed);
  return (below) => Math.floor(random() * below);
}
