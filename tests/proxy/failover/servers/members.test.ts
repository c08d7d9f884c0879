import { expect, test } from "bun:test";
import type { Log } from "../../../../core/base/ports.ts";
import { type NodeId, nodeId } from "../../../../core/base/state.ts";
import type { Topology } from "../../../../core/failover/servers/patroni.ts";
import { Members } from "../../../../proxy/failover/servers/members.ts";
import { eventually } from "../../../cluster/harness/machine.ts";

const received = (...names: readonly string[]): Topology => ({
  members: names.map((name) => ({ name, host: `h-${name}`, port: 5432 })),
  leader: names[0],
});

/** A member source that the test controls. Records the resulting commands. */
class MembersFixture {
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
  const fixture = new MembersFixture();
  fixture.says = received("a", "b");
  await fixture.members.discover();
  fixture.follow();
  fixture.says = received("b", "c");
  await eventually(() => fixture.leaving.length === 1);
  expect(fixture.names).toBe("a:leaving b:member c:member");
  expect(fixture.changes).toBe(1);
  expect(fixture.leaving[0]?.node).toBe(nodeId(0));
  fixture.leaving[0]?.left();
  await eventually(() => fixture.names === "a:gone b:member c:member");
  expect(fixture.changes).toBe(2);
  await eventually(() => fixture.observed.at(-1) === nodeId(1));
  fixture.members.stop();
});

test("maintenance mode adds servers but removes none", async () => {
  const fixture = new MembersFixture();
  fixture.says = received("a", "b");
  await fixture.members.discover();
  fixture.says = { ...received("b", "c"), isPaused: true };
  await fixture.members.discover();
  expect(fixture.names).toBe("a:member b:member c:member");
  fixture.says = received("b", "c");
  await fixture.members.discover();
  expect(fixture.names).toBe("a:gone b:member c:member");
});

test("a server that left while pgpool was off is not used at the next start", async () => {
  const fixture = new MembersFixture();
  fixture.says = received("a", "b");
  await fixture.members.discover();
  const later = new MembersFixture(fixture.stored);
  later.says = received("b", "c");
  await later.members.discover();
  expect(later.names).toBe("a:gone b:member c:member");
});

test("servers of another cluster are not used, even before others are discovered", async () => {
  const fixture = new MembersFixture();
  fixture.says = received("a", "b");
  await fixture.members.discover();
  expect(new MembersFixture(fixture.stored, ["http://b:8008", "http://c:8008"]).names).toBe(
    fixture.names,
  );
  const other = new MembersFixture(fixture.stored, ["http://other:8008"]);
  expect(other.names).toBe("");
  expect(other.output).toEqual(["the servers in pgpool_members are not used"]);
});

test("an unresponsive or empty source changes nothing and is logged once", async () => {
  const fixture = new MembersFixture();
  fixture.says = received("a", "b");
  await fixture.members.discover();
  const stored = fixture.stored;
  for (const says of [new Error("refused"), new Error("refused"), { members: [] }]) {
    fixture.says = says;
    await fixture.members.discover();
  }
  expect(fixture.names).toBe("a:member b:member");
  expect(fixture.output.filter((line) => line.includes("could not query"))).toHaveLength(2);
  // Another pgpool that starts meanwhile uses them, too.
  const later = new MembersFixture(stored);
  await later.members.discover();
  expect(later.names).toBe(fixture.names);
});

test("an invalid file is logged, and the servers get new ids", async () => {
  const fixture = new MembersFixture("up\nup\n");
  fixture.says = received("a");
  await fixture.members.discover();
  expect(fixture.names).toBe("a:member");
  expect(fixture.output[0]).toBe("could not read pgpool_members: servers get new node ids");
});

test("an unwritable file is logged once and retried", async () => {
  const fixture = new MembersFixture();
  fixture.says = received("a", "b");
  for (const isFull of [true, true, false]) {
    fixture.isFull = isFull;
    await fixture.members.discover();
  }
  expect(fixture.output.filter((line) => line.startsWith("could not write"))).toHaveLength(1);
  expect(new MembersFixture(fixture.stored).names).toBe("a:member b:member");
});

test("a stop does not wait for a silent DNS server", async () => {
  const fixture = new MembersFixture();
  fixture.says = new Promise(() => {});
  const found = fixture.members.discover();
  fixture.members.stop();
  await found;
}, 5000);
