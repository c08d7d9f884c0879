/**
 * Reads the table of routing cases, which were observed on Pgpool-II or taken from its newest source. Two
 * tests use it: one of the decision alone, and one with real servers.
 */

import type { ClusteringMode } from "../../../core/base/state.ts";
import groups from "./routing_cases.json";
import type { Settings } from "./rules.ts";

export type RoutingCase = {
  readonly id: string;
  readonly sql: string;
  readonly expected: string;
  /** The protocol; the default is the simple one. */
  readonly protocol?: "simple" | "extended";
  /** Earlier statements of the same session. */
  readonly before?: readonly string[];
  /** The statement for the other nodes, if it differs from that for the primary. */
  readonly otherNodesSql?: string;
  /** The parameters of the startup packet. */
  readonly user?: string;
  readonly database?: string;
  readonly application_name?: string;
};

/** The cases with one configuration. */
export type CaseGroup = {
  readonly mode: ClusteringMode;
  readonly settings: Settings;
  readonly cases: readonly RoutingCase[];
};

// JSON has any strings, and the types allow only some. A wrong word would fail each test of its group.
export const caseGroups = groups as unknown as readonly CaseGroup[];

/** The cases in which pgpool differs from Pgpool-II, with the reasons. */
const differences: { readonly [id: string]: Pick<RoutingCase, "expected"> } = {
  // A view of an unlogged table always fails on a standby, so pgpool reads definitions of views
  // (docs/routing.md).
  A094: { expected: "primary" },
  // No standby can run this function, whatever pg_proc says.
  A075: { expected: "primary" },
  E003: { expected: "primary" },
  // The statement goes to the node that reads pg_catalog.
  A090: { expected: "primary" },
  // A transaction with a single snapshot runs on one node: on the primary if it may write.
  A248: { expected: "primary" },
  // A client that asks whether the server is a primary gets the primary's answer.
  A152: { expected: "primary" },
  A151: { expected: "primary" },
  // COPY and PREPARE go to the node of their SELECT, as a standby refuses the others.
  A142: { expected: "primary" },
  A143: { expected: "primary" },
  J018: { expected: "primary" },
  // After TRUNCATE a standby has the old rows, or waits for the lock of the client's own transaction.
  J011: { expected: "primary" },
  J012: { expected: "primary" },
  // A lock on a standby can stop the replay of the commit for which the same LOCK waits on the primary.
  A205: { expected: "primary" },
  A206: { expected: "primary" },
};

/** Returns the case with pgpool's intended differences. */
export const withOurDifferences = (row: RoutingCase): RoutingCase => ({
  ...row,
  ...differences[row.id],
});

/** Whether statements go to every node, as the mode has no primary. */
export const isReplicated = (mode: ClusteringMode): boolean =>
  mode === "native_replication" || mode === "snapshot_isolation";

/**
 * The nodes of the table: node 0 is the primary, and node 1 has all the weight for reads, so that
 * "load-balanced" means one node. The node without weight is used only when all nodes are.
 */
export const weightsOf = (mode: ClusteringMode): readonly number[] =>
  isReplicated(mode) ? [0, 1] : [0, 1, 0];

const named: { readonly [expected: string]: readonly number[] } = {
  primary: [0],
  "main-node": [0],
  "load-balanced": [1],
  "primary+load-balance-node": [0, 1],
  node2: [2],
  "primary+node2": [0, 2],
  "answered-by-proxy": [],
};

/** The node numbers in ascending order. */
export function expectedNodes({ expected }: RoutingCase, mode: ClusteringMode): readonly number[] {
  const all = [...weightsOf(mode).keys()];
  const nodes = expected === "all-live-nodes" ? all : named[expected];
  if (nodes === undefined) throw new Error(`the table does not say what "${expected}" means`);
  return nodes;
}

export function titleOfGroup({ mode, settings }: CaseGroup): string {
  const lines = Object.entries(settings).map(([name, value]) => `${name} = ${value}`);
  return lines.length === 0 ? mode : `${mode} with ${lines.join(", ")}`;
}

export function titleOfCase(row: RoutingCase): string {
  const protocol = row.protocol === "extended" ? " (extended)" : "";
  const after = row.before === undefined ? "" : ` after ${row.before.join("; ")}`;
  return `${row.id} ${JSON.stringify(row.sql)}${protocol}${after} → ${row.expected}`;
}

/** These statements run in a block that has failed on the standby. */
const inStandbyBlock = new Set(["A252", "A253", "A254", "A255", "A258"]);

/**
 * When PostgreSQL replicates, each statement goes to one node. Pgpool-II sends settings and
 * transaction control to several, and rejects the statements of a failed block itself.
 */
export function onOneNode(row: RoutingCase, mode: ClusteringMode): RoutingCase {
  if (isReplicated(mode)) return row;
  if (inStandbyBlock.has(row.id)) return { ...row, expected: "load-balanced" };
  return expectedNodes(row, mode).length > 1 ? { ...row, expected: "primary" } : row;
}
