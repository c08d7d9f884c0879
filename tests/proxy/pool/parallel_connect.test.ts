/** In replication modes, a session has a connection to every live node or does not begin. */
import { describe, expect, test } from "bun:test";
import { BackendRefused } from "../../../core/auth/client.ts";
import { BackendUnavailable } from "../../../core/base/errors.ts";
import type { ClusterState, NodeId } from "../../../core/base/state.ts";
import { connectAllNodes, ParallelConnect } from "../../../proxy/pool/parallel_connect.ts";
import type { Backend } from "../../../proxy/server/backend.ts";
import { clusterOf } from "../routing/rules.ts";

type TestResponse = "in" | "ended" | "refused" | "unreachable" | "silent";

/** A cluster whose clock runs only while somebody waits for a change. */
class ConnectFixture {
  now = 0;
  state: ClusterState;
  readonly responses: readonly TestResponse[];
  readonly closed: NodeId[] = [];
  readonly stop = new AbortController();
  readonly #changes: readonly (readonly [ms: number, ClusterState])[];

  constructor(
    before: ClusterState,
    responses: readonly TestResponse[],
    changes: readonly (readonly [ms: number, ClusterState])[] = [],
  ) {
    this.state = before;
    this.responses = responses;
    this.#changes = changes;
  }

  steadyClock = () => this.now;
  timeOfDay = () => this.now;
  async stateChanged(timeoutMs: number): Promise<void> {
    this.now += timeoutMs;
    for (const [ms, state] of this.#changes) if (ms <= this.now) this.state = state;
  }

  /** The nodes that a session would begin with, or why there is none. */
  async logIn(): Promise<string> {
    const attempts = new ParallelConnect(this.stop.signal, (node) => this.#open(node));
    for (const { id, status } of this.state.nodes) {
      if (status === "up") void attempts.begin(id).catch(() => undefined);
    }
    try {
      await connectAllNodes(attempts, this, this.stop.signal);
      return `nodes ${attempts.opened.flatMap((backend) => backend?.node ?? [])}`;
    } catch (error) {
      return `${error instanceof Error ? error.message : error}, ${this.now < 1000 ? "soon" : "late"}`;
    }
  }

  async #open(node: NodeId): Promise<Backend> {
    switch (this.responses[node] ?? "silent") {
      case "in":
        return { node, closed: false, close: () => this.closed.push(node) } as unknown as Backend;
      case "ended":
        return { node, closed: true, close: () => this.closed.push(node) } as unknown as Backend;
      case "refused":
        throw new BackendRefused("no such database", "", new Uint8Array(0));
      case "unreachable":
        throw new BackendUnavailable("unreachable");
      case "silent":
        return await new Promise<never>(() => {});
    }
  }
}

const both = clusterOf([{}, {}]);
const alone = clusterOf([{}, { status: "down" }]);

describe("a login to every node", () => {
  const rows: readonly [string, ConnectFixture, string][] = [
    ["begins with all of them", new ConnectFixture(both, ["in", "in"]), "nodes 0,1"],
    ["needs none that is down", new ConnectFixture(alone, ["in", "in"]), "nodes 0"],
    [
      "fails as one of them refuses",
      new ConnectFixture(both, ["in", "refused"]),
      "no such database, soon",
    ],
    [
      "goes on without a node that is detached because it cannot be reached",
      new ConnectFixture(both, ["in", "unreachable"], [[500, alone]]),
      "nodes 0",
    ],
    [
      "fails when a node that cannot be reached stays",
      new ConnectFixture(both, ["in", "unreachable"]),
      "unreachable, late",
    ],
    [
      "waits for a silent node for as long as it is not detached",
      new ConnectFixture(both, ["in", "silent"], [[60_000, alone]]),
      "nodes 0",
    ],
  ];
  test.each(rows)("%s", async (_, runScenario, result) => {
    expect(await runScenario.logIn()).toBe(result);
  });

  test("opens a node that is attached while another keeps it waiting", async () => {
    const three = clusterOf([{}, { status: "down" }, {}]);
    const joined = clusterOf([{}, {}, { status: "down" }]);
    const runScenario = new ConnectFixture(three, ["in", "in", "silent"], [[250, joined]]);
    expect(await runScenario.logIn()).toBe("nodes 0,1");
  });

  test("closes the connections that a node ends immediately", async () => {
    const runScenario = new ConnectFixture(both, ["in", "ended"], [[2000, alone]]);
    await runScenario.logIn();
    expect([...new Set(runScenario.closed)].join()).toBe("1");
  });

  test("is aborted when the client disconnects", async () => {
    const runScenario = new ConnectFixture(both, ["in", "silent"]);
    runScenario.stop.abort(new Error("the client is gone"));
    expect(await runScenario.logIn()).toBe("the client is gone, soon");
  });
});
