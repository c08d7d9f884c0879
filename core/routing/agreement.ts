/** Compares server responses in native replication and identifies the nodes that differ. */
import type { NodeId } from "../base/state.ts";

type Answer = {
  readonly node: NodeId;
  /** Type of the last completion message, or E for an error. */
  readonly kind: string;
  /** The error message, if any. */
  readonly error: string | undefined;
  /** Rows inserted, updated or deleted by each statement of the query string. */
  readonly rowCounts: readonly number[];
};

export type Agreement =
  | { readonly kind: "same" }
  /** The servers have changed different numbers of rows. */
  | { readonly kind: "rows"; readonly wrong: readonly NodeId[]; readonly counts: string }
  /** One server has failed where another has not, or they have completed different commands. */
  | {
      readonly kind: "kinds";
      readonly wrong: readonly NodeId[];
      readonly right: string;
      /** Whether `expected` comes from a majority rather than from the main node alone. */
      readonly byMajority: boolean;
      readonly details: string;
    };

/** The main node's response must be first. `configured` is the number of configured nodes. */
export function agreementOf(answers: readonly Answer[], configured: number): Agreement {
  const main = answers[0];
  if (main === undefined) return { kind: "same" };
  if (answers.some(({ kind }) => kind !== main.kind)) {
    const { value: right, byMajority } = verdict(
      answers.map(({ kind }) => kind),
      configured,
    );
    const wrong = answers.filter(({ kind }) => kind !== right).map(({ node }) => node);
    const details = answers.map(detailOf).join(" ");
    return { kind: "kinds", wrong, right, byMajority, details };
  }
  const sums = answers.map(({ rowCounts }) => rowCounts.join());
  if (sums.every((sum) => sum === sums[0])) return { kind: "same" };
  // Only nodes in use count for the majority.
  const { value } = verdict(sums, answers.length);
  return {
    kind: "rows",
    wrong: answers.filter((_, i) => sums[i] !== value).map(({ node }) => node),
    counts: answers.map(({ node, rowCounts }) => `node ${node}: ${rowCounts.join()}`).join(", "),
  };
}

/** Returns the majority value. Without a majority the first value, the main node's, wins. */
function verdict(values: readonly string[], all: number): { value: string; byMajority: boolean } {
  for (const value of values) {
    if (values.filter((each) => each === value).length > all / 2)
      return { value, byMajority: true };
  }
  return { value: values[0] ?? "", byMajority: false };
}

const detailOf = ({ node, kind, error }: Answer): string =>
  error === undefined ? `${node}[${kind}]` : `${node}[${kind}: ${error}]`;

/**
 * SQLSTATEs caused by concurrent activity: deadlock, serialization failure, active transaction,
 * query canceled. They may occur on one node only, so pgpool aborts the others too.
 */
export const ABORTING: ReadonlySet<string> = new Set(["40P01", "40001", "25001", "57014"]);
