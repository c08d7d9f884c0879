import { expect, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import { type NodeId, nodeId } from "../../../core/base/state.ts";
import type { Topology } from "../../../core/cluster/patroni.ts";
import { Members } from "../../../proxy/cluster/members.ts";
import { eventually } from "../../cluster/harness/machine.ts";

const received = (...names: readonly string[]): Topology => ({
  members: names.map((name) => ({ name, host: `h-${name}`, port: 5432 })),
  leader: names[0],
});

/** A source that says what the test wants, and orders that are noted. */
class Desk {
  says: Topology | Promise<Topology> | Error = new Error("nobody is there");
  stored: string | undefined;
  readonly output: string[] = [];
  readonly observed: (NodeId | undefined)[] = [];
  readonly leaving: { readonly node: NodeId; readonly left: () => void }[] = [];
  changes = 0;
  isFull = false;
  readonly members: Members;

  constructor(stored?: string, sources: readonly string[] = ["http://a:8008", "http://b:8008"]) {
    this.stored = stored;
    const log: Log = {
      enabled: () => true,
      write: (_, message) => void this.output.push(message),
      as: () => log,
    };
    this.members = new Members({
      source: async () => {
        if (this.says instanceof Error) throw this.says;
        return this.says;
      },
      sources: () => sources,
      store: {
        path: "pgpool_members",
        read: () => (this.stored === undefined ? undefined : new TextEncoder().encode(this.stored)),
        write: (text) => {
          if (this.isFull) throw new Error("disk full");
          this.stored = text;
        },
        remove() {},
      },
      configured: [],
      log,
      clock: Date.now,
    });
  }

  follow(): void {
    this.members.watch({
      changed: () => void this.changes++,
      leave: (node) => new Promise((left) => void this.leaving.push({ node, left })),
      exclude: () => {},
      onTopology: (leader) => void this.observed.push(leader),
    });
  }

  get names(): string {
    return this.members.places.map((place) => `${place?.name}:${place?.state}`).join(" ");
  }
}

test("a new server is used, and a removed one is drained first", async () => {
  const desk = new Desk();
  desk.says = received("a", "b");
  await desk.members.discover();
  desk.follow();
  desk.says = received("b", "c");
  await eventually(() => desk.leaving.length === 1);
  expect(desk.names).toBe("a:leaving b:member c:member");
  expect(desk.changes).toBe(1);
  expect(desk.leaving[0]?.node).toBe(nodeId(0));
  desk.leaving[0]?.left();
  await eventually(() => desk.names === "a:gone b:member c:member");
  expect(desk.changes).toBe(2);
  await eventually(() => desk.observed.at(-1) === nodeId(1));
  desk.members.stop();
});

test("maintenance mode adds servers but removes none", async () => {
  const desk = new Desk();
  desk.says = received("a", "b");
  await desk.members.discover();
  desk.says = { ...received("b", "c"), isPaused: true };
  await desk.members.discover();
  expect(desk.names).toBe("a:member b:member c:member");
  desk.says = received("b", "c");
  await desk.members.discover();
  expect(desk.names).toBe("a:gone b:member c:member");
});

test("a server that left while pgpool was off is not used at the next start", async () => {
  const desk = new Desk();
  desk.says = received("a", "b");
  await desk.members.discover();
  const later = new Desk(desk.stored);
  later.says = received("b", "c");
  await later.members.discover();
  expect(later.names).toBe("a:gone b:member c:member");
});

test("servers of another cluster are not used, even before others are discovered", async () => {
  const desk = new Desk();
  desk.says = received("a", "b");
  await desk.members.discover();
  expect(new Desk(desk.stored, ["http://b:8008", "http://c:8008"]).names).toBe(desk.names);
  const other = new Desk(desk.stored, ["http://other:8008"]);
  expect(other.names).toBe("");
  expect(other.output).toEqual(["the servers in pgpool_members are not used"]);
});

test("an unresponsive or empty source changes nothing and is logged once", async () => {
  const desk = new Desk();
  desk.says = received("a", "b");
  await desk.members.discover();
  const stored = desk.stored;
  for (const says of [new Error("refused"), new Error("refused"), { members: [] }]) {
    desk.says = says;
    await desk.members.discover();
  }
  expect(desk.names).toBe("a:member b:member");
  expect(desk.output.filter((line) => line.includes("could not query"))).toHaveLength(2);
  // Another pgpool that starts meanwhile uses them, too.
  const later = new Desk(stored);
  await later.members.discover();
  expect(later.names).toBe(desk.names);
});

test("an invalid file is logged, and the servers get new ids", async () => {
  const desk = new Desk("up\nup\n");
  desk.says = received("a");
  await desk.members.discover();
  expect(desk.names).toBe("a:member");
  expect(desk.output[0]).toBe("could not read pgpool_members: servers get new node ids");
});

test("an unwritable file is logged once and retried", async () => {
  const desk = new Desk();
  desk.says = received("a", "b");
  for (const isFull of [true, true, false]) {
    desk.isFull = isFull;
    await desk.members.discover();
  }
  expect(desk.output.filter((line) => line.startsWith("could not write"))).toHaveLength(1);
  expect(new Desk(desk.stored).names).toBe("a:member b:member");
});

test("a stop does not wait for a silent DNS server", async () => {
  const desk = new Desk();
  desk.says = new Promise(() => {});
  const found = desk.members.discover();
  desk.members.stop();
  await found;
}, 5000);
