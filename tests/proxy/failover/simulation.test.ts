/**
 * The control plane in a simulation: virtual time, servers that are killed, hang, come back and
 * flap, failure reports and admin commands. The queue, the transitions, the health checks and the
 * promotion's decision are the real ones.
 */
import { describe, expect, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import type { Lineage } from "../../../core/base/state.ts";
import {
  type ClusterState,
  changeOf,
  isLive,
  type NodeId,
  nodeId,
} from "../../../core/base/state.ts";
import { loadConfig } from "../../../core/config/load.ts";
import {
  type RoleReport,
  selectPrimary,
  supersedes,
} from "../../../core/failover/primary/primary.ts";
import { detectPrimaryChange } from "../../../core/failover/primary/primary_change.ts";
import { decidePromotion } from "../../../core/failover/promotion/promotion.ts";
import type { Fence } from "../../../core/failover/promotion/promotion_input.ts";
import type { LostPrimary } from "../../../core/failover/transitions/failover.ts";
import { Controller } from "../../../proxy/failover/controller.ts";
import { Failover } from "../../../proxy/failover/failover.ts";
import { HealthChecks } from "../../../proxy/failover/health/health_check.ts";
import { Reattacher } from "../../../proxy/failover/health/reattacher.ts";
import { randomOf } from "../../random.ts";
import { firstRun, scaledRuns } from "../../runs.ts";

/** How a lost primary is replaced; or the mode in which there is none. */
type Method = "command" | "promote" | "promote after fencing" | "native replication";
const isNative = (method: Method): boolean => method === "native replication";

/** What is due, in the order of time and then of asking. */
class VirtualTime {
  now = 1_000_000;
  #due: { at: number; wake: () => void }[] = [];

  after(ms: number, wake: () => void): () => void {
    const entry = { at: this.now + ms, wake };
    const place = this.#due.findIndex(({ at }) => at > entry.at);
    this.#due.splice(place < 0 ? this.#due.length : place, 0, entry);
    return () => {
      this.#due = this.#due.filter((each) => each !== entry);
    };
  }

  sleep(ms: number, signal?: AbortSignal): Promise<void> {
    return new Promise((resolve) => {
      const cancel = this.after(ms, done);
      function done() {
        cancel();
        signal?.removeEventListener("abort", done);
        resolve();
      }
      signal?.addEventListener("abort", done, { once: true });
    });
  }

  /** Everything up to that moment happens, each thing with all that follows at once from it. */
  async run(until: number): Promise<void> {
    await settled();
    for (;;) {
      const next = this.#due[0];
      if (next === undefined || next.at > until) break;
      this.#due.shift();
      this.now = Math.max(this.now, next.at);
      next.wake();
      await settled();
    }
    this.now = until;
  }
}

/** All promises that can go on have gone on. */
const settled = (): Promise<void> => new Promise((resolve) => setImmediate(resolve));

type Server = {
  life: "up" | "dead" | "hung";
  primary: boolean;
  /** Commits that it has. */
  has: number;
  timeline: number;
  follows: number;
};

class Deps {
  readonly time = new VirtualTime();
  readonly random: () => number;
  readonly servers: Server[];
  readonly log: string[] = [];
  readonly runs: string[] = [];
  readonly states: ClusterState[] = [];
  readonly controller: Controller;
  readonly failover: Failover;
  readonly health: HealthChecks;
  readonly returns: Reattacher;
  readonly method: Method;
  written = 0;
  /** Commits up to this one were acknowledged; each needs one standby. */
  acknowledged = 0;
  promotions = 0;
  shots = 0;
  comebacks = 0;
  /** Promotions that pgpool had no part in; and how many of them it found when it missed the primary. */
  promotionsByOthers = 0;
  successorsFound = 0;
  readonly #lineages = new Map<NodeId, Lineage>();
  #fenced: NodeId | undefined;

  constructor(seed: number, method: Method, count: number) {
    this.method = method;
    this.random = randomOf(seed);
    this.servers = Array.from({ length: count }, (_, id) => ({
      life: "up" as const,
      primary: id === 0,
      has: 0,
      timeline: 1,
      follows: 0,
    }));
    const config = configOf(count, method);
    const log: Log = {
      enabled: () => true,
      write: (_, message) => void this.log.push(message),
      as: () => log,
    };
    const clock = () => this.time.now;
    this.controller = new Controller({
      mode: isNative(method) ? "native_replication" : "streaming_replication",
      backends: config.backends,
      store: { path: "status", read: () => undefined, write() {}, remove() {} },
      log,
      clock,
    });
    this.failover = new Failover({
      controller: this.controller,
      rules: () => config,
      log,
      pid: 1,
      findPrimary: () => this.#findPrimary(),
      findSuccessor: (lost) => this.#findSuccessor(lost),
      mayBePrimary: async () => false,
      elect: (lost) => this.#elect(lost),
      run: (text) => this.#run(text),
      pause: (ms, signal) => this.time.sleep(ms, signal),
      clock,
      decide: async () => "proceed",
      leaderSince: () => undefined,
      follow: async () => {},
      drain: async () => ({ empty: true, release: () => {} }),
      chooseCandidate: async (main) => main,
      catchUp: { check: async () => undefined, complete: async () => undefined },
      switchover: {
        prepare: async () => "not simulated",
        execute: () => Promise.reject(new Error("not prepared")),
        resume: async () => undefined,
      },
      waitForPeers: async () => {},
    });
    this.health = new HealthChecks({
      inputOf: (node) => this.#healthFacts(node),
      clock,
      after: (ms, wake) => this.time.after(ms, wake),
      log,
      attempt: (node, timeoutMs) => this.#attempt(node, timeoutMs),
      setUnhealthy: (node, isUnhealthy) =>
        this.controller.report(node, { isUnhealthy: isUnhealthy || undefined }),
      detach: (node, why) => void this.failover.request({ kind: "detach", nodes: [node], why }),
      attach: (node, restore) =>
        void this.failover.request({ kind: restore ? "restore" : "attach", node }),
    });
    this.returns = new Reattacher({
      state: () => this.controller.state,
      mayAct: () => this.controller.state.ongoing === undefined && !this.failover.following,
      promoter: () => {
        if (method === "command") return "command";
        const isWatched = this.controller.state.lostPrimary !== undefined;
        return method.startsWith("promote") && isWatched ? "pgpool" : "nobody";
      },
      probe: async (node) => {
        await this.time.sleep(5 + this.random() * 20);
        const { life, primary, timeline, follows } = this.#server(node);
        if (life !== "up") return undefined;
        if (!primary) return this.servers[follows]?.life === "up" ? "streaming" : "standby";
        this.#lineages.set(node, { systemIdentifier: "1", timeline });
        return "primary";
      },
      lineages: () => this.#lineages,
      attach: (node, asBefore) => this.#comeBack(node, asBefore),
      clock,
      after: (ms, wake) => this.time.after(ms, wake),
      log,
    });
    let before = this.controller.state;
    this.controller.subscribe((state) => {
      this.returns.clusterChanged(state);
      this.states.push(state);
      const { joined, primary } = changeOf(before, state);
      before = state;
      if (primary !== undefined) this.#fenced = undefined;
      if (joined.length > 0) this.health.check(joined);
    });
  }

  async start(): Promise<void> {
    const searched = this.failover.search();
    await this.time.run(this.time.now + 1000);
    await searched;
    this.health.check(this.controller.state.nodes.map(({ id }) => id));
    this.#write();
    if (!isNative(this.method)) this.#look();
  }

  /** The streaming check: whether others have changed who is the primary. */
  #look(): void {
    const { controller, failover } = this;
    const { state } = controller;
    if (!failover.busy && !failover.following) {
      const responses = this.#answers();
      const found = this.#judge(responses);
      const present = state.primary;
      if (present === undefined) {
        if (found !== undefined) controller.setPrimary(found);
      } else {
        const succession = detectPrimaryChange({
          current: present,
          found,
          reports: responses,
          lineages: this.#lineages,
        });
        if (succession !== undefined) void failover.request({ kind: "succeed", ...succession });
      }
    }
    this.time.after(1000, () => this.#look());
  }

  /** No primary returns by itself that was succeeded, though its successor may be dead. */
  #comeBack(node: NodeId, asBefore: boolean) {
    const { primary, timeline } = this.#server(node);
    const successors = this.servers.filter(
      (each, id) => id !== node && each.primary && each.timeline >= timeline,
    );
    if (primary) expect(successors).toEqual([]);
    this.comebacks++;
    return this.failover.request({ kind: "attach", node, asBefore }, { confirmed: true });
  }

  /** A client that writes ten times a second, and standbys that receive it. */
  #write(): void {
    const primary = this.controller.state.primary;
    const server = primary === undefined ? undefined : this.servers[primary];
    if (server?.life === "up" && server.primary) {
      this.written++;
      server.has = this.written;
      const receivers = this.servers.filter(
        (each) => each.life === "up" && !each.primary && each.follows === primary,
      );
      for (const each of receivers) if (this.random() < 0.9) each.has = this.written;
      if (receivers.some((each) => each.has === this.written)) this.acknowledged = this.written;
    }
    this.time.after(100, () => this.#write());
  }

  #server(node: NodeId): Server {
    const server = this.servers[node];
    if (server === undefined) throw new Error(`no server ${node}`);
    return server;
  }

  async #attempt(node: NodeId, timeoutMs: number) {
    await this.time.sleep(5 + this.random() * 20);
    const { life } = this.#server(node);
    if (life === "up") return { kind: "succeeded" } as const;
    if (life === "dead") return { kind: "failed", why: "refused", timedOut: false } as const;
    await this.time.sleep(timeoutMs);
    return { kind: "failed", why: "too slow", timedOut: true } as const;
  }

  #healthFacts(node: NodeId) {
    const { status } = this.controller.state.nodes[node] ?? { status: "unused" };
    const server = this.#server(node);
    const primary = this.controller.state.primary;
    return {
      node,
      settings: {
        health_check_period: 1,
        health_check_timeout: 3,
        health_check_max_retries: 1,
        health_check_retry_delay: 1,
      },
      status,
      allowToFailover: true,
      mayRestore: !isNative(this.method),
      streamsAgain:
        !isNative(this.method) &&
        server.life === "up" &&
        !server.primary &&
        server.follows === primary,
      timeOfDay: 0,
      autoFailbackIntervalMs: 0,
      retryTimeoutMs: 0,
    };
  }

  async #findPrimary(): Promise<NodeId | undefined> {
    if (isNative(this.method)) throw new Error("there is no primary to look for");
    await this.time.sleep(5 + this.random() * 50);
    return this.#judge(this.#answers());
  }

  async #findSuccessor(lost: NodeId): Promise<NodeId | undefined> {
    await this.time.sleep(5 + this.random() * 50);
    const responses = this.#answers();
    const found = this.#judge(responses);
    const nextPrimary = responses.find(({ node }) => node === found);
    if (!supersedes(nextPrimary?.lineage, this.#lineages.get(lost))) return undefined;
    this.successorsFound++;
    return found;
  }

  #answers() {
    const { state } = this.controller;
    const live = state.nodes.filter((node) => isLive(node) && this.#server(node.id).life === "up");
    return live.map(({ id }) => {
      const { primary, timeline } = this.#server(id);
      if (!primary) return { node: id, inRecovery: true };
      const lineage = { systemIdentifier: "1", timeline };
      this.#lineages.set(id, lineage);
      return { node: id, inRecovery: false, lineage };
    });
  }

  #judge(responses: readonly RoleReport[]): NodeId | undefined {
    return selectPrimary(responses, {
      alwaysPrimary: undefined,
      detachFalsePrimary: false,
      current: this.controller.state.primary,
    }).primary;
  }

  async #elect(lost: LostPrimary): Promise<NodeId | undefined> {
    await this.time.sleep(10 + this.random() * 40);
    const others = this.servers.flatMap((server, id) => (id === lost.node ? [] : [{ server, id }]));
    const live = others.filter(({ id }) => {
      const node = this.controller.state.nodes[id];
      return node !== undefined && isLive(node);
    });
    const old = this.#server(lost.node);
    const decision = decidePromotion({
      lost: lost.node,
      lostName: `s${lost.node}`,
      mayReturn: lost.mayReturn,
      fence: this.#fenceOf(lost.node),
      synchronousFencing: false,
      maxLag: -1,
      mayBeRestarting: false,
      primaryLsn: undefined,
      oldPrimary:
        old.life === "dead"
          ? { kind: "refused" }
          : old.life === "hung"
            ? { kind: "unclear", why: "silent", isAlive: false }
            : { kind: old.primary ? "primary" : "standby" },
      primaryInfo: {
        node: lost.node,
        systemIdentifier: "1",
        timeline: old.timeline,
        syncNames: `ANY 1 (${this.servers.map((_, id) => `s${id}`)})`,
        syncStates: new Map(),
      },
      standbys: live
        .filter(({ server }) => server.life === "up" && !server.primary)
        .map(({ server, id }) => ({
          node: nodeId(id),
          systemIdentifier: "1",
          timeline: server.timeline,
          lsn: BigInt(server.has),
          streaming: false,
          mayPromote: true,
        })),
      detached: [],
      primaries: [],
      others: others.map(({ id }) => ({ node: nodeId(id), applicationName: `s${id}` })),
    });
    if (decision.kind === "return") {
      void this.failover.request({ kind: "attach", node: lost.node }, { confirmed: true });
    }
    if (decision.kind === "fence" && (await this.#fence(old))) {
      this.#fenced = lost.node;
      return await this.#elect(lost);
    }
    return decision.kind === "promote" ? await this.#promote(decision.node) : undefined;
  }

  #fenceOf(lost: NodeId): Fence {
    if (this.method !== "promote after fencing") return "none";
    return this.#fenced === lost ? "done" : "possible";
  }

  /** Sometimes it fails; else the old primary is off when it ends, and may be switched on later. */
  async #fence(old: Server): Promise<boolean> {
    await this.time.sleep(50 + this.random() * 1000);
    if (this.random() < 0.3) return false;
    this.shots++;
    old.life = "dead";
    return true;
  }

  /** The promise of failover_method = promote: nobody beside a primary, nothing acknowledged lost. */
  async #promote(node: NodeId): Promise<NodeId | undefined> {
    const rivals = this.servers.filter((server) => server.primary && server.life !== "dead");
    expect(rivals).toEqual([]);
    const nextPrimary = this.#server(node);
    if (nextPrimary.life !== "up") return undefined;
    expect(nextPrimary.has).toBeGreaterThanOrEqual(this.acknowledged);
    this.promotions++;
    this.#succeed(node);
    await this.time.sleep(100);
    return node;
  }

  #succeed(node: number): void {
    const nextPrimary = this.#server(nodeId(node));
    for (const server of this.servers) {
      if (server.primary && server.life === "dead") server.primary = false; // rewound before it returns
      server.follows = node;
    }
    nextPrimary.primary = true;
    nextPrimary.timeline++;
    this.written = nextPrimary.has;
    for (const server of this.servers) {
      if (server.primary && server !== nextPrimary) continue; // it knows of nothing, and goes its own way
      server.timeline = nextPrimary.timeline;
      server.has = Math.min(server.has, nextPrimary.has);
    }
  }

  /** By Patroni, repmgr or a person: a primary that works becomes a standby first, another may go on. */
  #promoteByOthers(node: number): void {
    const nextPrimary = this.#server(nodeId(node));
    if (nextPrimary.life !== "up" || nextPrimary.primary) return;
    for (const server of this.servers) if (server.life === "up") server.primary = false;
    nextPrimary.timeline = Math.max(...this.servers.map(({ timeline }) => timeline));
    this.promotionsByOthers++;
    this.#succeed(node);
  }

  /** A failover_command that promotes the new main node when the primary is dead. */
  async #run(text: string): Promise<void> {
    this.runs.push(text);
    await this.time.sleep(this.random() * 300);
    const [, lost, main, primary] = /^(\d+) (-?\d+) (-?\d+)$/.exec(text)?.map(Number) ?? [];
    if (lost === undefined || lost !== primary || main === undefined || main < 0) return;
    const old = this.#server(nodeId(lost));
    if (old.life === "dead" && this.#server(nodeId(main)).life === "up") this.#succeed(main);
  }

  stop(): void {
    this.health.stop();
    this.returns.stop();
    this.failover.stop();
  }

  /** One thing that happens to the world, or is asked of the control plane. */
  act(): string {
    const id = Math.floor(this.random() * this.servers.length);
    const server = this.#server(nodeId(id));
    const request = (name: string, requested: Parameters<Failover["request"]>[0]) => {
      void this.failover.request(requested, { confirmed: true });
      return `${name} ${id}`;
    };
    const node = nodeId(id);
    const draw = this.random();
    if (draw < 0.25) {
      server.life = "dead";
      return `kill ${id}`;
    }
    if (draw < 0.35) {
      server.life = server.life === "up" ? "hung" : server.life;
      return `hang ${id}`;
    }
    if (draw < 0.6) {
      server.life = "up";
      return `heal ${id}`;
    }
    if (draw < 0.7)
      return request("detach", { kind: "detach", nodes: [node], why: "", byOperator: true });
    if (draw < 0.8) return request("attach", { kind: "attach", node });
    if (draw > 0.93 && this.method === "command") {
      this.#promoteByOthers(id);
      return `others promote ${id}`;
    }
    if (draw < 0.9) {
      for (let i = 0; i < 5; i++) request("suspect", { kind: "detach", nodes: [node], why: "x" });
      return `sessions suspect ${id}`;
    }
    return "nothing";
  }

  /**
   * Everything works again, also what a fencing that was under way has switched off since; a node that
   * does not come back by itself is attached by an operator.
   */
  async heal(): Promise<void> {
    for (let round = 0; round < 20; round++) {
      if (round < 3) for (const server of this.servers) server.life = "up";
      for (const { id, status } of this.controller.state.nodes) {
        if (status === "down")
          void this.failover.request({ kind: "attach", node: id }, { confirmed: true });
      }
      await this.time.run(this.time.now + 20_000);
    }
  }
}

function configOf(count: number, method: Method) {
  const lines = Array.from({ length: count }, (_, id) => [
    `backend_hostname${id} = 'h${id}'`,
    `backend_port${id} = ${5000 + id}`,
  ]).flat();
  const word = isNative(method) ? "command" : method.split(" ")[0];
  lines.push(`failover_method = '${word}'`, "search_primary_node_timeout = 30");
  if (!method.startsWith("promote")) lines.push("failover_command = '%d %m %P'");
  const readFile = (path: string) => (path === "/c" ? lines.join("\n") : undefined);
  return loadConfig({ file: "/c", readFile, osHostname: "localhost" }).config;
}

/** Transitions in the log: they never overlap, and what begins ends. */
function transitions(log: readonly string[]): { readonly begun: number; readonly open: string[] } {
  const open: string[] = [];
  let begun = 0;
  for (const line of log) {
    const start =
      /^=== Starting (degeneration|fail back)\. (?:shutdown|reconnect) host (.*) ===$/.exec(line);
    if (start !== null) {
      expect(open).toEqual([]);
      begun++;
      open.push(`${start[1]} ${start[2]}`);
    }
    const end = /^=== (Failover|Failback) done\. (?:shutdown|reconnect) host (.*) ===$/.exec(line);
    if (end !== null) {
      expect(open).toEqual([`${end[1] === "Failover" ? "degeneration" : "fail back"} ${end[2]}`]);
      open.pop();
    }
  }
  return { begun, open };
}

async function runScenario(seed: number, method: Method): Promise<Deps> {
  const count = 2 + (seed % 3);
  const deps = new Deps(seed, method, count);
  await deps.start();
  const acts: string[] = [];
  try {
    expect(deps.controller.state.primary).toBe(isNative(method) ? undefined : nodeId(0));
    for (let i = 0; i < 40; i++) {
      acts.push(deps.act());
      await deps.time.run(deps.time.now + Math.floor(deps.random() * 8000));
    }
    await deps.heal();
    judge(deps);
  } catch (error) {
    const story = `seed ${seed}, method ${method}: ${acts.join(", ")}\n${deps.log.slice(-40).join("\n")}`;
    throw new Error(`${error}\n${story}`, { cause: error });
  } finally {
    deps.stop();
  }
  return deps;
}

function judge(deps: Deps): void {
  const { state } = deps.controller;
  const { begun, open } = transitions(deps.log);
  expect(open).toEqual([]);
  expect(deps.failover.busy).toBe(false);
  expect(state.ongoing).toBeUndefined();
  expect(state.nodes.filter((node) => !isLive(node)).map(({ id }) => id)).toEqual([]);
  if (isNative(deps.method))
    expect(deps.states.filter(({ primary }) => primary !== undefined)).toEqual([]);
  else expect(deps.servers[state.primary ?? -1]?.primary).toBe(true);
  if (!deps.method.startsWith("promote")) {
    const losses = deps.log.filter((line) => line.startsWith("=== Starting degeneration")).length;
    expect(deps.runs).toHaveLength(losses - deps.successorsFound); // each was carried out once
    const newest = Math.max(...deps.servers.map(({ timeline }) => timeline));
    if (!isNative(deps.method)) expect(deps.servers[state.primary ?? -1]?.timeline).toBe(newest);
  }
  expect(begun).toBeGreaterThan(0);
  let version = 0;
  for (const each of deps.states) {
    expect(each.version).toBeGreaterThan(version);
    version = each.version;
    const primary = each.primary === undefined ? undefined : each.nodes[each.primary];
    if (primary !== undefined) expect(isLive(primary)).toBe(true);
  }
}

describe("servers are reattached automatically after a total outage", () => {
  for (const method of ["command", "promote"] as const) {
    test(`with failover_method = ${method}`, async () => {
      let comebacks = 0;
      for (let seed = 1; seed <= 20; seed++) {
        const deps = new Deps(seed, method, 1 + (seed % 3));
        const { time, servers, controller } = deps;
        await deps.start();
        // They go within moments of each other, and come back within seconds.
        const soon = () => time.run(time.now + Math.floor(deps.random() * 500));
        for (const server of servers) {
          server.life = "dead";
          await soon();
        }
        await time.run(time.now + 30_000);
        const isAnyoneUsed = controller.state.nodes.some(isLive);
        for (const server of servers.toReversed()) {
          server.life = "up";
          await soon();
        }
        await time.run(time.now + 60_000);
        const statuses = controller.state.nodes.map((node) => isLive(node));
        const { primary } = controller.state;
        deps.stop();
        expect([seed, isAnyoneUsed, statuses]).toEqual([seed, false, servers.map(() => true)]);
        expect(servers[primary ?? -1]?.primary).toBe(true);
        comebacks += deps.comebacks;
      }
      expect(comebacks).toBeGreaterThan(0);
    }, 60_000);
  }
});

describe("the control plane converges after any server faults", () => {
  const { SIM_RUNS, SIM_SEED } = process.env;
  const runs = Number(SIM_RUNS ?? scaledRuns(25));
  // The gate asks the same questions each time; for others: SIM_SEED=$RANDOM SIM_RUNS=1000 bun test …
  const first = Number(SIM_SEED ?? 20_261_122 + firstRun(25));
  const methods = ["command", "promote", "promote after fencing", "native replication"] as const;
  for (const method of methods) {
    test(`${isNative(method) ? "in" : "with failover_method ="} ${method} (SIM_SEED=${first} SIM_RUNS=${runs})`, async () => {
      let promotions = 0;
      let losses = 0;
      let shots = 0;
      let others = 0;
      for (let i = 0; i < runs; i++) {
        const deps = await runScenario(first + i, method);
        promotions += deps.promotions;
        shots += deps.shots;
        others += deps.promotionsByOthers;
        losses += deps.log.filter((line) => line.startsWith("=== Starting")).length;
      }
      expect(losses).toBeGreaterThan(runs);
      if (method === "command" && runs >= 20) expect(others).toBeGreaterThan(0);
      if (method.startsWith("promote") && runs >= 20) expect(promotions).toBeGreaterThan(0);
      if (method === "promote after fencing" && runs >= 20) expect(shots).toBeGreaterThan(0);
    }, 120_000);
  }
});
