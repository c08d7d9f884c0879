import { describe, expect, test } from "bun:test";
import {
  type ClusteringMode,
  type ClusterState,
  type NodeId,
  type NodeStatus,
  nodeId,
  withNode,
} from "../../../../core/base/state.ts";
import { loadConfig } from "../../../../core/config/load.ts";
import {
  executeTransition,
  type FailoverEffect,
  type FailoverRules,
} from "../../../../core/failover/transitions/failover.ts";
import type { FailoverRequest } from "../../../../core/failover/transitions/failover_request.ts";
import { isSameRequest, refusalOf } from "../../../../core/failover/transitions/refusals.ts";

const command = "d=%d h=%h m=%m H=%H M=%M P=%P N=%N";

function rulesOf(changes: Readonly<Record<string, string>> = {}, nodes = 3): FailoverRules {
  const lines = Array.from({ length: nodes }, (_, id) => [
    `backend_hostname${id} = 'h${id}'`,
    `backend_port${id} = ${5000 + id}`,
    `backend_data_directory${id} = '/d${id}'`,
  ]).flat();
  for (const [name, value] of Object.entries(changes)) lines.push(`${name} = '${value}'`);
  const file = "/etc/pgpool.conf";
  const readFile = (path: string) => (path === file ? lines.join("\n") : undefined);
  return loadConfig({ file, readFile, osHostname: "localhost" }).config;
}

const statusOf: { readonly [letter: string]: NodeStatus } = {
  u: "up",
  w: "waiting",
  d: "down",
  q: "quarantine",
  "-": "unused",
};

/** One letter a node; the primary in upper case. */
function cluster(text: string, mode: ClusteringMode = "streaming_replication"): ClusterState {
  const nodes = [...text].map((letter, id) => ({
    id: nodeId(id),
    hostname: `h${id}`,
    port: letter === "-" ? 0 : 5000 + id,
    status: statusOf[letter.toLowerCase()] ?? "unused",
    serverRole: "unknown" as const,
    weight: 1,
    delay: 0,
    delayByTime: false,
    replicationState: "",
    replicationSyncState: "",
    lastStatusChange: 0,
  }));
  const at = [...text].findIndex((letter) => letter !== letter.toLowerCase());
  return { version: 1, mode, nodes, primary: at < 0 ? undefined : nodeId(at) };
}

function shown(state: ClusterState): string {
  const letterOf = (status: NodeStatus) =>
    Object.keys(statusOf).find((letter) => statusOf[letter] === status) ?? "?";
  return state.nodes
    .map(({ id, status }) => {
      const letter = letterOf(status);
      return state.primary === id ? letter.toUpperCase() : letter;
    })
    .join("");
}

/** Every effect in a line; a changed state as it looks then. */
function received(
  request: FailoverRequest,
  before: ClusterState,
  rules: FailoverRules,
  found?: number,
  successor?: number,
): readonly string[] {
  let state = before;
  const lines: string[] = [];
  const steps = executeTransition(request, state, rules);
  let step = steps.next();
  while (step.done !== true) {
    const effect: FailoverEffect = step.value;
    let primary: NodeId | undefined;
    switch (effect.kind) {
      case "log":
        lines.push(effect.message);
        break;
      case "change":
        state = applied(state, effect);
        lines.push(
          `> ${shown(state)}${state.ongoing === undefined ? "" : ` ${state.ongoing}`}${effect.awaited ? ", awaited" : ""}`,
        );
        break;
      case "record":
        lines.push("> record");
        break;
      case "run":
        lines.push(`> run ${effect.text}`);
        break;
      case "find_primary": {
        const { lost } = effect;
        lines.push(`> find${lost ? ` for ${lost.node}${lost.mayReturn ? "" : " for good"}` : ""}`);
        primary = found === undefined ? undefined : nodeId(found);
        break;
      }
      case "await_others":
      case "check_catch_up":
      case "complete_catch_up":
      case "choose_candidate":
      case "drain":
      case "prepare_switchover":
      case "execute_switchover":
      case "resume_switchover":
      case "ask_former":
        break;
      case "find_successor":
        primary = successor === undefined ? undefined : nodeId(successor);
        break;
      case "follow":
        for (const { node, text } of effect.runs) lines.push(`> follow ${node}: ${text}`);
        break;
    }
    step = steps.next({ state, primary });
  }
  return lines;
}

function applied(
  before: ClusterState,
  change: Extract<FailoverEffect, { readonly kind: "change" }>,
): ClusterState {
  let state = before;
  for (const [id, status] of change.statuses ?? []) state = withNode(state, id, { status }, 0);
  return {
    ...state,
    primary: change.primary === undefined ? state.primary : change.primary.is,
    quarantinedPrimary: change.quarantinedPrimary?.is ?? state.quarantinedPrimary,
    ongoing: change.ongoing === undefined ? state.ongoing : change.ongoing.is,
  };
}

const detach = (...nodes: number[]): FailoverRequest => ({
  kind: "detach",
  nodes: nodes.map(nodeId),
  why: "",
});
const attach = (node: number): FailoverRequest => ({ kind: "attach", node: nodeId(node) });

describe("transitions by event", () => {
  test("a standby failure keeps the primary and runs the command", () => {
    const rules = rulesOf({ failover_command: command });
    expect(received(detach(1), cluster("Uuu"), rules)).toEqual([
      "=== Starting degeneration. shutdown host h1(5001) ===",
      "> Udu failover",
      "> record",
      "> run d=1 h=h1 m=0 H=h0 M=0 P=0 N=h0",
      "> Udu",
      "failover: set new primary node: 0",
      "failover: set new main node: 0",
      "=== Failover done. shutdown host h1(5001) ===",
    ]);
  });

  test("after a primary failure the search follows the command, and standbys follow the new primary", () => {
    const rules = rulesOf({ failover_command: command, follow_primary_command: "f %d %m %P" });
    expect(received(detach(0), cluster("Uuu"), rules, 1)).toEqual([
      "=== Starting degeneration. shutdown host h0(5000) ===",
      "> duu failover",
      "> record",
      "> run d=0 h=h0 m=1 H=h1 M=0 P=0 N=h0",
      "> find for 0",
      "starting follow degeneration. shutdown host h2(5002)",
      "> dUd failover",
      "> record",
      "failover: 1 follow backends have been degenerated",
      "> follow 0: f 0 1 0",
      "> follow 2: f 2 1 0",
      "> dUd",
      "failover: set new primary node: 1",
      "failover: set new main node: 1",
      "=== Failover done. shutdown host h0(5000) ===",
    ]);
  });

  test("without a successor no standby follows, and the cluster has no primary", () => {
    const rules = rulesOf({ follow_primary_command: "f %d" });
    expect(received(detach(0), cluster("Uuu"), rules)).toEqual([
      "=== Starting degeneration. shutdown host h0(5000) ===",
      "> duu failover",
      "> record",
      "> find for 0",
      "> duu",
      "failover: set new primary node: -1",
      "failover: set new main node: 1",
      "=== Failover done. shutdown host h0(5000) ===",
    ]);
  });

  test("losing the last node leaves no live node", () => {
    const rules = rulesOf({ failover_command: command });
    expect(received(detach(2), cluster("ddU"), rules)).toEqual([
      "=== Starting degeneration. shutdown host h2(5002) ===",
      "> ddd failover",
      "> record",
      "failover: no valid backend node found",
      '> run d=2 h=h2 m=-1 H="" M=2 P=2 N=h2',
      "> find for 2",
      "> ddd",
      "failover: set new primary node: -1",
      "failover: set new main node: -1",
      "=== Failover done. shutdown host h2(5002) ===",
    ]);
  });

  test("a manually detached primary is not reattached when it responds", () => {
    const request = { kind: "detach", nodes: [nodeId(0)], why: "", byOperator: true } as const;
    expect(received(request, cluster("Uuu"), rulesOf(), 1)).toContain("> find for 0 for good");
  });

  test("a down node does not fail over again", () => {
    expect(received(detach(1), cluster("Udu"), rulesOf())).toEqual([
      "failover: no backends are degenerated",
    ]);
  });

  test("attaching a standby runs its command before the primary search", () => {
    const rules = rulesOf({ failback_command: command });
    expect(received(attach(1), cluster("Udu"), rules, 0)).toEqual([
      "=== Starting fail back. reconnect host h1(5001) ===",
      "> Uwu failback",
      "> record",
      "> run d=1 h=h1 m=0 H=h0 M=0 P=0 N=h0",
      "> find",
      "> Uwu",
      "failover: set new primary node: 0",
      "failover: set new main node: 0",
      "=== Failback done. reconnect host h1(5001) ===",
    ]);
  });

  test("an attached former primary may be the new main node", () => {
    const rules = rulesOf({ failback_command: command });
    expect(received(attach(0), cluster("dUu"), rules, 1)).toContain(
      "> run d=0 h=h0 m=0 H=h0 M=1 P=1 N=h1",
    );
  });

  test("a failed search does not demote a working primary", () => {
    expect(received(attach(1), cluster("Udu"), rulesOf())).toContain(
      "failover: set new primary node: 0",
    );
  });

  test("standbys follow a primary that an operator attaches, but not one that is reattached automatically", () => {
    const rules = rulesOf({ follow_primary_command: "f %d" });
    expect(received(attach(0), cluster("duu"), rules, 0)).toContain("> follow 1: f 1");
    const back = { ...attach(0), asBefore: true } as const;
    expect(received(back, cluster("duu"), rules, 0)).not.toContain("> follow 1: f 1");
    expect(received(back, cluster("duu"), rules, 2)).toContain("> follow 1: f 1");
  });

  test.each([
    [{}, "> dWu failback, awaited"],
    [{ backend_flag0: "DISALLOW_TO_FAILOVER" }, "> uWu"],
    [{ backend_flag1: "ALWAYS_PRIMARY" }, "> uWu"],
  ])(
    "a primary that an attached node replaces is detached, unless a flag keeps it: %j",
    (flags, change) => {
      const claims = withNode(cluster("Udu"), nodeId(0), { serverRole: "primary" }, 0);
      expect(received(attach(1), claims, rulesOf(flags), 1)).toContain(change);
    },
  );

  test("built-in promotion rejects an old primary while its successor is up", () => {
    const claims = withNode(cluster("dUu"), nodeId(0), { serverRole: "primary" }, 0);
    const rules = rulesOf({ failover_method: "promote" });
    expect(received(attach(0), claims, rules, 1)).toEqual([
      "=== Starting fail back. reconnect host h0(5000) ===",
      "> wUu failback",
      "> record",
      "> find",
      "node 0 is detached again: it is a second primary besides node 1",
      "> dUu failback",
      "> record",
      "> dUu",
      "failover: set new primary node: 1",
      "failover: set new main node: 1",
    ]);
    const upstream = received(attach(0), claims, rulesOf(), 1);
    expect(upstream.at(-1)).toBe("=== Failback done. reconnect host h0(5000) ===");
    expect(received(attach(0), cluster("dUu"), rules, 1)).toEqual(upstream);
  });

  test("a recovered primary stays detached if it was replaced while the request was queued", () => {
    const request = { ...attach(0), asBefore: true } as const;
    expect(received(request, cluster("dUu"), rulesOf({ failover_method: "promote" }), 1)).toEqual([
      "node 0 stays detached: node 1 has replaced it as the primary",
    ]);
  });

  test("a live node cannot be attached", () => {
    expect(received(attach(2), cluster("Udu"), rulesOf())).toEqual([
      "invalid failback request, status: [up] of node id : 2 is invalid for failback",
    ]);
  });

  test("promotion changes the recorded primary and marks the others down", () => {
    expect(received({ kind: "promote", node: nodeId(1) }, cluster("Uuu"), rulesOf())).toEqual([
      "> uUu promote node operation",
      "starting follow degeneration. shutdown host h0(5000)",
      "starting follow degeneration. shutdown host h2(5002)",
      "> dUd promote node operation",
      "> record",
      "failover: 2 follow backends have been degenerated",
      "> dUd",
      "failover: set new primary node: 1",
      "failover: set new main node: 1",
      "=== Promotion done. promoted host h1(5001) ===",
    ]);
  });

  test("a node that is down is not promoted", () => {
    expect(received({ kind: "promote", node: nodeId(1) }, cluster("Udu"), rulesOf())).toEqual([
      "failover: no backends are promoted",
    ]);
  });

  test.each(["Uud", "duU"])(
    "a switchover to node 2 that has waited until %s does nothing",
    (text) => {
      expect(received({ kind: "switchover", node: nodeId(2) }, cluster(text), rulesOf())).toEqual(
        [],
      );
    },
  );

  test("a switchover detaches the primary and passes the successor to the command", () => {
    const rules = rulesOf({ failover_command: command });
    const request = { kind: "switchover", node: nodeId(2) } as const;
    expect(received(request, cluster("Uuu"), rules, 2)).toEqual([
      "=== Starting degeneration. shutdown host h0(5000) ===",
      "> duu failover",
      "> record",
      "> run d=0 h=h0 m=2 H=h2 M=0 P=0 N=h0",
      "> find for 0 for good",
      "> duU",
      "failover: set new primary node: 2",
      "failover: set new main node: 1",
      "=== Failover done. shutdown host h0(5000) ===",
    ]);
  });

  test("quarantine runs nothing and writes nothing, and its end restores the primary", () => {
    const rules = rulesOf({ failover_command: command, failback_command: command });
    const request = { kind: "quarantine", nodes: [nodeId(0)], why: "" } as const;
    expect(received(request, cluster("Uuu"), rules)).toEqual([
      "=== Starting quarantine. shutdown host h0(5000) ===",
      "> quu failover",
      "> quu",
      "failover: set new primary node: -1",
      "failover: set new main node: 1",
      "=== Quarantine done. shutdown host h0(5000) ===",
    ]);
    const before = { ...cluster("quu"), quarantinedPrimary: nodeId(0) };
    expect(received({ kind: "restore", node: nodeId(0) }, before, rules)).toEqual([
      "=== Starting fail back. reconnect host h0(5000) ===",
      "> wuu failback",
      "> Wuu",
      "failover: set new primary node: 0",
      "failover: set new main node: 0",
      "=== Failback done. reconnect host h0(5000) ===",
    ]);
  });

  test("in replication modes, a node in quarantine is not reattached automatically", () => {
    const before = cluster("uqu", "native_replication");
    expect(received({ kind: "restore", node: nodeId(1) }, before, rulesOf({}))).toEqual([
      "node 1 stays in quarantine: it may have missed writes: recover it, or attach it after verifying its data",
    ]);
    expect(received({ kind: "attach", node: nodeId(1) }, before, rulesOf({}))).toContain(
      "> uwu failback",
    );
  });

  test("a failed quarantined primary is passed to the command as the primary", () => {
    const rules = rulesOf({ failover_command: command });
    const before = { ...cluster("quu"), quarantinedPrimary: nodeId(0) };
    expect(received(detach(0), before, rules)).toContain("> run d=0 h=h0 m=1 H=h1 M=1 P=0 N=h0");
  });

  test("raw mode uses the next node without a search", () => {
    const rules = rulesOf({ failover_command: command, follow_primary_command: "f" });
    expect(received(detach(0), cluster("uuu", "raw"), rules)).toEqual([
      "=== Starting degeneration. shutdown host h0(5000) ===",
      "> duu failover",
      "> record",
      '> run d=0 h=h0 m=1 H=h1 M=0 P=-1 N=""',
      "> duu",
      "failover: set new main node: 1",
      "=== Failover done. shutdown host h0(5000) ===",
    ]);
  });

  test.each(["native_replication", "snapshot_isolation", "slony"] as const)(
    "in %s the next node is the main node, and there is no primary to look for",
    (mode) => {
      const rules = rulesOf({ failover_command: command, follow_primary_command: "f" });
      expect(received(detach(0), cluster("uuu", mode), rules)).toEqual([
        "=== Starting degeneration. shutdown host h0(5000) ===",
        "> duu failover",
        "> record",
        '> run d=0 h=h0 m=1 H=h1 M=0 P=-1 N=""',
        "> duu",
        "failover: set new main node: 1",
        "=== Failover done. shutdown host h0(5000) ===",
      ]);
      const back = received(
        attach(0),
        cluster("duu", mode),
        rulesOf({ failback_command: command }),
      );
      expect(back).toEqual([
        "=== Starting fail back. reconnect host h0(5000) ===",
        "> wuu failback",
        "> record",
        "> run d=0 h=h0 m=0 H=h0 M=1 P=1 N=h1",
        "> wuu",
        "failover: set new main node: 0",
        "=== Failback done. reconnect host h0(5000) ===",
      ]);
    },
  );

  test("mismatched nodes are skipped if already detached or not detachable", () => {
    const rules = rulesOf({ backend_flag1: "DISALLOW_TO_FAILOVER" });
    const lines = received(detach(0, 1, 2), cluster("uud", "native_replication"), rules);
    expect(lines.filter((line) => line.startsWith("==="))).toEqual([
      "=== Starting degeneration. shutdown host h0(5000) ===",
      "=== Failover done. shutdown host h0(5000) ===",
    ]);
    expect(lines).toContain("> dud");
  });

  test("standbys follow a primary that is found where there was none, but not at the start", () => {
    const rules = rulesOf({ follow_primary_command: "f %d" });
    expect(received(attach(0), cluster("duu"), rules, 0)).toContain("> follow 1: f 1");
    const late = received({ kind: "find", lost: nodeId(0) }, cluster("duu"), rules, 1);
    expect(late).toContain("> follow 2: f 2");
    const first = received({ kind: "find", lost: undefined }, cluster("uuu"), rules, 0);
    expect(first).toEqual(["> find", "> Uuu"]);
  });
});

describe("external promotion", () => {
  const rules = rulesOf({ failover_command: command, follow_primary_command: "f %d" });
  const succeed = (primary?: number, deposed?: number): FailoverRequest => ({
    kind: "succeed",
    primary: primary === undefined ? undefined : nodeId(primary),
    ...(deposed === undefined ? {} : { deposed: nodeId(deposed) }),
  });

  test("no command is run, and a former primary that may still take writes is not used", () => {
    expect(received(succeed(1, 0), cluster("Uuu"), rules)).toEqual([
      "node 1 was promoted externally",
      "> dUu, awaited",
      "> record",
      "> dUu",
      "failover: set new primary node: 1",
      "failover: set new main node: 1",
    ]);
  });

  test("a former primary that is a standby already stays in use", () => {
    expect(received(succeed(1), cluster("Uuu"), rules)).toContain("> uUu");
  });

  test("a node lost meanwhile does not become the primary", () => {
    expect(received(succeed(1, 0), cluster("Udu"), rules)).toEqual([]);
  });

  test("a non-detachable node stays attached", () => {
    const flags = rulesOf({ backend_flag0: "DISALLOW_TO_FAILOVER" });
    expect(received(succeed(1, 0), cluster("Uuu"), flags)).toContain("> uUu");
  });

  test("writes wait while the old primary is a standby and there is no new one", () => {
    const lines = received(succeed(), cluster("Uuu"), rules, 2);
    expect(lines.slice(1, 4)).toEqual(["> uuu", "> find", "> uuU"]);
  });

  test("no failover_command runs for a primary that was already replaced", () => {
    const lines = received(detach(0), cluster("Uuu"), rules, undefined, 2);
    expect(lines).toContain("> duU failover, awaited");
    expect(lines.join()).not.toMatch(/> run|> follow|> find/);
  });

  test("the command is run for a standby that was lost with it", () => {
    const lines = received(detach(0, 1), cluster("Uuu"), rules, undefined, 2);
    expect(lines.filter((line) => line.startsWith("> run"))).toEqual([
      "> run d=1 h=h1 m=2 H=h2 M=0 P=0 N=h0",
    ]);
  });

  test("does not apply to admin commands", () => {
    const order: FailoverRequest = {
      kind: "detach",
      nodes: [nodeId(0)],
      why: "",
      byOperator: true,
    };
    expect(received(order, cluster("Uuu"), rules, 1, 2).join()).toContain("> run");
  });

  test("without local promotion, a lost primary returns as a standby", () => {
    expect(received(detach(0), cluster("Uuu"), rulesOf(), 1)).toContain("> duu failover, awaited");
    expect(received(detach(0), cluster("Uuu"), rules, 1).join()).not.toContain("awaited");
    const logical = cluster("Uuu", "logical_replication");
    expect(received(detach(0), logical, rulesOf(), 1).join()).not.toContain("awaited");
  });
});

describe("request validation", () => {
  const flags = { backend_flag1: "DISALLOW_TO_FAILOVER" };
  const rows: readonly [string, FailoverRequest, string, RegExp | undefined][] = [
    ["a live node", detach(0), "Uuu", undefined],
    ["one of two", detach(0, 1), "Uuu", undefined],
    ["a node in quarantine", detach(2), "Uuq", undefined],
    [
      "an unknown node",
      detach(7),
      "Uuu",
      /node id: 7 is out of range. node id must be between \[0 and 128\]$/,
    ],
    [
      "a node that is down",
      detach(2),
      "Uud",
      /^invalid degenerate backend request, node id : 2 status: \[3\] is not valid for failover$/,
    ],
    [
      "a node that may not fail",
      detach(1),
      "Uuu",
      /^degenerate backend request for node_id: 1 from pid \[9\] is canceled because failover is disallowed on the node$/,
    ],
    ["an attachment", attach(2), "Uud", undefined],
    [
      "an attachment of nobody",
      attach(3),
      "Uud",
      /^invalid failback request, node id: 3 is out of range/,
    ],
    [
      "a promotion of nobody",
      { kind: "promote", node: nodeId(3) },
      "Uuu",
      /^node id 3 is not valid$/,
    ],
    [
      "a switchover without a primary",
      { kind: "switchover", node: nodeId(1) },
      "uuu",
      /no primary/,
    ],
    [
      "a switchover to a node that is down",
      { kind: "switchover", node: nodeId(2) },
      "Uud",
      /node id : 2 status: \[3\] is not valid for failover$/,
    ],
    ["a switchover", { kind: "switchover", node: nodeId(1) }, "Uuu", undefined],
  ];
  test.each(rows)("%s", (_, request, text, refusal) => {
    const why = refusalOf(request, cluster(text), rulesOf({ ...flags, failover_command: "f" }), 9);
    if (refusal === undefined) expect(why).toBeUndefined();
    else expect(why).toMatch(refusal);
  });

  test("a switchover needs a command or built-in promotion", () => {
    const rules = rulesOf({ failover_method: "promote" });
    const request = { kind: "switchover", node: nodeId(1) } as const;
    expect(refusalOf(request, cluster("Uuu"), rules, 9)).toBeUndefined();
    expect(refusalOf(request, cluster("Uuu"), rulesOf(), 9)).toMatch(/needs failover_command/);
  });

  test("a promote command is left to the external manager", () => {
    const changes = { cluster_source: "patroni", patroni_endpoints: "http://db1:8008" };
    for (const kind of ["promote", "switchover"] as const) {
      const why = refusalOf({ kind, node: nodeId(1) }, cluster("Uuu"), rulesOf(changes), 9);
      expect(why).toMatch(/^cluster_source = patroni disables promotion by pgpool/);
    }
  });

  test("requests with the same kind and nodes are duplicates", () => {
    expect(isSameRequest(detach(1), { ...detach(1), why: "another" } as FailoverRequest)).toBe(
      true,
    );
    expect(isSameRequest(detach(1), detach(2))).toBe(false);
    expect(isSameRequest(attach(1), { kind: "restore", node: nodeId(1) })).toBe(false);
  });
});
