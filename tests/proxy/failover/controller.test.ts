import { describe, expect, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import { type ClusterState, nodeId } from "../../../core/base/state.ts";
import { loadConfig } from "../../../core/config/load.ts";
import type { BackendConfig } from "../../../core/config/schema.ts";
import { Controller } from "../../../proxy/failover/controller.ts";
import { eventually } from "../../cluster/harness/machine.ts";

/** The backends of a pgpool.conf with these ports and weights. */
function backendsOf(...nodes: readonly { readonly port: number; readonly weight?: number }[]) {
  const lines = nodes.flatMap(({ port, weight }, id) => [
    `backend_hostname${id} = 'h${id}'`,
    `backend_port${id} = ${port}`,
    `backend_weight${id} = ${weight ?? 1}`,
  ]);
  const text = lines.join("\n");
  const { config } = loadConfig({
    file: "/etc/pgpool.conf",
    readFile: (path) => (path === "/etc/pgpool.conf" ? text : undefined),
    osHostname: "localhost",
  });
  return config.backends;
}

class ControllerFixture {
  readonly output: string[] = [];
  readonly written: string[] = [];
  readonly published: ClusterState[] = [];
  stored: string | undefined;
  failing = false;
  now = 1000;
  readonly controller: Controller;

  constructor(backends: readonly BackendConfig[], stored?: string, areAwaited = false) {
    this.stored = stored;
    const log: Log = {
      enabled: () => true,
      write: (severity, message) => void this.output.push(`${severity} ${message}`),
      as: () => log,
    };
    this.controller = new Controller({
      mode: "streaming_replication",
      backends,
      areAwaited,
      log,
      clock: () => this.now,
      store: {
        path: "/log/pgpool_status",
        read: () => {
          this.#mayFail();
          return this.stored === undefined ? undefined : new TextEncoder().encode(this.stored);
        },
        write: (text) => {
          this.#mayFail();
          this.stored = text;
          this.written.push(text);
        },
        remove: () => {
          this.#mayFail();
          this.stored = undefined;
        },
      },
    });
    this.controller.subscribe((state) => this.published.push(state));
  }

  #mayFail(): void {
    if (this.failing) throw new Error("disk full");
  }

  get statuses(): readonly string[] {
    return this.controller.state.nodes.map(({ status }) => status);
  }
}

const two = backendsOf({ port: 5001 }, { port: 5002 });

describe("Controller", () => {
  test("begins with every node waiting, which counts as up in the file", () => {
    const fixture = new ControllerFixture(two);
    fixture.controller.loadStatus(false);
    expect(fixture.statuses).toEqual(["waiting", "waiting"]);
    expect(fixture.stored).toBe("up\nup\n");
    expect(fixture.output).toEqual(["LOG Backend status file /log/pgpool_status does not exist"]);
  });

  test("restores the status from the file", () => {
    const fixture = new ControllerFixture(two, "down\nup\n");
    fixture.controller.loadStatus(false);
    expect(fixture.statuses).toEqual(["down", "up"]);
    expect(fixture.output).toEqual([
      "LOG reading status file: 0 th backend is set to down status",
      "LOG reading status file: 1 th backend is set to up status",
    ]);
  });

  test("a member that joined while pgpool was stopped is attached automatically", () => {
    const { controller } = new ControllerFixture(two, "up\n", true);
    controller.loadStatus(false);
    expect(controller.state.nodes[1]).toMatchObject({ status: "down", isAwaited: true });
  });

  test("ignores a file in which no node is up", () => {
    const fixture = new ControllerFixture(two, "down\ndown\n");
    fixture.controller.loadStatus(false);
    expect(fixture.statuses).toEqual(["waiting", "waiting"]);
  });

  test("discards the file on request", () => {
    const fixture = new ControllerFixture(two, "down\nup\n");
    fixture.controller.loadStatus(true);
    expect(fixture.statuses).toEqual(["waiting", "waiting"]);
    expect(fixture.output).toEqual(["LOG Backend status file /log/pgpool_status discarded"]);
    expect(fixture.stored).toBe("up\nup\n");
  });

  test("warns about invalid lines", () => {
    const fixture = new ControllerFixture(two, "up\n???\n");
    fixture.controller.loadStatus(false);
    expect(fixture.output[0]).toBe("WARNING invalid data in status file, ignoring...");
  });

  test("the first connection makes a waiting node up, once, and updates the file", () => {
    const fixture = new ControllerFixture(two);
    fixture.now = 5000;
    fixture.controller.connected(nodeId(1));
    fixture.controller.connected(nodeId(1));
    expect(fixture.statuses).toEqual(["waiting", "up"]);
    expect(fixture.controller.state.nodes[1]?.lastStatusChange).toBe(5000);
    expect([fixture.published.length, fixture.written.length]).toEqual([1, 1]);
  });

  test("a connection does not bring back a node that is down", () => {
    const fixture = new ControllerFixture(two, "down\nup\n");
    fixture.controller.loadStatus(false);
    fixture.controller.connected(nodeId(0));
    expect(fixture.statuses).toEqual(["down", "up"]);
  });

  test("several changes form one snapshot, and other fields are unchanged", () => {
    const fixture = new ControllerFixture(two);
    fixture.controller.setPrimary(nodeId(0));
    fixture.controller.report(nodeId(0), { replicationState: "streaming", delay: 7 });
    const { version } = fixture.controller.state;
    fixture.controller.change({
      statuses: new Map([[nodeId(0), "down"]]),
      primary: { is: undefined },
      ongoing: { is: "failover" },
    });
    const { state } = fixture.controller;
    expect(fixture.statuses).toEqual(["down", "waiting"]);
    expect(state).toMatchObject({ version: version + 1, ongoing: "failover" });
    expect(state.primary).toBeUndefined();
    expect(state.nodes[0]).toMatchObject({ replicationState: "", delay: Infinity });
    fixture.controller.change({ ongoing: { is: undefined } });
    expect(fixture.controller.state.ongoing).toBeUndefined();
    expect(fixture.statuses).toEqual(["down", "waiting"]);
  });

  test("with every node down the file keeps the last useful state", () => {
    const fixture = new ControllerFixture(two);
    for (const id of [0, 1]) {
      fixture.controller.change({ statuses: new Map([[nodeId(id), "down"]]) });
      fixture.controller.saveStatus();
    }
    expect(fixture.stored).toBe("down\nup\n");
    expect(fixture.output.at(-1)).toStartWith("WARNING All the DB nodes are in down status");
  });

  test("a file that cannot be written is a warning, and is written when it can be", async () => {
    const fixture = new ControllerFixture(two);
    fixture.failing = true;
    fixture.controller.connected(nodeId(0));
    expect(fixture.statuses).toEqual(["up", "waiting"]);
    const warning = "WARNING could not write status file /log/pgpool_status";
    expect(fixture.output).toEqual([warning]);
    fixture.controller.saveStatus();
    expect(fixture.output).toEqual([warning]);
    fixture.failing = false;
    await eventually(() => fixture.written.length > 0);
    expect(fixture.written).toEqual(["up\nup\n"]);
  });

  test("a file that cannot be read or removed is a warning, and all nodes are tried", () => {
    for (const [discard, verb] of [
      [false, "read"],
      [true, "remove"],
    ] as const) {
      const fixture = new ControllerFixture(two, "down\nup\n");
      fixture.failing = true;
      fixture.controller.loadStatus(discard);
      expect(fixture.statuses).toEqual(["waiting", "waiting"]);
      expect(fixture.output[0]).toBe(`WARNING could not ${verb} status file /log/pgpool_status`);
    }
  });

  test("publishes only changes, with increasing versions", () => {
    const fixture = new ControllerFixture(two);
    const { controller, published } = fixture;
    controller.report(nodeId(1), { serverRole: "standby", delay: 5 });
    controller.report(nodeId(1), { serverRole: "standby", delay: 5 });
    controller.setPrimary(nodeId(0));
    controller.setPrimary(nodeId(0));
    controller.report(nodeId(9), { delay: 1 });
    expect(published.map(({ version }) => version)).toEqual([2, 3]);
    expect(published.at(-1)).toBe(controller.state);
    expect(fixture.written).toEqual([]);
  });

  test("a reload changes weights, and adds nodes that are down until attached", () => {
    const fixture = new ControllerFixture(two);
    fixture.controller.connected(nodeId(0));
    fixture.controller.reconfigure(
      backendsOf({ port: 5001, weight: 3 }, { port: 5002, weight: 1 }, { port: 5003, weight: 4 }),
    );
    expect(fixture.statuses).toEqual(["up", "waiting", "down"]);
    expect(fixture.controller.state.nodes.map(({ weight }) => weight)).toEqual([
      3 / 8,
      1 / 8,
      1 / 2,
    ]);
    expect(fixture.stored).toBe("up\nup\ndown\n");
  });
});
