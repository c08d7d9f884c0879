/** Decides whether a statement would stall like others, from its tables and from what has completed since. */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";

/** Compared by identity: see `StatementKinds`. */
export type Kind = Pick<StatementAnalysis, "usedTables" | "changedTables">;

/** The accesses that a lock can block. What blocks a read of a table also blocks a write. */
export const accessesOf = ({ usedTables = [], changedTables }: Kind): readonly string[] => [
  ...usedTables.map(({ name }) => `read ${name}`),
  ...changedTables.flatMap((name) => [`read ${name}`, `write ${name}`]),
];

export type Similarity =
  /** It will probably stall. */
  | "same"
  /** It shares an access with a stalled statement, whose cause may be a row, a plan or another table. */
  | "related"
  | "unrelated";

/** `suspects`: for each stalled kind, its accesses that no other statement has completed since. */
export function similarityOf(kind: Kind, suspects: readonly (readonly string[])[]): Similarity {
  const own = new Set(accessesOf(kind));
  const shared = suspects.filter((accesses) => accesses.some((each) => own.has(each)));
  // One kind can be slow by itself. If two have no access that this one lacks, a table is locked.
  const covered = shared.filter((accesses) => accesses.every((each) => own.has(each)));
  if (covered.length >= 2) return "same";
  return shared.length > 0 ? "related" : "unrelated";
}
