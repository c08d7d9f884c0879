/** Compares server responses in native replication and identifies the nodes that differ. */
import type { NodeId } from "../../../core/base/state.ts";

type NodeResponse = {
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
  | { readonly kind: "rows"; readonly mismatched: readonly NodeId[]; readonly counts: string }
  /** One server has failed where another has not, or they have completed different commands. */
  | {
      readonly kind: "kinds";
      readonly mismatched: readonly NodeId[];
      /** The response kind of each node. */
      readonly kinds: ReadonlyMap<NodeId, string>;
      readonly expected: string;
      /** Whether `expected` comes from a majority rather than from the main node alone. */
      readonly byMajority: boolean;
      readonly details: string;
    };

/** The main node's response must be first. `configured` is the number of configured nodes. */
export function compareResponses(
  responses: readonly NodeResponse[],
  configured: number,
): Agreement {
  const main = responses[0];
  if (main === undefined) return { kind: "same" };
  if (responses.some(({ kind }) => kind !== main.kind)) {
    const { value: expected, byMajority } = majorityVote(
      responses.map(({ kind }) => kind),
      configured,
    );
    const mismatched = responses.filter(({ kind }) => kind !== expected).map(({ node }) => node);
    const details = responses.map(detailOf).join(" ");
    const kinds = new Map(responses.map(({ node, kind }) => [node, kind]));
    return { kind: "kinds", mismatched, kinds, expected, byMajority, details };
  }
  const countKeys = responses.map(({ rowCounts }) => rowCounts.join());
  if (countKeys.every((countKey) => countKey === countKeys[0])) return { kind: "same" };
  // Only nodes in use count for the majority.
  const { value } = majorityVote(countKeys, responses.length);
  return {
    kind: "rows",
    mismatched: responses.filter((_, i) => countKeys[i] !== value).map(({ node }) => node),
    counts: responses.map(({ node, rowCounts }) => `node ${node}: ${rowCounts.join()}`).join(", "),
  };
}

/** Returns the majority value. Without a majority the first value, the main node's, wins. */
function majorityVote(
  values: readonly string[],
  all: number,
): { value: string; byMajority: boolean } {
  for (const value of values) {
    if (values.filter((each) => each === value).length > all / 2)
      return { value, byMajority: true };
  }
  return { value: values[0] ?? "", byMajority: false };
}

const detailOf = ({ node, kind, error }: NodeResponse): string =>
  error === undefined ? `${node}[${kind}]` : `${node}[${kind}: ${error}]`;

/**
 * SQLSTATEs caused by concurrent activity: deadlock, serialization failure, active transaction,
 * query canceled. They may occur on one node only, so pgpool aborts the others too.
 */
export const ABORT_SQLSTATES: ReadonlySet<string> = new Set(["40P01", "40001", "25001", "57014"]);
