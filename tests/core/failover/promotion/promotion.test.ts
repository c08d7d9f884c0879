import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { nodeId } from "../../../../core/base/state.ts";
import { nodesNeedingRestartpoint } from "../../../../core/failover/primary/primary_shutdown.ts";
import {
  decidePromotion,
  forcedPromotionRefusal,
} from "../../../../core/failover/promotion/promotion.ts";
import type {
  DetachedStandby,
  OldPrimary,
  PromotionInput,
  StandbyReport,
} from "../../../../core/failover/promotion/promotion_input.ts";
import { formatLsn } from "../../../../core/failover/servers/lsn.ts";
import {
  parseSyncNames,
  synchronousSince,
  withFormerStandbys,
} from "../../../../core/failover/synchronous/synchronous.ts";
import { isUnfenced } from "../../../../core/failover/synchronous/synchronous_fencing.ts";

const standby = (node: number, changes: Partial<StandbyReport> = {}): StandbyReport => ({
  node: nodeId(node),
  systemIdentifier: "7",
  timeline: 3,
  lsn: 1000n,
  streaming: false,
  mayPromote: true,
  ...changes,
});

const memoryWith = (syncNames: string, states: readonly [string, string][] = []) => ({
  node: nodeId(0),
  systemIdentifier: "7",
  timeline: 3,
  syncNames,
  syncStates: new Map(states),
});

const info: PromotionInput = {
  lost: nodeId(0),
  lostName: "s0",
  mayReturn: true,
  oldPrimary: { kind: "refused" },
  fence: "none",
  synchronousFencing: false,
  maxLag: -1,
  mayBeRestarting: false,
  primaryLsn: undefined,
  primaryInfo: memoryWith(""),
  standbys: [standby(1), standby(2)],
  detached: [],
  primaries: [],
  others: [
    { node: nodeId(1), applicationName: "s1" },
    { node: nodeId(2), applicationName: "s2" },
  ],
};

/** Returns `promote 1`, `return`, or the reason for refusing. */
function decided(changes: Partial<PromotionInput>): string {
  const decision = decidePromotion({ ...info, ...changes });
  switch (decision.kind) {
    case "promote":
      return `${decision.isContested ? "defer, then" : "promote"} ${decision.node}`;
    case "attach":
      return `attach ${decision.node}`;
    case "fence":
      return `fence, then ${decision.node}`;
    case "disconnect":
    case "unblock":
      return `${decision.kind} ${decision.nodes}`;
    case "return":
      return "return";
    case "wait":
      return decision.soon ? `soon: ${decision.why}` : decision.why;
  }
}

const silent = { kind: "unclear", why: "time", isAlive: false } as const;
const one = [standby(1)];
const two = [standby(2)];

describe("candidate selection", () => {
  const rows: readonly [string, Partial<PromotionInput>, string | RegExp][] = [
    ["the lowest id among equals", {}, "promote 1"],
    ["the one that has most", { standbys: [standby(1), standby(2, { lsn: 1001n })] }, "promote 2"],
    [
      "the newer timeline before an equally long one",
      { primaryInfo: undefined, standbys: [standby(1, { timeline: 2 }), standby(2)] },
      "promote 2",
    ],
    [
      "nobody who has stayed on an older timeline than the primary's",
      { standbys: [standby(1, { lsn: 9000n, timeline: 2 })] },
      /no standby has followed to timeline 3/,
    ],
    [
      "nobody while one is on a timeline that has left the primary's",
      { standbys: [standby(1, { lsn: 9000n }), standby(2, { timeline: 4 })] },
      "node 2 is on timeline 4, which node 0 never had",
    ],
    [
      "nobody when the primary was never asked, and an older timeline has more WAL",
      {
        primaryInfo: undefined,
        standbys: [standby(1, { lsn: 9000n }), standby(2, { timeline: 4 })],
      },
      "node 1 has more WAL than node 2, on an older timeline",
    ],
    ["nobody when nobody answers", { standbys: [] }, /no standby is reachable/],
    [
      "nobody, and nothing is fenced, while the old primary cannot even be looked for",
      { oldPrimary: { kind: "unknown", why: "no descriptors" }, fence: "possible" },
      /could not determine whether node 0 is down: no descriptors/,
    ],
    [
      "a standby of another cluster is ignored",
      { standbys: [standby(1), standby(2, { systemIdentifier: "8" })] },
      "promote 1",
    ],
    [
      "nobody while one may still receive",
      { standbys: [standby(1), standby(2, { streaming: true })] },
      "soon: node 2 is still streaming from the old primary",
    ],
    [
      "a standby at once if the primary has restarted without its commits",
      { oldPrimary: { kind: "refused", lacksCommits: true }, mayBeRestarting: true },
      "promote 1",
    ],
    [
      "a standby that streams from a primary that lacks commits",
      {
        oldPrimary: { kind: "refused", lacksCommits: true },
        standbys: [standby(1, { streaming: true }), standby(2, { streaming: true })],
      },
      "promote 1",
    ],
    [
      "nobody while one does not say from whom it receives",
      { standbys: [standby(1), standby(2, { streaming: true, isSourceHidden: true })] },
      /soon: node 2 may still be streaming from the old primary: checking requires pg_read_all_stats/,
    ],
    [
      "no other standby if the user may not promote the best one",
      { standbys: [standby(1), standby(2, { lsn: 2000n, mayPromote: false })] },
      /node 2 is the best candidate, but/,
    ],
  ];
  test.each(rows)("%s", (_, changes, expected) => {
    if (typeof expected === "string") expect(decided(changes)).toBe(expected);
    else expect(decided(changes)).toMatch(expected);
  });
});

describe("a candidate that stops responding after the promote request", () => {
  const received = (found: OldPrimary) => ({ pendingPromotion: { node: nodeId(2), found } });
  const rows: readonly [string, Partial<PromotionInput>, string | RegExp][] = [
    ["is waited for", { ...received(silent), standbys: one }, /outcome of the promotion of node 2/],
    [
      "is waited for when it is a primary",
      received({ kind: "primary" }),
      /outcome of the promotion of node 2/,
    ],
    [
      "is nobody's rival when nobody listens there",
      { ...received({ kind: "refused" }), standbys: one },
      "promote 1",
    ],
    ["is told again, though another would do", received({ kind: "standby" }), "promote 2"],
    [
      "is told again when it has begun its new timeline",
      { ...received({ kind: "standby" }), standbys: [standby(1), standby(2, { timeline: 4 })] },
      "promote 2",
    ],
    [
      "is waited for when it does not say how far it is",
      { ...received({ kind: "standby" }), standbys: one },
      /node 2 has a pending promotion/,
    ],
  ];
  test.each(rows)("%s", (_, changes, expected) => {
    if (typeof expected === "string") expect(decided(changes)).toBe(expected);
    else expect(decided(changes)).toMatch(expected);
  });
});

describe("the old primary", () => {
  const rows: readonly [string, Partial<PromotionInput>, string | RegExp][] = [
    ["gone: nobody listens", { oldPrimary: { kind: "refused" } }, "promote 1"],
    ["gone: it is a standby now", { oldPrimary: { kind: "standby" } }, "promote 1"],
    ["not certainly gone", { oldPrimary: silent }, /could not confirm.*time$/],
    ["made sure to be gone", { oldPrimary: silent, fence: "possible" }, "fence, then 1"],
    ["made sure of, though it refuses", { fence: "possible" }, "fence, then 1"],
    ["gone for sure", { oldPrimary: silent, fence: "done" }, "promote 1"],
    [
      "gone for sure, and its connections hang on",
      { oldPrimary: silent, fence: "done", standbys: [standby(1, { streaming: true })] },
      "promote 1",
    ],
    [
      "not shot when nobody can take its place",
      {
        oldPrimary: silent,
        fence: "possible",
        primaryInfo: memoryWith("ANY 1 (s1,s2)"),
        standbys: one,
      },
      /may hold acknowledged commits/,
    ],
    [
      "not shot when it turned only us away",
      { oldPrimary: { ...silent, isAlive: true }, fence: "possible" },
      /could not confirm/,
    ],
    ["not shot when it serves", { oldPrimary: { kind: "primary" }, fence: "possible" }, "return"],
    [
      "not shot when it is a standby",
      { oldPrimary: { kind: "standby" }, fence: "possible" },
      "promote 1",
    ],
    ["there, and has its role back", { oldPrimary: { kind: "primary" } }, "return"],
    [
      "there, and was detached by order",
      { oldPrimary: { kind: "primary" }, mayReturn: false },
      /still running/,
    ],
  ];
  test.each(rows)("is %s", (_, changes, expected) => {
    if (typeof expected === "string") expect(decided(changes)).toBe(expected);
    else expect(decided(changes)).toMatch(expected);
  });
});

describe("an acknowledged commit", () => {
  const lacks = /may hold acknowledged commits/;
  const rows: readonly [string, Partial<PromotionInput>, string | RegExp][] = [
    ["was promised by nobody", { primaryInfo: memoryWith(""), standbys: one }, "promote 1"],
    ["is on both", { primaryInfo: memoryWith("ANY 2 (s1, s2)"), standbys: two }, "promote 2"],
    [
      "may be on the one that is silent",
      { primaryInfo: memoryWith("ANY 1 (s1, s2)"), standbys: one },
      lacks,
    ],
    [
      "is on the sync one",
      { primaryInfo: memoryWith("s1, s2", [["s1", "sync"]]), standbys: one },
      "promote 1",
    ],
    [
      "is not on the potential one",
      { primaryInfo: memoryWith("s1, s2", [["s2", "potential"]]), standbys: two },
      lacks,
    ],
    ["is on one of all that answer", { primaryInfo: memoryWith("ANY 1 (s1, s2)") }, "promote 1"],
    [
      "is not on the lost one alone",
      { primaryInfo: memoryWith("ANY 1 (S0, s1, s2)") },
      "promote 1",
    ],
    [
      "may be on another one of the lost one's name",
      { primaryInfo: memoryWith("ANY 1 (s0, s1, s2)", [["s0", "quorum"]]) },
      lacks,
    ],
    [
      "may be on the silent one, named beside the lost one",
      { primaryInfo: memoryWith("ANY 1 (s0, s1, s2)"), standbys: two },
      lacks,
    ],
    ["may be on a stranger", { primaryInfo: memoryWith("ANY 1 (s1, backup)") }, lacks],
    [
      "may be on any that was seen",
      {
        primaryInfo: memoryWith("*", [
          ["s1", "quorum"],
          ["s9", "quorum"],
        ]),
      },
      lacks,
    ],
    [
      "is on all that were seen",
      {
        primaryInfo: memoryWith("*", [
          ["s1", "quorum"],
          ["s2", "quorum"],
        ]),
      },
      "promote 1",
    ],
    [
      "goes by names in any case",
      { primaryInfo: memoryWith("FIRST 1 (S1)", [["s1", "sync"]]), standbys: one },
      "promote 1",
    ],
    [
      "cannot be told of a rule that is not understood",
      { primaryInfo: memoryWith("ANY x (s1)") },
      /could not parse/,
    ],
    [
      "cannot be told of a standby without a name",
      {
        primaryInfo: memoryWith("ANY 1 (s1)"),
        others: [
          { node: nodeId(1), applicationName: "s1" },
          { node: nodeId(2), applicationName: "" },
        ],
      },
      "the primary was synchronous, and backend_application_name2 is not set",
    ],
    ["was never asked, and all answer", { primaryInfo: undefined }, "promote 1"],
    [
      "was never asked, and one is silent",
      { primaryInfo: undefined, standbys: one },
      /node 2 does not respond/,
    ],
  ];
  test.each(rows)("%s", (_, changes, expected) => {
    if (typeof expected === "string") expect(decided(changes)).toBe(expected);
    else expect(decided(changes)).toMatch(expected);
  });

  test.each<[string, string, number[], RegExp]>([
    ["ANY 1 (twin)", "quorum", [1, 2], /"twin" does not respond/],
    ["twin", "sync", [1, 2], /"twin" does not respond/],
    ["ANY 2 (*)", "quorum", [1], /"twin" does not respond/],
    ["ANY 2 (*)", "quorum", [1, 2], /promote 1/],
    ["twin", "sync", [1, 2, 3], /promote 1/],
  ])(
    "may be on any of three standbys with one name: %s, %s, %j respond",
    (rule, state, nodes, expected) => {
      const others = [1, 2, 3].map((node) => ({ node: nodeId(node), applicationName: "twin" }));
      const memory = memoryWith(rule, [["twin", state]]);
      const standbys = nodes.map((node) => standby(node));
      expect(decided({ primaryInfo: memory, others, standbys })).toMatch(expected);
    },
  );

  test("is never lost by a promotion, whichever standbys are unreachable or received it", async () => {
    const nodes = [1, 2, 3, 4];
    const situation = fc.record({
      count: fc.integer({ min: 1, max: 4 }),
      answering: fc.subarray(nodes),
      /** Each commit is acknowledged by these, in WAL order. */
      commits: fc.array(fc.shuffledSubarray(nodes, { minLength: 1 }), { maxLength: 12 }),
    });
    await fc.assert(
      fc.property(situation, ({ count, answering, commits }) => {
        const has = new Map(nodes.map((node) => [node, 0]));
        let acknowledged = 0;
        for (const [i, by] of commits.entries()) {
          for (const node of by) has.set(node, i + 1);
          if (by.length >= count) acknowledged = i + 1;
        }
        const decision = decidePromotion({
          ...info,
          primaryInfo: memoryWith(`ANY ${count} (s1, s2, s3, s4)`),
          standbys: answering.map((node) => standby(node, { lsn: BigInt(has.get(node) ?? 0) })),
          others: nodes.map((node) => ({ node: nodeId(node), applicationName: `s${node}` })),
        });
        if (decision.kind !== "promote") return;
        expect(has.get(decision.node)).toBeGreaterThanOrEqual(acknowledged);
      }),
      { numRuns: 1000 },
    );
  });
});

describe("a standby that disconnected before the primary failed", () => {
  type States = [string, string][];
  /** The primary reported these states, at positions 1000, 2000 and so on. */
  const after = (rule: string, ...responses: States[]) =>
    responses.reduce<PromotionInput["primaryInfo"]>(
      (before, states, at) =>
        withFormerStandbys(memoryWith(rule, states), 1000n * BigInt(at + 1), before, ["s1", "S2"]),
      undefined,
    );
  const both: States = [
    ["s1", "quorum"],
    ["s2", "quorum"],
  ];
  const first: States = [["s1", "quorum"]];

  test.each<[string, string, States[]]>([
    ["a quorum", "ANY 1 (*)", [both, first, first]],
    ["a quorum, before the first answer", "ANY 1 (*)", [first]],
    [
      "the sync one",
      "s2, s1",
      [
        [
          ["s1", "potential"],
          ["s2", "sync"],
        ],
        [["s1", "sync"]],
      ],
    ],
    [
      "a potential one",
      "*",
      [
        [
          ["s1", "sync"],
          ["s2", "potential"],
        ],
        [],
      ],
    ],
  ])("as %s may hold commits until another one has caught up", (_, rule, responses) => {
    const memory = after(rule, ...responses);
    const left = responses.length === 1 ? 1000n : 2000n;
    const at = (lsn: bigint) => decided({ primaryInfo: memory, standbys: [standby(1, { lsn })] });
    expect(at(left - 1n)).toMatch(/"s2" does not respond/);
    expect(at(left)).toBe("promote 1");
  });

  test("counts even when the rule no longer names it", () => {
    const before = after("s2", [["s2", "sync"]]);
    const memory = withFormerStandbys(memoryWith("s1", [["s1", "sync"]]), 2000n, before, []);
    expect(decided({ primaryInfo: memory, standbys: one })).toMatch(/"s2" does not respond/);
  });

  test("does not block promotion if the synchronous standby stayed", () => {
    const sync: States = [["s1", "sync"]];
    const standbys = [standby(1, { lsn: 10n })];
    for (const responses of [[sync], [[...sync, ["s2", "potential"]], sync]] as States[][])
      expect(decided({ primaryInfo: after("s1, s2", ...responses), standbys })).toBe("promote 1");
  });

  test("does not block promotion while it replays after a restart, when another one has caught up", () => {
    const standbys = [standby(1, { lsn: 2000n }), standby(2, { isEndUnknown: true })];
    expect(decided({ primaryInfo: after("ANY 1 (s1, s2)", both, first), standbys })).toBe(
      "promote 1",
    );
  });

  test("counts again after it returns with more WAL than it could use", () => {
    const standbys = [standby(1, { lsn: 2000n }), standby(2, { hasTarget: true, lsn: 2001n })];
    const memory = after("ANY 1 (s1, s2)", both, first);
    expect(decided({ primaryInfo: memory, standbys })).toMatch(/"s2" has a recovery target/);
  });

  test("does not block promotion if it responds", () => {
    expect(decided({ primaryInfo: after("ANY 1 (*)", both, []) })).toBe("promote 1");
  });

  test("a base backup connection acknowledges nothing", () => {
    const copying: States = [...both, ["pg_basebackup", "async"]];
    expect(decided({ primaryInfo: after("ANY 1 (*)", copying, copying) })).toBe("promote 1");
    expect(decided({ primaryInfo: after("ANY 1 (*)", copying, both) })).toBe("promote 1");
  });
});

describe("a standby whose WAL does not count", () => {
  const memory = memoryWith("ANY 1 (s1, s2)");
  const limited = (lsn: bigint) => standby(1, { hasTarget: true, lsn });
  const restarted = standby(2, { isEndUnknown: true, lsn: 10n });

  test("one with a recovery target is not promoted", () => {
    expect(decided({ primaryInfo: memory, standbys: [limited(1000n), standby(2)] })).toBe(
      "promote 2",
    );
    expect(decided({ standbys: [limited(1000n)] })).toBe("node 1 has a recovery target");
    expect(decided({ primaryInfo: memory, standbys: [limited(1001n), standby(2)] })).toMatch(
      /"s1" has a recovery target/,
    );
  });

  test("they count too when the primary was never queried", () => {
    const beside = (other: StandbyReport) =>
      decided({ primaryInfo: undefined, standbys: [other, standby(3 - other.node)] });
    expect(beside(limited(1000n))).toBe("promote 2");
    expect(beside(limited(1001n))).toMatch(/node 1 has a recovery target, and/);
    expect(beside(restarted)).toMatch(/node 2 still replays/);
  });

  test("one that is replaying after startup may have more WAL than the others", () => {
    expect(decided({ primaryInfo: memory, standbys: [standby(1), restarted] })).toMatch(
      /"s2" still replays/,
    );
    expect(decided({ primaryInfo: memoryWith("s2"), standbys: [restarted] })).toBe("promote 2");
    expect(decided({ standbys: [standby(1), restarted] })).toBe("promote 1");
  });
});

describe("synchronous_standby_names", () => {
  const rows: readonly [string, ReturnType<typeof parseSyncNames>][] = [
    ["", undefined],
    ["  ", undefined],
    ["a", { count: 1, names: ["a"] }],
    ["A, b", { count: 1, names: ["a", "b"] }],
    ["*", { count: 1, names: ["*"] }],
    ["2 (a, b, c)", { count: 2, names: ["a", "b", "c"] }],
    ["FIRST 2 (a,b)", { count: 2, names: ["a", "b"] }],
    ["any 1 ( a , b )", { count: 1, names: ["a", "b"] }],
    ['ANY 1 ("x, ""y""", b)', { count: 1, names: ['x, "y"', "b"] }],
    ["ANY 1 (a b)", "unreadable"],
    ["ANY 0 (a)", "unreadable"],
    ["ANY 1 ()", "unreadable"],
  ];
  test.each(rows)("%p", (text, rule) => expect(parseSyncNames(text)).toEqual(rule));

  test("LSNs use PostgreSQL's format", () => {
    expect(formatLsn(0x1_0410_d420n)).toBe("1/410D420");
  });
});

describe("detached servers", () => {
  const server = (changes: Partial<DetachedStandby>) => [
    { ...standby(1), mayAttach: true, ...changes },
  ];

  test.each<[string, Partial<DetachedStandby>, string]>([
    ["wins the tie", {}, "attach 1"],
    ["loses the tie", { node: nodeId(3) }, "promote 2"],
    ["has more WAL", { node: nodeId(3), lsn: 1001n }, "attach 3"],
    ["has less WAL", { lsn: 999n }, "promote 2"],
    ["was detached by an operator", { mayAttach: false }, "defer, then 2"],
    ["has a recovery target", { hasTarget: true }, "promote 2"],
    ["belongs to another cluster", { systemIdentifier: "8" }, "promote 2"],
    ["is on an older timeline", { timeline: 2, streaming: true }, "promote 2"],
    ["is on a newer timeline", { timeline: 4 }, "node 1 is on timeline 4"],
    ["still streams", { streaming: true }, "soon: node 1 is still streaming"],
  ])("a standby that %s", (_, changes, expected) => {
    expect(decided({ standbys: two, detached: server(changes) })).toStartWith(expected);
  });

  test("a standby of unknown staleness is not promoted when no other is left", () => {
    expect(decided({ standbys: [], detached: server({}) })).toBe("no standby is reachable");
  });

  const returned = server({ mayAttach: false, isRejoinable: true });
  test.each<[string, Partial<PromotionInput>, string]>([
    ["is attached if the promotion needs it", {}, "attach 1"],
    [
      "is not if an operator detached it",
      { detached: server({ mayAttach: false }) },
      'standby "s1"',
    ],
    ["is not if another one is missing", { standbys: [] }, "no standby is reachable"],
    ["is not while failover is suspended", { isSuspended: true }, "automatic failover is"],
    ["is not if it is asynchronous", { standbys: [], primaryInfo: memoryWith("") }, "no standby"],
  ])("a standby that returns after the primary failed %s", (_, changes, expected) => {
    const primaryInfo = { ...memoryWith("ANY 1 (s1, s2)"), synchronousSince: 0n };
    expect(decided({ primaryInfo, standbys: two, detached: returned, ...changes })).toStartWith(
      expected,
    );
  });

  const blocked = "node 1 is already a primary";
  test.each<[string, Partial<DetachedStandby>, number, string]>([
    ["the standbys follow", { timeline: 4 }, 4, "attach 1"],
    ["the standbys do not follow", { timeline: 4 }, 3, blocked],
    ["an operator detached", { timeline: 4, mayAttach: false }, 4, blocked],
    ["is on the same timeline", {}, 3, blocked],
    ["was replaced earlier", { timeline: 2 }, 3, "promote 2"],
    ["belongs to another cluster", { systemIdentifier: "8" }, 3, "promote 2"],
  ])("a primary that %s", (_, changes, timeline, expected) => {
    const standbys = [standby(2, { timeline })];
    expect(decided({ standbys, primaries: server(changes) })).toStartWith(expected);
  });
});

const quorum = memoryWith("ANY 1 (s0, s1, s2)");
type Row = [string, Partial<PromotionInput>, string];

describe("promotion limits", () => {
  const ahead = { ...standby(2, { lsn: 5000n }), mayAttach: false };
  test.each<Row>([
    ["at the limit", { primaryLsn: 1100n }, "promote 1"],
    ["beyond it", { primaryLsn: 1101n }, "101 bytes exceeds failover_max_lag"],
    ["disabled", { primaryLsn: 5000n, maxLag: -1 }, "promote 1"],
    ["checked before fence_command", { primaryLsn: 5000n, fence: "possible" }, "4000 bytes"],
    ["seen by a detached standby", { standbys: one, detached: [ahead] }, "4000 bytes"],
    [
      "which is attached if possible",
      { standbys: one, detached: [{ ...ahead, mayAttach: true }] },
      "attach 2",
    ],
    ["seen by a walreceiver", { standbys: [standby(1, { upstreamLsn: 5000n })] }, "4000 bytes"],
    [
      "unacknowledged WAL",
      { primaryLsn: 5000n, primaryInfo: { ...quorum, synchronousSince: 900n } },
      "promote 1",
    ],
    [
      "WAL from before synchronous replication",
      { primaryInfo: { ...quorum, synchronousSince: 5000n } },
      "4000 bytes",
    ],
    ["a restart", { mayBeRestarting: true }, "may be restarting"],
    ["a finished restart", { mayBeRestarting: true, oldPrimary: { kind: "primary" } }, "return"],
    ["detached by an operator", { mayBeRestarting: true, mayReturn: false }, "promote 1"],
  ])("%s", (_, changes, expected) =>
    expect(decided({ maxLag: 100, ...changes })).toContain(expected),
  );

  test("commits count as synchronous from the first sample with the current settings", () => {
    const before = { ...quorum, synchronousSince: 5n };
    const samples = [quorum, memoryWith("s1"), memoryWith(""), { ...quorum, asyncCommit: "off" }];
    expect(samples.map((now) => synchronousSince(now, 9n, before))).toEqual([
      5n,
      9n,
      undefined,
      undefined,
    ]);
  });

  test("a forced promotion is refused while another running standby is being promoted", () => {
    const servers = [1, 2].map((node) => ({ ...standby(node), inRecovery: true }));
    const refusal = (id: number) => forcedPromotionRefusal(nodeId(1), servers, nodeId(id));
    expect(refusal(2)).toContain("node 2 is being promoted");
    expect(refusal(1)).toBeUndefined();
    expect(refusal(3)).toBeUndefined();
  });

  test("a forced promotion is refused while a current primary responds", () => {
    const refusal = (timeline: number) =>
      forcedPromotionRefusal(nodeId(1), [
        { ...standby(0, { timeline }), inRecovery: false },
        { ...standby(1), inRecovery: true },
      ]);
    expect(refusal(3)).toContain("node 0 is running as a primary");
    expect(refusal(2)).toBeUndefined();
  });
});

describe("synchronous fencing", () => {
  const connected = (node: number, changes: Partial<StandbyReport> = {}) =>
    standby(node, {
      applicationName: `s${node}`,
      mayDisconnect: true,
      hasReceiver: true,
      ...changes,
    });
  const fenced = (node: number, changes: Partial<StandbyReport> = {}) =>
    connected(node, { fencedPrimary: nodeId(0), hasReceiver: false, ...changes });
  const base = {
    synchronousFencing: true,
    oldPrimary: silent,
    primaryInfo: quorum,
    standbys: [connected(1), connected(2)],
  };
  const returned = { kind: "primary" } as const;
  const foreign = { kind: "refused", lacksCommits: true, isForeign: true } as const;
  const moved = {
    oldPrimary: foreign,
    standbys: [connected(1, { streaming: true }), connected(2)],
  };
  const starting = { ...silent, isStartingUp: true };
  const delayed = [fenced(1), fenced(2, { hasReceiver: true, isDelayed: true })];
  const partial = [fenced(1), connected(2)];
  test.each<Row>([
    ["disconnects first", {}, "disconnect 1,2"],
    ["also from a stopped primary", { oldPrimary: { kind: "refused" } }, "disconnect 1,2"],
    [
      "waits for the walreceivers",
      { standbys: [fenced(1), fenced(2, { hasReceiver: true })] },
      "has not stopped",
    ],
    ["waits for a delayed synchronous standby", { standbys: delayed }, "has not stopped"],
    [
      "ignores a delayed asynchronous standby",
      { standbys: delayed, primaryInfo: memoryWith("s1") },
      "promote 1",
    ],
    ["uses the final positions", { standbys: [fenced(1), fenced(2, { lsn: 1001n })] }, "promote 2"],
    ["prefers fence_command", { fence: "possible" }, "fence, then 1"],
    ["asynchronous", { primaryInfo: memoryWith("") }, "asynchronous"],
    [
      "asynchronous, but stopped",
      { primaryInfo: memoryWith(""), oldPrimary: { kind: "refused" } },
      "promote 1",
    ],
    ["local commits", { primaryInfo: { ...quorum, asyncCommit: "is local" } }, "is local"],
    ["a wildcard", { primaryInfo: memoryWith("*") }, "contains *"],
    ["another receiver", { primaryInfo: memoryWith("s1, barman") }, '"barman"'],
    ["a shared name", { primaryInfo: { ...quorum, duplicateNames: ["s1"] } }, "several"],
    [
      "a receiver with the primary's name",
      { primaryInfo: memoryWith("s0, s1", [["s0", "sync"]]) },
      '"s0"',
    ],
    ["an unreachable standby", { standbys: [connected(1)] }, '"s2"'],
    [
      "which is too few for a commit",
      { standbys: [connected(1)], primaryInfo: memoryWith("ANY 2 (s1, s2)") },
      "disconnect 1",
    ],
    [
      "a standby that cannot be reconfigured",
      { standbys: [connected(1), connected(2, { repointBlocker: "why" })] },
      "node 2 cannot be disconnected: why",
    ],
    [
      "which does not block the replacement of a stopped primary",
      {
        oldPrimary: { kind: "refused" },
        standbys: [connected(1), connected(2, { repointBlocker: "why" })],
      },
      "promote 1",
    ],
    ["no privilege", { standbys: one }, "superuser"],
    ["unknown settings", { primaryInfo: undefined }, "is unknown"],
    ["resumed after a restart", { primaryInfo: undefined, standbys: partial }, "disconnect 2"],
    ["only with all nodes", { primaryInfo: undefined, standbys: [fenced(1)] }, "node 2 is not"],
    ["the primary returns in time", { oldPrimary: returned, standbys: partial }, "return"],
    ["or too late", { oldPrimary: returned, standbys: [fenced(1), fenced(2)] }, "promote 1"],
    [
      "unless this leader began the fence",
      { oldPrimary: returned, standbys: [fenced(1), fenced(2)], isOwnFence: true },
      "return",
    ],
    ["a primary whose address has moved", moved, "disconnect 1,2"],
    [
      "which fence_command cannot stop",
      { ...moved, synchronousFencing: false, fence: "possible" },
      "its address leads to another cluster",
    ],
    [
      "unless nothing streams from it",
      { ...moved, synchronousFencing: false, standbys: [standby(1), standby(2)] },
      "promote 1",
    ],
    ["a primary in crash recovery stays", { oldPrimary: starting }, "is starting up"],
    [
      "also after this leader's fence",
      { oldPrimary: starting, standbys: [fenced(1), fenced(2)], isOwnFence: true },
      "is starting up",
    ],
    [
      "but not if a promotion may have begun",
      { oldPrimary: starting, standbys: [fenced(1), fenced(2)] },
      "promote 1",
    ],
    ["or fence_command stops it", { oldPrimary: starting, fence: "possible" }, "fence, then 1"],
    [
      "the primary returns while a candidate is missing",
      { oldPrimary: returned, standbys: [fenced(2)] },
      "node 1 may have been promoted",
    ],
  ])("%s", (_, changes, expected) => expect(decided({ ...base, ...changes })).toContain(expected));

  test("only a quorum of streaming standbys rules out a fence", () => {
    expect(isUnfenced("ANY 2 (s1, s2, s3)", ["S1", "s3"])).toBe(true);
    expect(isUnfenced("ANY 2 (s1, s2, s3)", ["s1", "other"])).toBe(false);
  });
});

const synchronous = (names: string) => ({ ...memoryWith(names), synchronousSince: 900n });

describe("priorities and delayed standbys", () => {
  const ahead = { lsn: 1001n };
  const [delayed, never] = [{ isDelayed: true }, { priority: 0 }];
  const mayHold = "node 1 (backend_failover_priority1 is 0)";
  test.each<[string, Partial<StandbyReport>, Partial<PromotionInput>, string]>([
    [
      "a higher priority wins a tie",
      {},
      { standbys: [standby(1), standby(2, { priority: 2 })] },
      "promote 2",
    ],
    ["but not against more WAL", { priority: 9, lsn: 999n }, {}, "promote 2"],
    ["a delayed standby loses a tie", { ...delayed, priority: 9 }, {}, "promote 2"],
    ["it wins if it is the only one", {}, { standbys: [standby(1, delayed)] }, "promote 1"],
    ["or has more asynchronous commits", { ...delayed, ...ahead }, {}, "promote 1"],
    [
      "or may have acknowledged more",
      { ...delayed, ...ahead },
      { primaryInfo: synchronous("s2, S1") },
      "promote 1",
    ],
    [
      "or matches a wildcard",
      { ...delayed, ...ahead },
      { primaryInfo: synchronous("*") },
      "promote 1",
    ],
    [
      "it loses if its extra WAL is unacknowledged",
      { ...delayed, ...ahead },
      { primaryInfo: synchronous("s2") },
      "promote 2",
    ],
    [
      "unless that WAL predates the setting",
      { ...delayed, ...ahead },
      { primaryInfo: { ...synchronous("s2"), synchronousSince: 1001n } },
      "promote 1",
    ],
    ["priority 0 is skipped", never, {}, "promote 2"],
    ["even if it is alone", {}, { standbys: [standby(1, never)] }, "node 1 may not be promoted"],
    ["its asynchronous commits block", { ...never, ...ahead }, {}, mayHold],
    [
      "so do its synchronous commits",
      { ...never, ...ahead },
      { primaryInfo: synchronous("ANY 1 (s1, s2)") },
      mayHold,
    ],
    [
      "and its newer timeline",
      { ...never, timeline: 4 },
      { primaryInfo: synchronous("s2") },
      mayHold,
    ],
    [
      "but not unacknowledged WAL",
      { ...never, ...ahead },
      { primaryInfo: synchronous("s2") },
      "promote 2",
    ],
    [
      "it also blocks while detached",
      {},
      { standbys: two, detached: [{ ...standby(1, { ...never, ...ahead }), mayAttach: true }] },
      mayHold,
    ],
  ])("%s", (_, first, changes, expected) =>
    expect(decided({ standbys: [standby(1, first), standby(2)], ...changes })).toContain(expected),
  );

  test("no preference loses an acknowledged commit", async () => {
    const nodes = [1, 2, 3];
    const report = fc.record({
      lsn: fc.bigInt({ min: 900n, max: 903n }),
      priority: fc.nat(2),
      isDelayed: fc.boolean(),
    });
    const reports = fc.array(report, { minLength: 3, maxLength: 3 });
    await fc.assert(
      fc.property(reports, fc.subarray(nodes), (changes, listed) => {
        const standbys = nodes.map((node) => standby(node, changes[node - 1]));
        const decision = decidePromotion({
          ...info,
          primaryInfo:
            listed.length === 0
              ? memoryWith("")
              : synchronous(`ANY 1 (${listed.map((node) => `s${node}`)})`),
          standbys,
          others: nodes.map((node) => ({ node: nodeId(node), applicationName: `s${node}` })),
        });
        if (decision.kind !== "promote") return;
        const chosen = standbys[decision.node - 1];
        expect(chosen?.priority).toBeGreaterThan(0);
        for (const node of listed.length === 0 ? nodes : listed)
          expect(chosen?.lsn).toBeGreaterThanOrEqual(standbys[node - 1]?.lsn ?? 0n);
      }),
      { numRuns: 1000 },
    );
  });
});

describe("a suspended failover", () => {
  const standbys = [1, 2].map((node) =>
    standby(node, { applicationName: `s${node}`, mayDisconnect: true }),
  );
  test.each<Row>([
    ["promotes no standby", {}, "suspended"],
    ["runs no fence_command", { fence: "possible" }, "suspended"],
    [
      "disconnects no standby",
      { synchronousFencing: true, primaryInfo: quorum, standbys },
      "suspended",
    ],
    ["reattaches the primary", { oldPrimary: { kind: "primary" } }, "return"],
  ])("%s", (_, changes, expected) =>
    expect(decided({ isSuspended: true, ...changes })).toContain(expected),
  );
});

describe("a primary that is stuck in shutdown", () => {
  const base = { oldPrimary: { ...silent, isShuttingDown: true }, primaryLsn: 800n };
  const at = (shutdownCheckpoint: bigint, lsn: bigint) => ({
    standbys: [standby(1, { shutdownCheckpoint, lsn })],
  });
  const unproven = "could not confirm";
  test.each<Row>([
    ["is replaced after its shutdown checkpoint", at(880n, 1000n), "promote 1"],
    ["which may span two pages", at(8184n, 8328n), "promote 1"],
    ["not before, as in a smart shutdown", {}, unproven],
    ["not if WAL follows the checkpoint", at(880n, 1024n), unproven],
    [
      "even on another standby",
      { standbys: [...at(880n, 1000n).standbys, standby(2, { lsn: 1024n })] },
      unproven,
    ],
    ["not after an earlier shutdown", { ...at(880n, 1000n), primaryLsn: 1000n }, unproven],
    ["not if it is silent or starting", { ...at(880n, 1000n), oldPrimary: silent }, unproven],
    ["not if pgpool never saw it run", { ...at(880n, 1000n), isStartup: true }, unproven],
    ["not during a restart", { ...at(880n, 1000n), mayBeRestarting: true }, "may be restarting"],
  ])("%s", (_, changes, expected) => expect(decided({ ...base, ...changes })).toContain(expected));

  test("restartpoints are requested only when they can prove the shutdown", () => {
    const standbys = [standby(1, { streaming: true }), standby(2)];
    const nodes = (changes: Partial<PromotionInput>) =>
      nodesNeedingRestartpoint({ ...info, ...base, standbys, ...changes });
    expect(nodes({})).toEqual([nodeId(2)]);
    for (const changes of [{ oldPrimary: silent }, { isSuspended: true }, at(880n, 1000n)])
      expect(nodes(changes)).toEqual([]);
  });
});

describe("a primary that failed before pgpool started", () => {
  const base = { isStartup: true, maxLag: 100, primaryInfo: synchronous("ANY 1 (s0, s1, s2)") };
  const asynchronous = { primaryInfo: memoryWith("") };
  const unknownLag = "failover_max_lag cannot be checked";
  const fencing = (streaming: boolean) => ({
    oldPrimary: silent,
    synchronousFencing: true,
    standbys: [1, 2].map((node) =>
      standby(node, { applicationName: `s${node}`, mayDisconnect: true, streaming }),
    ),
  });
  test.each<Row>([
    ["is replaced with synchronous standbys", {}, "promote 1"],
    ["not without recorded settings", { primaryInfo: undefined }, "does not contain"],
    ["not with asynchronous ones", asynchronous, unknownLag],
    ["or a wildcard", { primaryInfo: synchronous("*") }, unknownLag],
    ["or local commits", { primaryInfo: { ...quorum, asyncCommit: "is local" } }, unknownLag],
    ["unless any loss is accepted", { ...asynchronous, maxLag: -1 }, "promote 1"],
    ["or pgpool saw it stop", { ...asynchronous, wasSeenStopped: true }, "promote 1"],
    [
      "and the lag is small",
      { ...asynchronous, wasSeenStopped: true, primaryLsn: 5000n },
      "4000 bytes",
    ],
    [
      "not while any standby is missing",
      { primaryInfo: synchronous("s1"), standbys: one },
      "node 2 does not respond",
    ],
    ["or an unknown receiver is listed", { primaryInfo: synchronous("s1, barman") }, '"barman"'],
    [
      "not after another promotion",
      { standbys: [standby(1), standby(2, { timeline: 4 })] },
      "never had",
    ],
    ["is fenced if it is silent", fencing(false), "disconnect 1,2"],
    ["but not while it serves standbys", fencing(true), "settings may have changed"],
    [
      "unless it lacks commits",
      { ...fencing(true), oldPrimary: { kind: "refused", lacksCommits: true } },
      "disconnect 1,2",
    ],
    ["is used if it returns", { oldPrimary: { kind: "primary" } }, "return"],
    [
      "also beside a diverged standby",
      { oldPrimary: { kind: "primary" }, standbys: [standby(1), standby(2, { timeline: 4 })] },
      "return",
    ],
    [
      "unless it was replaced",
      { oldPrimary: { kind: "primary" }, standbys: [standby(2, { timeline: 4 })] },
      "node 2 is on a newer timeline",
    ],
  ])("%s", (_, changes, expected) => expect(decided({ ...base, ...changes })).toContain(expected));
});

describe("synchronous_mode", () => {
  const record = { primary: "s0", systemIdentifier: "7", timeline: 3, lsn: 900n };
  const recorded = (standbys: readonly string[], changes = {}) => ({
    synchronous: { record: { ...record, standbys, ...changes } },
  });
  const fencing = {
    synchronousFencing: true,
    oldPrimary: silent,
    standbys: [standby(2, { applicationName: "s2", mayDisconnect: true })],
  };
  type Changes = Partial<StandbyReport>;
  const pair = (one: Changes, other: Changes) => ({
    primaryInfo: memoryWith("FIRST 2 (s1, s2)"),
    primaryLsn: 1000n,
    standbys: [standby(1, one), standby(2, other)],
  });
  const first = (changes: Changes) => pair(changes, {});
  const second = (changes: Changes) => pair({}, changes);
  const fence = (one: Changes, other: Changes) => ({
    ...fencing,
    ...pair(
      { applicationName: "s1", mayDisconnect: true, ...one },
      { applicationName: "s2", mayDisconnect: true, ...other },
    ),
  });
  const backlog = { lsn: 2n ** 30n, replayLsn: 1000n };
  const successor = recorded(["s1", "s2"], { successor: "s2" });
  const disconnected = { fencedPrimary: nodeId(0), hasReceiver: false };
  const receiving = { ...disconnected, hasReceiver: true };
  const blocked = { ...receiving, isReplayBlocked: true };
  const pending = (found: PromotionInput["oldPrimary"], areCommitsBlocked = true, node = 2) => ({
    ...successor,
    standbys: one,
    pendingPromotion: { node: nodeId(node), found, areCommitsBlocked },
  });
  const stopped = { kind: "refused" } as const;
  test.each<[string, Partial<PromotionInput>, string]>([
    ["one recorded standby suffices", { standbys: two }, "promote 2"],
    ["also without a sample", { standbys: two, primaryInfo: undefined }, "promote 2"],
    ["also for fencing", fencing, "disconnect 2"],
    ["a standby with as much WAL as a recorded one", recorded(["s2"]), "promote 1"],
    ["the recorded standby is absent", { ...recorded(["s2"]), standbys: one }, "may lack"],
    [
      "the end of its WAL is unknown",
      { ...recorded(["s2"]), standbys: [standby(1), standby(2, { isEndUnknown: true })] },
      "may lack",
    ],
    ["it was restored from a backup", { standbys: [standby(1, { lsn: 899n })] }, "may lack"],
    [
      "from a backup that is newer than the record",
      {
        synchronous: { ...recorded(["s1"]).synchronous, replayedLsn: 980n },
        standbys: [standby(1, { lsn: 950n })],
      },
      "may lack",
    ],
    ["no record", { synchronous: {} }, "no synchronous standby is recorded"],
    ["a standby of another cluster", second({ systemIdentifier: "8", lsn: 2000n }), "promote 1"],
    [
      "only such a standby",
      { standbys: [standby(2, { systemIdentifier: "8" })] },
      "another cluster",
    ],
    ["blocked replay breaks a tie", first({ isReplayBlocked: true }), "promote 2"],
    ["but does not outweigh more WAL", first({ isReplayBlocked: true, lsn: 1001n }), "promote 1"],
    ["a large replay backlog does", first(backlog), "promote 2"],
    ["so does a configuration error", first({ configError: "typo", lsn: 1001n }), "promote 2"],
    ["a stuck restore_command", first({ isRestoreStuck: true, lsn: 1001n }), "promote 2"],
    [
      "a fenced primary returns if no successor is recorded",
      { ...fence(disconnected, disconnected), oldPrimary: { kind: "primary" } },
      "return",
    ],
    [
      "and otherwise does not",
      { ...fence(disconnected, disconnected), oldPrimary: { kind: "primary" }, ...successor },
      "promote 2",
    ],
    ["a stopped successor is replaced", pending(stopped), "promote 1"],
    ["not if it could commit", pending(stopped, false), "may have been promoted"],
    ["not if it times out", pending(silent), "is unknown"],
    ["not if another node stopped", pending(stopped, true, 3), "may have been promoted"],
    [
      "not by an unrecorded standby",
      { ...pending(stopped), ...recorded(["s2"], { successor: "s2" }) },
      "may lack",
    ],
    ["and a missing privilege", first({ mayPromote: false }), "promote 2"],
    ["not for an unrecorded standby", { ...first(backlog), ...recorded(["s1"]) }, "promote 1"],
    ["not for one that may be restored", { ...first(backlog), primaryLsn: 1001n }, "promote 1"],
    ["not without the record", { ...first(backlog), synchronous: undefined }, "promote 1"],
    ["the successor is kept", { ...first({ lsn: 1001n }), ...successor }, "promote 2"],
    [
      "also while it is blocked",
      { ...second({ isReplayBlocked: true }), ...successor },
      "promote 2",
    ],
    [
      "a successor that may be restored",
      { ...second({ lsn: 950n }), ...successor },
      "from 0/3B6 to 0/3E8 on timeline 3, which node 1 had",
    ],
    ["a broken standby is not disconnected", fence({ configError: "typo" }, {}), "disconnect 2"],
    ["the other one fences", fence({ configError: "typo" }, disconnected), "promote 2"],
    [
      "unless commits did not wait for it",
      { ...fence({ configError: "typo" }, disconnected), ...recorded(["s1"]) },
      "node 1 cannot be disconnected: typo",
    ],
    ["a stuck WAL receiver is awaited", fence(disconnected, receiving), "has not stopped"],
    [
      "but not for long",
      { ...fence(disconnected, receiving), hasWaitedForReceivers: true },
      "promote 1",
    ],
    [
      "unless the fence needs it",
      { ...fence(receiving, receiving), hasWaitedForReceivers: true },
      "has not stopped",
    ],
    ["a query blocks the fence", fence(blocked, blocked), "unblock 1,2"],
    ["a query that does not block it", fence(blocked, disconnected), "promote 2"],
    ["an unreadable record", { synchronous: { error: "timeout" } }, "timeout"],
    ["another primary's record", recorded(["s1"], { primary: "s2" }), "is recorded"],
    ["another timeline's record", recorded(["s1"], { timeline: 2 }), "is recorded"],
    ["an operator relaxed the setting later", { primaryLsn: 901n }, "had no synchronous standby"],
    [
      "an interrupted promotion",
      { ...recorded(["s1", "s2"], { successor: "s2" }), standbys: one },
      "may have been promoted",
    ],
    [
      "the record overrides pgpool_primary at startup",
      { ...recorded([]), isStartup: true, primaryInfo: quorum },
      "had no synchronous standby",
    ],
  ])("%s", (_, changes, expected) => {
    expect(decided({ ...recorded(["s1", "s2"]), ...changes })).toContain(expected);
  });
});
