import { describe, expect, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import { type NodeId, nodeId } from "../../../core/base/state.ts";
import { loadConfig } from "../../../core/config/load.ts";
import type {
  AdminResult,
  ClusterDecision,
  RequestDetails,
} from "../../../core/failover/transitions/control.ts";
import type { FailoverRequest } from "../../../core/failover/transitions/failover_request.ts";
import { Controller } from "../../../proxy/failover/controller.ts";
import { Failover } from "../../../proxy/failover/failover.ts";

/** Waits until all pending promise callbacks have run. */
const settled = (): Promise<void> => new Promise((resolve) => setImmediate(resolve));

/** A queue for three nodes. The test controls when commands finish and searches succeed. */
class FailoverQueueFixture {
  readonly output: string[] = [];
  readonly runs: { readonly text: string; end(): void }[] = [];
  readonly pauses: (() => void)[] = [];
  primary: number | undefined = 0;
  /** Whether a detached primary responds again. */
  isBack = false;
  searches = 0;
  now = 0;
  verdict: ClusterDecision = "proceed";
  /** Resolves when the other pgpools have left a detached primary. */
  others = Promise.resolve();
  prepared = Promise.resolve("not simulated");
  leaderSince: number | undefined;
  readonly motions: RequestDetails[] = [];
  readonly controller: Controller;
  readonly failover: Failover;

  constructor(changes: Readonly<Record<string, string>> = {}) {
    const lines = [0, 1, 2].map(
      (id) => `backend_hostname${id}='h${id}'\nbackend_port${id}=${5000 + id}`,
    );
    for (const [name, value] of Object.entries(changes)) lines.push(`${name} = '${value}'`);
    const readFile = (path: string) => (path === "/c" ? lines.join("\n") : undefined);
    const { config } = loadConfig({ file: "/c", readFile, osHostname: "localhost" });
    const log: Log = {
      enabled: () => true,
      write: (_, message) => void this.output.push(message),
      as: () => log,
    };
    const clock = () => this.now;
    const store = { path: "s", read: () => undefined, write() {}, remove() {} };
    const { backends } = config;
    this.controller = new Controller({
      mode: config.backend_clustering_mode,
      backends,
      store,
      log,
      clock,
    });
    this.controller.setPrimary(nodeId(0));
    this.failover = new Failover({
      controller: this.controller,
      rules: () => config,
      log,
      pid: 9,
      clock,
      findPrimary: async () => {
        this.searches++;
        return this.primary === undefined ? undefined : nodeId(this.primary);
      },
      findSuccessor: async () => undefined,
      mayBePrimary: async () => this.isBack,
      elect: async () => undefined,
      run: (text) => new Promise((end) => void this.runs.push({ text, end })),
      pause: (_, signal) =>
        new Promise((resolve) => {
          this.pauses.push(resolve);
          signal.addEventListener("abort", () => resolve(), { once: true });
        }),
      decide: async (_, motion) => {
        this.motions.push(motion);
        return this.verdict;
      },
      leaderSince: () => this.leaderSince,
      follow: async (begins) => void this.output.push(begins ? "follow begins" : "follow ends"),
      drain: async () => ({ empty: true, release: () => {} }),
      chooseCandidate: async (main) => main,
      catchUp: { check: async () => undefined, complete: async () => undefined },
      switchover: {
        prepare: () => this.prepared,
        execute: () => Promise.reject(new Error("not prepared")),
        resume: async () => undefined,
      },
      waitForPeers: () => this.others,
    });
  }

  detach(...nodes: number[]): Promise<AdminResult> {
    return this.failover.request(detachOf(...nodes));
  }

  get statuses(): string {
    return this.controller.state.nodes.map(({ status }) => status).join(" ");
  }

  async endRun(): Promise<void> {
    await settled();
    this.runs.shift()?.end();
    await settled();
  }
}

const detachOf = (...nodes: number[]): FailoverRequest => ({
  kind: "detach",
  nodes: nodes.map((id): NodeId => nodeId(id)),
  why: "",
});

test("a switchover blocks upgrades and delays a smart stop, which refuses queued ones", async () => {
  const fixture = new FailoverQueueFixture({ failover_method: "promote" });
  const { promise, resolve } = Promise.withResolvers<string>();
  fixture.prepared = promise;
  void fixture.failover.request({ kind: "switchover", node: nodeId(1) });
  await settled();
  expect(fixture.failover.inProgress).toBe(true);
  const queued = fixture.failover.request({ kind: "switchover", node: nodeId(2) });
  const finished = fixture.failover.finishSwitchover().then(() => true);
  expect(await Promise.race([finished, settled()])).toBeUndefined();
  resolve("not streaming");
  await finished;
  expect(await queued).toMatchObject({ why: "pgpool is shutting down" });
});

describe("the failover of a primary among several pgpools", () => {
  const decided = { decided: true };
  const statuses = new Map([[nodeId(0), "down"] as const]);
  const adoption = { kind: "adopt", statuses, primary: undefined } as const;
  const begun = { ...adoption, isSearching: true, ongoing: "failover" } as const;

  test("failover_command waits for the others", async () => {
    const fixture = new FailoverQueueFixture({ failover_command: "%d" });
    const { promise, resolve } = Promise.withResolvers<void>();
    fixture.others = promise;
    void fixture.detach(0);
    await settled();
    expect([fixture.statuses, fixture.runs.length]).toEqual(["down waiting waiting", 0]);
    resolve();
    await settled();
    expect(fixture.runs).toHaveLength(1);
  });

  test("the leader's failover is in progress here until its next status, even one without a primary", async () => {
    const fixture = new FailoverQueueFixture({ failover_command: "%d" });
    await fixture.failover.request(begun, decided);
    expect(fixture.controller.state).toMatchObject({ ongoing: "failover", lostPrimary: 0 });
    await fixture.failover.request(adoption, decided);
    expect(fixture.controller.state).toMatchObject({ ongoing: undefined, lostPrimary: undefined });
    expect(fixture.runs).toEqual([]);
  });

  test("no snapshot lacks both the primary and the leader's failover, as logins would stop waiting", async () => {
    const fixture = new FailoverQueueFixture();
    const seen = new Set<string | undefined>();
    fixture.controller.subscribe(({ ongoing }) => seen.add(ongoing));
    await fixture.failover.request(begun, decided);
    expect([...seen]).toEqual(["failover"]);
  });

  test.each<[string, boolean, number | undefined, readonly string[]]>([
    ["uses a standby that was promoted", false, 2, []],
    ["repeats a failover by votes", false, undefined, ["0 0 0 1"]],
    ["does not repeat an operator's order", true, undefined, []],
  ])("the next leader %s", async (_, byOperator, promoted, commands) => {
    const fixture = new FailoverQueueFixture({ failover_command: "%d %P %M %m" });
    await fixture.failover.request(begun, decided);
    fixture.primary = promoted;
    void fixture.failover.request({ kind: "resume", node: nodeId(0), byOperator }, decided);
    await settled();
    expect(fixture.runs.map(({ text }) => text)).toEqual([...commands]);
    fixture.primary ??= 1;
    await fixture.endRun();
    for (const wake of fixture.pauses.splice(0)) wake();
    await settled();
    expect(fixture.controller.state).toMatchObject({
      primary: fixture.primary,
      ongoing: undefined,
    });
  });

  async function resumed(
    fixture: FailoverQueueFixture,
    primary: number | undefined,
  ): Promise<FailoverQueueFixture> {
    await fixture.failover.request(begun, decided);
    fixture.primary = primary;
    void fixture.failover.request({ kind: "resume", node: nodeId(0), byOperator: false }, decided);
    await settled();
    return fixture;
  }

  test("the next leader runs no command if the former primary responds again", async () => {
    const fixture = new FailoverQueueFixture({ failover_command: "%d" });
    fixture.isBack = true;
    await resumed(fixture, undefined);
    expect([fixture.statuses, fixture.runs]).toEqual(["down waiting waiting", []]);
    expect(fixture.controller.state).toMatchObject({ primary: undefined, ongoing: undefined });
  });

  test("the next leader awaits the former primary as a standby of the externally promoted node", async () => {
    const { nodes, primary } = (await resumed(new FailoverQueueFixture(), 2)).controller.state;
    expect<unknown>([primary, nodes[0]?.isAwaited]).toEqual([2, true]);
  });

  test("the next leader does not mistake a subscriber for a promoted standby", async () => {
    const fixture = new FailoverQueueFixture({
      backend_clustering_mode: "logical_replication",
      failover_command: "%d",
    });
    await resumed(fixture, 1);
    expect(fixture.runs.map(({ text }) => text)).toEqual(["0"]);
  });
});

describe("the queue of transitions", () => {
  test("executes requests in FIFO order", async () => {
    const fixture = new FailoverQueueFixture({ failover_command: "%d" });
    const both = [fixture.detach(1), fixture.detach(2)];
    await settled();
    expect(fixture.statuses).toBe("waiting down waiting");
    expect(fixture.controller.state.ongoing).toBe("failover");
    await fixture.endRun();
    expect(fixture.statuses).toBe("waiting down down");
    await fixture.endRun();
    expect(await Promise.all(both)).toEqual([{ kind: "done" }, { kind: "done" }]);
    expect(fixture.controller.state.ongoing).toBeUndefined();
  });

  test("a hundred identical requests run once and all get the result", async () => {
    const fixture = new FailoverQueueFixture({ failover_command: "%d" });
    const first = fixture.detach(1);
    await settled();
    const many = Array.from({ length: 100 }, () => fixture.detach(2));
    await settled();
    await fixture.endRun();
    await fixture.endRun();
    expect(fixture.runs).toEqual([]);
    await first;
    expect(new Set((await Promise.all(many)).map(({ kind }) => kind))).toEqual(new Set(["done"]));
    expect(fixture.output.filter((line) => line.startsWith("=== Starting"))).toHaveLength(2);
  });

  test("a request is repeated after one that reverts it", async () => {
    const fixture = new FailoverQueueFixture({ failover_command: "%d" });
    void fixture.detach(1);
    void fixture.detach(2);
    void fixture.failover.request({ kind: "attach", node: nodeId(2) });
    const last = fixture.detach(2);
    for (let run = 0; run < 3; run++) await fixture.endRun();
    expect(await last).toEqual({ kind: "done" });
    expect(fixture.statuses).toBe("waiting down down");
  });

  test("holds ten requests and rejects more", async () => {
    const fixture = new FailoverQueueFixture({ failover_command: "%d" });
    void fixture.detach(1);
    await settled();
    const pairs = [0, 1, 2].flatMap((a) =>
      [0, 1, 2].flatMap((b) => [0, 1, 2].map((c) => [a, b, c])),
    );
    const results = pairs.slice(0, 12).map((nodes) => fixture.detach(...nodes));
    await settled();
    const last = await Promise.race([results[11], settled().then(() => undefined)]);
    expect(last).toEqual({ kind: "refused", why: "too many failover requests are waiting" });
    expect(fixture.failover.busy).toBe(true);
  });

  test("a primary search yields to requests and then resumes", async () => {
    const fixture = new FailoverQueueFixture();
    fixture.primary = undefined;
    const lost = fixture.detach(0);
    await settled();
    expect(fixture.searches).toBe(1);
    const other = fixture.detach(2);
    await settled();
    expect((await lost).kind).toBe("done");
    await settled();
    expect(fixture.statuses).toBe("down waiting down");
    fixture.now += 6000; // too long for the second one to wait
    fixture.pauses.at(-1)?.();
    expect((await other).kind).toBe("done");
    await settled();
    expect(fixture.failover.busy).toBe(true);
    fixture.primary = 1;
    fixture.pauses.at(-1)?.();
    await settled();
    expect(fixture.controller.state.primary).toBe(nodeId(1));
    expect(fixture.failover.busy).toBe(false);
  });

  test("a long search blocks no request, and standbys follow the primary it finds", async () => {
    const fixture = new FailoverQueueFixture({ follow_primary_command: "%d" });
    fixture.primary = undefined;
    const lost = fixture.detach(0);
    await settled();
    expect(fixture.controller.state.ongoing).toBe("failover");
    fixture.now += 6000;
    fixture.pauses.at(-1)?.();
    expect(await lost).toEqual({ kind: "done" });
    await settled();
    expect(fixture.controller.state.ongoing).toBeUndefined();
    expect(fixture.failover.busy).toBe(true);
    fixture.primary = 1;
    fixture.pauses.at(-1)?.();
    await settled();
    expect(fixture.statuses).toBe("down waiting down");
    expect(fixture.output).toContain("failover: set new primary node: 1");
    expect(fixture.failover.following).toBe(true);
  });

  test("an admin command does not wait if there never was a primary", async () => {
    const fixture = new FailoverQueueFixture();
    fixture.primary = undefined;
    fixture.controller.setPrimary(undefined);
    expect(await fixture.detach(1)).toEqual({ kind: "done" });
    expect(fixture.statuses).toBe("waiting down waiting");
    expect(fixture.failover.busy).toBe(true); // the search continues
  });

  test("the last node may return as the primary if it is monitored", async () => {
    for (const [method, busy] of [
      ["command", false],
      ["promote", true],
    ] as const) {
      const fixture = new FailoverQueueFixture({ failover_method: method });
      fixture.primary = undefined;
      const all = [fixture.detach(1, 2), fixture.detach(0)];
      await settled();
      expect(fixture.statuses).toBe("down down down");
      expect(fixture.failover.busy).toBe(busy);
      fixture.now += 6000;
      fixture.pauses.at(-1)?.();
      await Promise.all(all);
      await settled();
      fixture.primary = 0;
      const request = { kind: "attach", node: nodeId(0), asBefore: true } as const;
      expect(await fixture.failover.request(request)).toEqual({ kind: "done" });
      expect(fixture.statuses).toBe("waiting down down");
      expect(fixture.controller.state.primary).toBe(nodeId(0));
    }
  });

  test("a search times out", async () => {
    const fixture = new FailoverQueueFixture({ search_primary_node_timeout: "10" });
    fixture.primary = undefined;
    const lost = fixture.detach(0);
    await settled();
    fixture.now += 10_000;
    fixture.pauses.at(-1)?.();
    expect(await lost).toEqual({ kind: "done" });
    await settled();
    expect(fixture.output).toContain("failed to find primary node");
    expect(fixture.failover.busy).toBe(false);
  });

  test("while locked, runs only the holder's attach requests", async () => {
    const fixture = new FailoverQueueFixture();
    await fixture.detach(1);
    const hold = await fixture.failover.lockTransitions();
    const waiting = fixture.detach(2);
    await settled();
    expect(fixture.statuses).toBe("waiting down waiting");
    expect(await hold.attach(nodeId(1))).toEqual({ kind: "done" });
    expect(fixture.statuses).toBe("waiting waiting waiting");
    hold.release();
    hold.release();
    expect(await waiting).toEqual({ kind: "done" });
    expect(fixture.statuses).toBe("waiting waiting down");
  });

  test("the vote also decides admin requests, which are flagged as such", async () => {
    const fixture = new FailoverQueueFixture();
    fixture.verdict = "open";
    expect((await fixture.detach(1)).kind).toBe("refused");
    fixture.verdict = "done_elsewhere";
    expect(await fixture.failover.request(detachOf(2), { confirmed: true })).toEqual({
      kind: "done",
    });
    expect(fixture.statuses).toBe("waiting waiting waiting");
    fixture.verdict = "quarantine";
    expect((await fixture.detach(1)).kind).toBe("done");
    expect(fixture.statuses).toBe("waiting quarantine waiting");
    expect(fixture.motions.map(({ confirmed }) => confirmed)).toEqual([false, true, false]);
    fixture.verdict = "cancelled";
    await fixture.failover.request(detachOf(2), { decided: true });
    expect(fixture.statuses).toBe("waiting quarantine down");
  });

  test("pending requests are left to the next leader when leadership is lost", async () => {
    const fixture = new FailoverQueueFixture({ failover_command: "%d" });
    fixture.leaderSince = 1;
    const first = fixture.detach(1);
    const waiting = fixture.detach(0);
    await settled();
    fixture.leaderSince = 2; // it has been a standby meanwhile
    const again = fixture.detach(2);
    const statuses = new Map([[nodeId(0), "waiting"] as const]);
    const adopted = fixture.failover.request({ kind: "adopt", statuses, primary: nodeId(0) });
    await fixture.endRun();
    const why = "this pgpool node lost leadership after the request was accepted";
    expect(await waiting).toEqual({ kind: "refused", why });
    expect(fixture.output).toContain(
      "degenerate backend request for node_id: 0 from pid [9] is canceled",
    );
    await fixture.endRun();
    expect([(await first).kind, (await again).kind]).toEqual(["done", "done"]);
    expect(await adopted).toEqual({ kind: "refused", why: "there was nothing to do" });
    expect(fixture.statuses).toBe("waiting down down");
  });

  test("another vote on a quarantined backend keeps it in quarantine or detaches it", async () => {
    const fixture = new FailoverQueueFixture();
    fixture.verdict = "quarantine";
    await fixture.detach(1);
    const output = fixture.output.length;
    expect((await fixture.failover.request(detachOf(1), { isRevote: true })).kind).toBe("refused");
    expect(fixture.output.length).toBe(output);
    fixture.verdict = "proceed";
    await fixture.failover.request(detachOf(1), { isRevote: true });
    expect(fixture.statuses).toBe("waiting down waiting");
  });

  test("the leader's node status is applied without a command and ends quarantine", async () => {
    const fixture = new FailoverQueueFixture({
      failover_command: "fail %d",
      failback_command: "back %d",
    });
    fixture.verdict = "quarantine";
    await fixture.detach(0);
    expect(fixture.controller.state.quarantinedPrimary).toBe(nodeId(0));
    const received = (...statuses: ("waiting" | "down")[]) =>
      new Map(statuses.map((status, id) => [nodeId(id), status] as const));
    const adopt = (statuses: ReturnType<typeof received>, primary: number) =>
      fixture.failover.request({ kind: "adopt", statuses, primary: nodeId(primary) });
    await adopt(received("waiting", "waiting", "down"), 1);
    expect(fixture.statuses).toBe("waiting waiting down");
    expect(fixture.controller.state.primary).toBe(nodeId(1));
    expect(fixture.controller.state.quarantinedPrimary).toBeUndefined();
    expect((await adopt(received("waiting", "waiting", "down"), 1)).kind).toBe("refused");
    expect(fixture.runs).toEqual([]);
    expect(fixture.searches).toBe(0);
  });

  test.each([
    ["a standby that an operator detached", 1, [1], 0, true],
    ["a failed standby", 1, [2], 0, false],
    ["a primary that an operator detached", 0, [0], 1, false],
  ])("whether clients may finish their work on %s", async (_, id, ids, primary, isRetired) => {
    const { failover, controller } = new FailoverQueueFixture();
    const statuses = new Map([[nodeId(id), "down"] as const]);
    const retired = ids.map((each) => nodeId(each));
    await failover.request({ kind: "adopt", statuses, primary: nodeId(primary), retired });
    expect(controller.state.nodes[id]).toMatchObject({ status: "down", isRetired });
  });

  test("an instance that starts later learns which nodes an operator detached", async () => {
    const { failover, controller } = new FailoverQueueFixture();
    controller.change({ primary: { is: undefined } });
    const [primary, retired] = [nodeId(1), [nodeId(0)]];
    const statuses = new Map([0, 2].map((id) => [nodeId(id), "down"] as const));
    await failover.request({ kind: "adopt", statuses, primary, retired });
    expect(controller.state.nodes.map((node) => node.isRetired === true)).toEqual([
      true,
      false,
      false,
    ]);
  });

  test("a queued status without a primary does not clear one that was found meanwhile", async () => {
    const fixture = new FailoverQueueFixture();
    const adopt = (status: "waiting" | "down") => {
      const statuses = new Map([[nodeId(0), status]]);
      return fixture.failover.request({ kind: "adopt", statuses, primary: undefined });
    };
    await adopt("waiting");
    expect(fixture.controller.state.primary).toBe(nodeId(0));
    await adopt("down");
    expect(fixture.controller.state.primary).toBeUndefined();
  });

  test("a queued follow_primary_command does not run for a former primary or during shutdown", async () => {
    const fixture = new FailoverQueueFixture({ follow_primary_command: "%d follows %m" });
    fixture.primary = 1;
    await fixture.detach(0);
    await fixture.failover.request({ kind: "attach", node: nodeId(2) });
    fixture.primary = 2;
    await fixture.detach(1);
    expect(fixture.runs.map(({ text }) => text)).toEqual(["0 follows 1"]);
    await fixture.endRun();
    expect(fixture.runs.map(({ text }) => text)).toEqual(["0 follows 2"]);
    fixture.failover.stop();
    await fixture.endRun();
    expect([fixture.runs, fixture.failover.following]).toEqual([[], false]);
  });

  test("follow_primary_command runs in the background, node by node, with primary verification suspended", async () => {
    const fixture = new FailoverQueueFixture({ follow_primary_command: "%d" });
    fixture.primary = 1;
    expect(await fixture.detach(0)).toEqual({ kind: "done" });
    await settled();
    expect(fixture.statuses).toBe("down waiting down");
    expect([fixture.failover.busy, fixture.failover.following]).toEqual([false, true]);
    const before = fixture.searches;
    expect(await fixture.failover.request({ kind: "attach", node: nodeId(2) })).toEqual({
      kind: "done",
    });
    expect(fixture.searches).toBe(before);
    await settled();
    expect(fixture.runs.map(({ text }) => text)).toEqual(["0"]);
    await fixture.endRun();
    expect(fixture.runs.map(({ text }) => text)).toEqual(["2"]);
    await fixture.endRun();
    expect(fixture.failover.following).toBe(false);
  });
});

test.each([
  ["on", undefined],
  ["off", 0],
])("auto_promote = %s: after the search timeout, the lost primary is %p", async (value, lost) => {
  const fixture = new FailoverQueueFixture({ failover_method: "promote", auto_promote: value });
  fixture.primary = undefined;
  void fixture.detach(0);
  await settled();
  fixture.now += 3_600_000;
  fixture.pauses.shift()?.();
  await settled();
  expect<number | undefined>(fixture.controller.state.lostPrimary).toBe(lost);
  fixture.failover.stop();
});
