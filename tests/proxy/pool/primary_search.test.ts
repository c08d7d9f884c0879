/** How a session waits for a write node, with a fake clock. */
import { expect, test } from "bun:test";
import { BackendRefused } from "../../../core/auth/client.ts";
import { BackendUnavailable } from "../../../core/base/errors.ts";
import { type ClusterState, type NodeId, nodeId } from "../../../core/base/state.ts";
import { errorResponse } from "../../../core/wire/backend.ts";
import { awaitPrimary, findPrimary, PRIMARY_WAIT_MS } from "../../../proxy/pool/primary_search.ts";
import type { Backend } from "../../../proxy/server/backend.ts";
import { clusterOf } from "../routing/rules.ts";

const down = { status: "down" } as const;
const failing = clusterOf([down, {}], { primary: undefined, ongoing: "failover" });
const promoted = clusterOf([down, {}], { primary: nodeId(1) });

/** A cluster whose every change is a quarter of a second away. */
class SearchFixture {
  now = 0;
  hasExternalFailover = false;
  state: ClusterState;
  readonly #later: Map<number, ClusterState>;

  constructor(states: Readonly<Record<number, ClusterState>>) {
    this.#later = new Map(Object.entries(states).map(([ms, state]) => [Number(ms), state]));
    this.state = this.#later.get(0) ?? failing;
  }

  steadyClock = () => this.now;
  timeOfDay = () => this.now;
  async stateChanged(timeoutMs: number): Promise<void> {
    this.now += timeoutMs;
    this.state = this.#later.get(this.now) ?? this.state;
  }
}

type Behaviour = {
  readonly mayAdopt?: boolean;
  /** Nodes to which the session is connected already. */
  readonly links?: readonly number[];
  open?(node: NodeId): Promise<Backend>;
  /** The client is gone when this comes true. */
  isGone?(): boolean;
  /** When the lost node 0 takes writes again. */
  readonly returnsAt?: number;
  /** Each connection ends as soon as it is taken over. */
  readonly adoptsInVain?: boolean;
};

async function runScenario(watch: SearchFixture, behaviour: Behaviour) {
  const { mayAdopt = true, links = [], open, isGone, adoptsInVain = false } = behaviour;
  const done: string[] = [];
  let over = false;
  const client = {
    isOver: () => over || isGone?.() === true,
    follow: () => {
      const { primary } = watch.state;
      if (primary === undefined || !links.includes(primary)) return;
      done.push(`followed ${primary}`);
      over = true;
    },
    acceptAnyNode: async () => {
      const main = watch.state.nodes.find(({ status }) => status === "up")?.id;
      if (main === undefined || !links.includes(main)) return;
      done.push(`made do with ${main}`);
      over = true;
    },
    mayAdopt: () => mayAdopt,
    mayFollowLater: (node: NodeId) => node === 0,
    hasReturned: async () => watch.now === behaviour.returnsAt,
    open: async (node: NodeId, limitMs: number) => {
      done.push(`opened ${node}`);
      expect(limitMs).toBeWithin(1, 5001);
      const close = () => void done.push(`closed ${node}`);
      return await (open?.(node) ?? ({ node, close } as Backend));
    },
    adopt: (backend: Backend) => {
      done.push(`adopted ${backend.node}`);
      over = !adoptsInVain;
    },
  };
  const failure = await findPrimary(client, watch);
  return { done, failure };
}

const refusal = (code: string) =>
  new BackendRefused("refused", "", errorResponse({ severity: "FATAL", code, message: "no" }));

test("a connected standby is followed when it has become the primary, and not before", async () => {
  const watch = new SearchFixture({ 0: failing, 5000: promoted });
  expect(await runScenario(watch, { links: [1] })).toEqual({
    done: ["followed 1"],
    failure: undefined,
  });
  expect(watch.now).toBe(5000);
});

test("a new connection is opened when there is none, unless something would be lost by it", async () => {
  const opened = await runScenario(new SearchFixture({ 0: promoted }), {});
  expect(opened.done).toEqual(["opened 1", "adopted 1"]);
  const kept = await runScenario(new SearchFixture({ 0: promoted }), { mayAdopt: false });
  expect(kept.done).toEqual([]);
  expect(kept.failure).toMatchObject({ sqlstate: "57P01", severity: "FATAL" });
});

test("a session with settings waits for a successor only until its primary has returned", async () => {
  const watch = new SearchFixture({ 0: clusterOf([{}, {}]) });
  const { failure } = await runScenario(watch, { mayAdopt: false, links: [1], returnsAt: 750 });
  expect([failure?.sqlstate, watch.now]).toEqual(["57P01", 750]);
});

test("a starting server is retried, a permanent rejection is not", async () => {
  let tries = 0;
  const open = async (node: NodeId) => {
    if (++tries < 4) throw refusal("57P03");
    return { node } as Backend;
  };
  expect((await runScenario(new SearchFixture({ 0: promoted }), { open })).done.at(-1)).toBe(
    "adopted 1",
  );
  expect(tries).toBe(4);
  const wrong = refusal("28P01");
  const refused = await runScenario(new SearchFixture({ 0: promoted }), {
    open: () => Promise.reject(wrong),
  });
  expect(refused).toEqual({ done: ["opened 1"], failure: wrong });
});

test("after 30 seconds the available node is used, or the client gets an error", async () => {
  const watch = new SearchFixture({ 0: failing });
  expect((await runScenario(watch, { links: [1] })).done).toEqual(["made do with 1"]);
  expect(watch.now).toBe(PRIMARY_WAIT_MS);
  const unreachable = new BackendUnavailable("it does not answer");
  const alone = await runScenario(new SearchFixture({ 0: promoted }), {
    open: () => Promise.reject(unreachable),
  });
  expect(alone.failure).toBe(unreachable);
});

test("a node detached during the connect is not used", async () => {
  const late = new SearchFixture({ 0: clusterOf([{}, {}]), 250: promoted });
  const close = () => {};
  const open = async (node: NodeId) => {
    if (late.now === 0) late.state = failing;
    return { node, close } as Backend;
  };
  expect((await runScenario(late, { open })).done).toEqual(["opened 0", "opened 1", "adopted 1"]);
});

test("a client disconnect during the connect leaks no connection", async () => {
  let gone = false;
  const closed: NodeId[] = [];
  const open = async (node: NodeId) => {
    gone = true;
    return { node, close: () => void closed.push(node) } as Backend;
  };
  const { done } = await runScenario(new SearchFixture({ 0: promoted }), {
    open,
    isGone: () => gone,
  });
  expect([done, closed]).toEqual([["opened 1"], [nodeId(1)]]);
});

test("a server that closes each connection immediately is not retried forever", async () => {
  const watch = new SearchFixture({ 0: promoted });
  const { failure } = await runScenario(watch, { adoptsInVain: true });
  expect(failure).toMatchObject({ sqlstate: "57P01" });
  expect(watch.now).toBe(PRIMARY_WAIT_MS);
});

test("a login waits for a failover, with a timeout", async () => {
  const short = new SearchFixture({ 0: failing, 2000: promoted });
  await awaitPrimary(short, new AbortController().signal);
  expect(short.now).toBe(2000);
  const long = new SearchFixture({ 0: failing });
  await awaitPrimary(long, new AbortController().signal);
  expect(long.now).toBe(PRIMARY_WAIT_MS);
  const searching = new SearchFixture({
    0: { ...failing, ongoing: undefined, lostPrimary: nodeId(0) },
  });
  await awaitPrimary(searching, new AbortController().signal);
  expect(searching.now).toBe(0);
  searching.hasExternalFailover = true;
  await awaitPrimary(searching, new AbortController().signal);
  expect(searching.now).toBe(PRIMARY_WAIT_MS);
});

test("a login waits for a built-in promotion until that is overdue", async () => {
  const lost = { primary: undefined, lostPrimary: nodeId(0) };
  const state = clusterOf([{ ...down, lastStatusChange: 0 }, {}], lost);
  const watch = Object.assign(new SearchFixture({ 0: state }), { promotionDelayMs: () => 10_000 });
  for (const end of [30_000, 40_000, 40_000]) {
    await awaitPrimary(watch, new AbortController().signal);
    expect(watch.now).toBe(end);
  }
});

test("the waits of a login share one timeout", async () => {
  const watch = new SearchFixture({ 0: failing });
  const { signal } = new AbortController();
  await awaitPrimary(watch, signal, await awaitPrimary(watch, signal));
  expect(watch.now).toBe(PRIMARY_WAIT_MS);
  const short = new SearchFixture({ 0: failing, 2000: promoted });
  expect(await awaitPrimary(short, signal)).toBe(PRIMARY_WAIT_MS - 2000);
});

test("a login waits in the first five seconds of the primary's quarantine, as the others may still vote", async () => {
  const lost = { primary: undefined, lostPrimary: nodeId(0), quarantinedPrimary: nodeId(0) };
  const quarantined = clusterOf([{ status: "quarantine", lastStatusChange: 0 }, {}], lost);
  const agreed = new SearchFixture({ 0: quarantined, 1000: failing, 7000: promoted });
  await awaitPrimary(agreed, new AbortController().signal);
  expect(agreed.now).toBe(7000);
  const alone = new SearchFixture({ 0: quarantined });
  await awaitPrimary(alone, new AbortController().signal);
  await awaitPrimary(alone, new AbortController().signal);
  expect(alone.now).toBe(5000);
});

test("a login does not wait for an old quarantine when the machine's clock was set back", async () => {
  const lost = { primary: undefined, lostPrimary: nodeId(0), quarantinedPrimary: nodeId(0) };
  const node = { status: "quarantine", lastStatusChange: 3_600_000 } as const;
  const watch = new SearchFixture({ 0: clusterOf([node, {}], lost) });
  await awaitPrimary(watch, new AbortController().signal);
  expect(watch.now).toBe(0);
});
