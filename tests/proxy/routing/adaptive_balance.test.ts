import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { type BackendNode, nodeId } from "../../../core/base/state.ts";
import { chooseAdaptively, type PoolLoad } from "../../../proxy/routing/adaptive_balance.ts";
import { balancesAdaptively, type Reader } from "../../../proxy/routing/balance.ts";
import { clusterOf, rulesOf, type Settings } from "./rules.ts";

const reader: Reader = {
  user: "u",
  database: "d",
  applicationName: "app",
  lostNodes: new Set(),
};
const rules = rulesOf({ delay_threshold: "100" });

type Node = Partial<BackendNode & PoolLoad> & { readonly isUnreachable?: boolean };

/** How many of `count` evenly spaced draws each node wins. */
function shares(nodes: readonly Node[], count = 12, client = reader): number[] {
  const cluster = clusterOf(nodes.map((node) => ({ weight: 1, ...node })));
  const loadOf = (id: number) =>
    nodes[id]?.isUnreachable ? undefined : { demand: 0, isFull: false, ...nodes[id] };
  const chosen = Array.from({ length: count }, (_, slice) =>
    chooseAdaptively(client, cluster, rules, { loadOf }, (slice + 0.5) / count),
  );
  return nodes.map((_, id) => chosen.filter((node) => node === id).length);
}

describe("chooseAdaptively", () => {
  test("gives idle nodes the share of their weight", async () => {
    const weights = fc.array(fc.integer({ min: 0, max: 9 }), { minLength: 1, maxLength: 5 });
    await fc.assert(
      fc.property(weights, (parts) => {
        const total = parts.reduce((sum, part) => sum + part, 0);
        const won = shares(
          parts.map((weight) => ({ weight })),
          1000 * total,
        );
        expect(won.map((count) => Math.round(count / 1000))).toEqual(parts);
      }),
      { numRuns: 20 },
    );
  });

  const full = { isFull: true, demand: 3 };
  test.each<[string, Node[], number[]]>([
    ["avoids a full standby", [{}, full, {}], [6, 0, 6]],
    ["avoids a full primary", [full, {}], [0, 12]],
    ["prefers a busy node to a full one", [full, { demand: 19 }], [0, 12]],
    ["uses the weights if all pools are full", [full, { ...full, weight: 2 }], [4, 8]],
    ["avoids the longer queue of two full pools", [full, { ...full, demand: 11 }], [12, 0]],
    ["ignores small differences in demand", [{ demand: 2 }, { demand: 8 }], [6, 6]],
    ["avoids a node where requests accumulate", [{ demand: 2 }, { demand: 9 }], [12, 0]],
    ["compares demand relative to weight", [{ demand: 5 }, { demand: 25, weight: 5 }], [2, 10]],
    ["never overflows to weight 0", [{ weight: 0 }, full], [0, 12]],
    ["skips a lagging standby", [full, { delay: 101 }], [12, 0]],
    ["skips a detached standby", [{}, { status: "down" }], [12, 0]],
    ["skips an excluded standby", [{}, { noLoadBalance: true }], [12, 0]],
    ["skips a standby that refuses connections", [{}, { isUnreachable: true }], [12, 0]],
    ["chooses nothing without a candidate", [{ weight: 0 }, { delay: 101 }], [0, 0]],
  ])("%s", (_, nodes, expected) => expect(shares(nodes)).toEqual(expected));

  test("skips a node to which the client has lost its connection", () => {
    expect(shares([{}, {}], 12, { ...reader, lostNodes: new Set([nodeId(1)]) })).toEqual([12, 0]);
  });
});

describe("balancesAdaptively", () => {
  const pooled = { ...reader, releasesConnections: true };
  const adaptive = (settings: Settings) =>
    rulesOf({ load_balance_policy: "adaptive", ...settings });

  test("is off by default and in session pooling", () => {
    expect(balancesAdaptively(pooled, rulesOf({}))).toBe(false);
    expect(balancesAdaptively({ ...reader, releasesConnections: false }, adaptive({}))).toBe(false);
  });

  test.each<[Settings, boolean]>([
    [{}, true],
    [{ database_redirect_preference_list: "other:1" }, true],
    [{ database_redirect_preference_list: "d:1" }, false],
    [{ app_name_redirect_preference_list: "app:primary(0.5)" }, false],
    [{ statement_level_load_balance: "on" }, false],
    [{ load_balance_mode: "off" }, false],
    [{ backend_clustering_mode: "native_replication" }, false],
  ])("with %j is %p", (settings, expected) => {
    expect(balancesAdaptively(pooled, adaptive(settings))).toBe(expected);
  });
});
