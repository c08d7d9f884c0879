/** Suggests a correction for a misspelled word. */

/** The candidate with the smallest case-insensitive edit distance; undefined if none is close. */
export function closestMatch(word: string, candidates: Iterable<string>): string | undefined {
  const typed = word.toLowerCase();
  let maxDistance = Math.min(3, Math.floor(typed.length / 3));
  let found: string | undefined;
  for (const candidate of candidates) {
    if (Math.abs(candidate.length - typed.length) > maxDistance) continue;
    const distance = editDistance(typed, candidate.toLowerCase());
    if (distance > maxDistance || (found !== undefined && distance === maxDistance)) continue;
    found = candidate;
    maxDistance = distance;
  }
  return found;
}

/** The optimal string alignment distance, of which only the last three rows are kept. */
function editDistance(a: string, b: string): number {
  let beforeLast: number[] = [];
  let last = Array.from({ length: b.length + 1 }, (_, at) => at);
  for (let i = 1; i <= a.length; i++) {
    const row = [i];
    for (let j = 1; j <= b.length; j++) {
      const same = a[i - 1] === b[j - 1];
      let distance = Math.min(
        (last[j] ?? 0) + 1,
        (row[j - 1] ?? 0) + 1,
        (last[j - 1] ?? 0) + (same ? 0 : 1),
      );
      const swapped = i > 1 && j > 1 && a[i - 1] === b[j - 2] && a[i - 2] === b[j - 1];
      if (swapped) distance = Math.min(distance, (beforeLast[j - 2] ?? 0) + 1);
      row.push(distance);
    }
    beforeLast = last;
    last = row;
  }
  return last[b.length] ?? 0;
}
