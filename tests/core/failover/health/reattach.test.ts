import { describe, expect, test } from "bun:test";
import type { Lineage } from "../../../../core/base/state.ts";
import {
  type ClusteringMode,
  type ClusterState,
  type NodeId,
  type NodeStatus,
  nodeId,
  withNode,
  withPrimary,
} from "../../../../core/base/state.ts";
import {
  type LostNodes,
  nodesToProbe,
  nodesToReattach,
  noneLost,
  type ProbedRole,
  type ReattachInput,
  updateLostNodes,
} from "../../../../core/failover/health/reattach.ts";

/** `u` up, `w` waiting, `d` down, `r` down by order, `a` down and awaited; and the primary: "uu 0". */
function clusterOf(text: string, mode: ClusteringMode, at: number): ClusterState {
  const [letters = "", primary] = text.split(" ");
  const statuses: { readonly [letter: string]: NodeStatus } = { u: "up", w: "waiting" };
  const nodes = [...letters].map((letter, id) => ({
    id: nodeId(id),
    hostname: "h",
    port: 5000 + id,
    status: statuses[letter] ?? "down",
    isRetired: letter === "r",
    isAwaited: letter === "a",
    serverRole: "unknown" as const,
    weight: 1,
    delay: 0,
    delayByTime: false,
    replicationState: "",
    replicationSyncState: "",
    lastStatusChange: at,
  }));
  const id = primary === undefined ? undefined : nodeId(Number(primary));
  return { version: 1, mode, nodes, primary: id };
}

/** What is remembered after the cluster went through these states, a second apart (or as `steps` says). */
function after(steps: readonly string[], mode: ClusteringMode = "streaming_replication") {
  let lost: LostNodes = noneLost;
  let before: ClusterState | undefined;
  let state = clusterOf(steps[0] ?? "", mode, 0);
  for (const [second, step] of steps.entries()) {
    const next = clusterOf(step, mode, second * 1000);
    // A node keeps the time of its last change.
    const nodes = next.nodes.map((node, id) =>
      before?.nodes[id]?.status === node.status ? (before.nodes[id] ?? node) : node,
    );
    state = { ...next, nodes };
    if (before !== undefined) lost = updateLostNodes(lost, before, state);
    before = state;
  }
  return { lost, state };
}

/** Who is attached when the nodes say this: `p`, `s`, `t` (there), `-`. */
function returned(
  steps: readonly string[],
  output: string,
  changes: Partial<ReattachInput> & { readonly mode?: ClusteringMode } = {},
): string {
  const { mode, ...others } = changes;
  const words: { readonly [letter: string]: ProbedRole } = {
    p: "primary",
    s: "standby",
    f: "streaming",
    t: "reachable",
  };
  const responses = new Map(
    [...output].flatMap((letter, id) => {
      const response = words[letter];
      return response === undefined ? [] : [[nodeId(id), response] as const];
    }),
  );
  const lineages = new Map<NodeId, Lineage>();
  const info = {
    ...after(steps, mode),
    roles: responses,
    lineages,
    promoter: "nobody",
    waitExpired: false,
  } as const;
  return nodesToReattach({ ...info, ...others }).join();
}

/** By node id. */
const timelines = (...numbers: readonly number[]): ReadonlyMap<NodeId, Lineage> =>
  new Map(numbers.map((timeline, id) => [nodeId(id), { systemIdentifier: "1", timeline }]));

describe("a server that was down", () => {
  const rows: readonly [string, readonly string[], string, string, object?][] = [
    ["is the only one", ["u 0", "d"], "p", "0"],
    ["was succeeded by others, and streams again", ["uu 0", "au 1"], "f", "0"],
    ["was succeeded by others, and does not stream", ["uu 0", "au 1"], "s", ""],
    ["was succeeded by others, and is a second primary", ["uu 0", "au 1"], "p", ""],
    ["was succeeded by others, and the successor is lost", ["uu", "uu 0", "au 1", "ad"], "p-", ""],
    [
      "was succeeded by others, and was promoted again when the successor was lost",
      ["uu", "uu 0", "au 1", "ad"],
      "p-",
      "0",
      { lineages: timelines(3, 2) },
    ],
    [
      "was promoted before the primary that is lost",
      ["ua 0", "da"],
      "-p",
      "",
      { lineages: timelines(2, 1) },
    ],
    ["was promoted while it was away", ["ua 0", "da"], "-p", "1", { lineages: timelines(1, 2) }],
    ["streams again, but was succeeded by us", ["uu 0", "du 1"], "f", ""],
    ["is the only one, and nobody may ask it", ["u 0", "d"], "t", "0"],
    ["was never there before", ["w", "d"], "p", "0"],
    ["is silent", ["u 0", "d"], "-", ""],
    ["was detached by an operator", ["u 0", "r"], "p", ""],
    ["returns with all others, the primary first", ["uu 1", "ud", "dd"], "sp", "1,0"],
    ["returns before the others", ["uu 0", "du", "dd"], "p-", "0"],
    [
      "is an outdated primary that an operator had attached",
      ["uu", "uu 0", "du 1", "uu 1", "du 1", "dd"],
      "p-",
      "",
      { lineages: timelines(1, 2) },
    ],
    ["is a standby, and the primary is expected", ["uu 0", "du", "dd"], "-s", ""],
    [
      "is a standby, and the primary is late",
      ["uu 0", "du", "dd"],
      "-s",
      "1",
      { waitExpired: true },
    ],
    ["is a standby whose primary is back", ["uu 0", "du", "dd", "wd 0"], "-s", "1"],
    ["is a standby that was lost alone", ["uu 0", "ud 0"], "-s", ""],
    ["is the primary, in whose place nobody could come", ["uu 0", "du"], "p-", "0"],
    [
      "is the primary, in whose place a script may have put another",
      ["uu 0", "du"],
      "p-",
      "",
      { promoter: "command" },
    ],
    ["is a primary that has been succeeded", ["uu 0", "du", "du 1", "dd"], "pp", "1"],
    ["was succeeded, and the successor is silent", ["uu 0", "du", "du 1", "dd"], "p-", ""],
    ["is one of two that call themselves the primary", ["uu 0", "du", "dd"], "pp", ""],
    [
      "is the primary that we watch ourselves",
      ["uu 0", "du", "dd"],
      "ps",
      "",
      { promoter: "pgpool" },
    ],
    [
      "had all writes, as the last one",
      ["uu", "du", "dd"],
      "tt",
      "1",
      { mode: "native_replication" },
    ],
    [
      "missed nothing: nobody wrote",
      ["ww", "dw", "dd"],
      "tt",
      "0,1",
      { mode: "native_replication" },
    ],
    ["took the place of another", ["uu", "du", "dd"], "tt", "1", { mode: "raw" }],
  ];
  test.each(rows)("%s", (_, steps, output, expected, changes = {}) => {
    expect(returned(steps, output, changes)).toBe(expected);
  });

  test("is no longer polled when it has left the cluster permanently", () => {
    const { lost, state } = after(["u 0", "d"]);
    expect(nodesToProbe(lost, state)).toEqual([nodeId(0)]);
    const left = withNode(state, nodeId(0), { status: "unused", port: 0 }, 2000);
    expect(nodesToProbe(lost, left)).toEqual([]);
  });

  test("long before the others needs a manual attach", () => {
    const first = clusterOf("uu 0", "streaming_replication", 0);
    const second = withNode(first, nodeId(1), { status: "down" }, 1000);
    const third = withPrimary(withNode(second, nodeId(0), { status: "down" }, 600_000), undefined);
    const lost = updateLostNodes(updateLostNodes(noneLost, first, second), second, third);
    expect([...lost.awaited]).toEqual([nodeId(0)]);
  });
});

test("in logical replication the subscribers return after the publisher, although all take writes", () => {
  const back = (steps: readonly string[], answering: readonly number[]) =>
    nodesToReattach({
      ...after(steps, "logical_replication"),
      roles: new Map(answering.map((id) => [nodeId(id), "primary"])),
      ...{ lineages: new Map(), promoter: "nobody", waitExpired: true },
    }).join();
  expect(back(["uu 1", "dd"], [0, 1])).toBe("1,0");
  expect(back(["uu 1", "dd"], [0])).toBe("");
  expect(back(["uu 1", "dd", "du 1"], [0])).toBe("0");
});

test("a former primary's address returns when it leads to the promoted server", () => {
  const steps = ["uu 0", "du", "du 1", "du"];
  const { lost, state: unknown } = after(steps);
  const state = withNode(unknown, nodeId(1), { serverRole: "standby" }, 0);
  const on = (...timelines: number[]) =>
    new Map(timelines.map((timeline, id) => [nodeId(id), { systemIdentifier: "1", timeline }]));
  expect(nodesToProbe(lost, state)).toEqual([nodeId(0)]);
  expect(returned(steps, "p-", { state, lineages: on(2, 2) })).toBe("0");
  expect(returned(steps, "p-", { state, lineages: on(1, 2) })).toBe("");
  expect(returned(steps, "p-", { state: unknown, lineages: on(2, 2) })).toBe("");
});
