/** Compares the answers of servers in native replication, and finds the servers that differ. */
import type { NodeId } from "../base/state.ts";

/** The answer of one server. */
type Answer = {
  readonly node: NodeId;
  /** Letter of the last message that completed something, or E. */
  readonly kind: string;
  /** The text of its error, if it is one. */
  readonly error: string | undefined;
  /** Rows inserted, updated or deleted, of each statement in the text. */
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
      /** Whether `right` is the answer of the majority, and not only that of the main node. */
      readonly byMajority: boolean;
      readonly details: string;
    };

/**
 * `answers` begins with that of the main node. `configured` is the number of nodes in the configuration.
 */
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

/**
 * The value of more than half of the nodes. Without a majority the main node, which is the first, is right.
 */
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
 * SQLSTATEs with which a server ends a transaction because of other transactions: deadlock, serialization
 * failure, active transaction, cancelled query. The other servers may not have the error, so pgpool makes
 * them fail too.
 */
export const ABORTING: ReadonlySet<string> = new Set(["40P01", "40001", "25001", "57014"]);
