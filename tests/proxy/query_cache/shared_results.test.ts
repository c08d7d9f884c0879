/**
 * Several pgpools on a shared store that can be slow, lossy, unavailable or modified externally.
 */
import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { VersionedDependency } from "../../../proxy/query_cache/cached_database.ts";
import { SharedResults } from "../../../proxy/query_cache/shared_results.ts";
import type { SharedStore } from "../../../proxy/query_cache/shared_store.ts";
import { eventually } from "../../cluster/harness/machine.ts";
import { collisions } from "../../collisions.ts";
import { randomOf } from "../../random.ts";

class Memory implements SharedStore {
  readonly values = new Map<string, Uint8Array>();
  isAway = false;
  largest = 1_000_000;
  async #answer<T>(work: () => T): Promise<T> {
    if (this.isAway) throw new Error("memcached is away");
    const result = work();
    await Promise.resolve();
    return result;
  }
  get(key: string) {
    return this.#answer(() => this.values.get(key));
  }
  set(key: string, value: Uint8Array) {
    return this.#answer(() => {
      if (value.length > this.largest) return false;
      this.values.set(key, value.slice());
      return true;
    });
  }
  count(key: string, by: 1 | -1) {
    return this.#answer(() => {
      const before = Number(Buffer.from(this.values.get(key) ?? "0").toString());
      this.values.set(key, Buffer.from(String(Math.max(0, before + by))));
    });
  }
  delete(key: string) {
    return this.#answer(() => void this.values.delete(key));
  }
}

class Pooler {
  readonly shared: SharedResults;
  readonly changed: string[] = [];
  readonly lost: string[] = [];
  readonly tasks: (() => void)[] = [];
  now = 1_000_000;
  readonly t = new VersionedDependency("t");
  readonly u = new VersionedDependency("u");
  readonly all = new VersionedDependency("");

  constructor(memory: SharedStore, seed: number, secret = "") {
    const random = randomOf(seed);
    this.shared = new SharedResults({
      client: memory,
      secret,
      randomBytes: (size) => Uint8Array.from({ length: size }, () => Math.floor(random() * 256)),
      expireSeconds: 0,
      onChanged: ({ path }) => this.changed.push(path),
      onLost: (why) => this.lost.push(why),
      onConnected: () => {},
      after: (_, task) => this.tasks.push(task),
      clock: () => this.now,
    });
  }

  static async started(memory: SharedStore, seed: number, secret?: string): Promise<Pooler> {
    const proxy = new Pooler(memory, seed, secret);
    await proxy.shared.begin(false);
    return proxy;
  }

  async keep(key: string, value: number, on = [this.all, this.t]): Promise<boolean> {
    const found = await this.shared.fetch(key, on);
    if (found.kind !== "miss") return false;
    await this.shared.store(key, on, found.stamps, Uint8Array.of(value));
    return true;
  }

  /** The value that is kept, or what there is in its place. */
  async look(key: string, on = [this.all, this.t]): Promise<number | string> {
    const found = await this.shared.fetch(key, on);
    return found.kind === "hit" ? (found.bytes[0] ?? -1) : found.kind;
  }

  write(target = this.t): Promise<readonly VersionedDependency[]> {
    return this.shared.registerWriter([this.all], () => [target]);
  }
}

const pair = async (memory = new Memory()) => ({
  memory,
  a: await Pooler.started(memory, 1),
  b: await Pooler.started(memory, 2),
});

test("results are shared, and a write by either pgpool invalidates them", async () => {
  const { a, b } = await pair();
  await a.keep("q", 7);
  expect(await b.look("q")).toBe(7);
  const counted = await b.write();
  expect([await a.look("q"), await b.look("q")]).toEqual(["none", "none"]);
  await b.shared.unregisterWriter(counted);
  expect(await a.look("q")).toBe("miss");
  expect(a.changed).toContain("t");
  await a.keep("q", 8);
  expect(await b.look("q")).toBe(8);
});

test.each(collisions)("queries with the same %s have separate results", async (_, one, other) => {
  const { a, b } = await pair();
  await a.keep(one, 1);
  expect(await b.look(other)).toBe("miss");
  await b.keep(other, 2);
  expect([await a.look(one), await a.look(other)]).toEqual([1, 2]);
});

test("a result is not cached if its dependencies have changed", async () => {
  const { a, b } = await pair();
  const found = await a.shared.fetch("q", [a.all, a.t]);
  if (found.kind !== "miss") throw new Error("it was not there before");
  await b.shared.unregisterWriter(await b.write());
  await a.shared.store("q", [a.all, a.t], found.stamps, Uint8Array.of(1));
  expect(await a.look("q")).toBe("miss");
});

test("a result is not used while one of two writers is still active", async () => {
  const { a, b } = await pair();
  await a.keep("q", 1);
  const [first, second] = [await a.write(), await b.write()];
  await a.shared.unregisterWriter(first);
  expect(await a.look("q")).toBe("none");
  await b.shared.unregisterWriter(second);
  expect(await a.look("q")).toBe("miss");
});

test("a result is not used if its writer unregisters during the lookup", async () => {
  const { memory, a, b } = await pair();
  await a.look("q", [a.t]);
  const counted = await b.write();
  // A new counter takes two round trips, so a result can be stored under the writer's first stamp.
  const counters = [...memory.values].filter(([key]) => key.startsWith("pgpool:w:"));
  for (const [key] of counters) memory.values.delete(key);
  expect(await a.keep("q", 1, [a.t])).toBe(true);
  for (const [key, value] of counters) memory.values.set(key, value);

  // The write has committed. Its writer unregisters between the reads of the stamp and the counter.
  const get = memory.get.bind(memory);
  let reads = 0;
  memory.get = async (key) => {
    if (/^pgpool:[sw]:/.test(key) && ++reads === 2) await b.shared.unregisterWriter(counted);
    return await get(key);
  };
  expect(await a.look("q", [a.t])).not.toBe(1);
});

describe("is not served:", () => {
  const spoil: [string, (value: Uint8Array, other: Uint8Array) => Uint8Array][] = [
    ["what is cut short", (value) => value.slice(0, -1)],
    ["what is longer", (value) => Buffer.concat([value, Uint8Array.of(0)])],
    [
      "a changed byte",
      (value) => value.map((byte, i) => (i === value.length - 1 ? byte ^ 1 : byte)),
    ],
    ["another result", (_, other) => other],
    ["nothing at all", () => new Uint8Array(0)],
    ["somebody else's bytes", () => Buffer.from("O:8:stdClass:0:{}")],
  ];
  test.each(spoil)("%s", async (_, change) => {
    const { memory, a } = await pair();
    await a.keep("q", 1);
    await a.keep("r", 2);
    const keys = [...memory.values.keys()].filter((key) => key.startsWith("pgpool:r:"));
    const [first, second] = keys.map((key) => memory.values.get(key) as Uint8Array);
    memory.values.set(keys[0] as string, change(first as Uint8Array, second as Uint8Array));
    expect(await a.look("q")).toBe("miss");
    expect(await a.look("r")).toBe(2);
  });

  test("an entry stored with another secret", async () => {
    const memory = new Memory();
    const mine = await Pooler.started(memory, 1, "secret");
    const other = await Pooler.started(memory, 2, "another");
    await mine.keep("q", 1);
    expect(await other.look("q")).toBe("miss");
  });
});

test("a result rejected by memcached is not an outage", async () => {
  const { memory, a } = await pair();
  memory.largest = 100;
  await a.keep("q", 1);
  await a.shared.store("q", [], [], new Uint8Array(1000));
  expect([a.shared.isReady, a.lost]).toEqual([true, []]);
});

test("no pgpool reuses entries from before an outage", async () => {
  const { memory, a, b } = await pair();
  await a.keep("q", 1);
  memory.isAway = true;
  expect(await a.look("q")).toBe("none");
  expect([a.shared.isReady, a.lost]).toEqual([false, ["memcached is away"]]);
  expect(await a.write()).toEqual([]); // and so nobody hears of this write
  memory.isAway = false;
  for (const task of a.tasks.splice(0)) task();
  await eventually(() => a.shared.isReady);
  expect(await a.look("q")).toBe("none"); // others may not have found it again
  for (const task of a.tasks.splice(0)) task();
  expect(await a.look("q")).toBe("miss");
  expect(await b.look("q")).not.toBe(1);
});

test("writes before the first connection to memcached invalidate shared entries", async () => {
  const { memory, b } = await pair();
  await b.keep("q", 1);
  memory.isAway = true;
  const late = new Pooler(memory, 3);
  await late.shared.begin(false);
  expect(await late.write()).toEqual([]);
  memory.isAway = false;
  for (const task of late.tasks.splice(0)) task();
  await eventually(() => late.shared.isReady);
  expect([await late.look("q"), await b.look("q")]).not.toContain(1);
});

test("writes before reconnecting to memcached cause no stale reads", async () => {
  const { memory, a, b } = await pair();
  memory.isAway = true;
  expect([await a.look("q"), await b.look("q")]).toEqual(["none", "none"]);
  memory.isAway = false;
  for (const task of a.tasks.splice(0)) task();
  await eventually(() => a.shared.isReady);
  expect(await a.keep("q", 1)).toBe(false);
  await b.shared.unregisterWriter(await b.write());
  expect(await a.look("q")).not.toBe(1);
});

test("a starting pgpool reuses entries unless asked to clear them", async () => {
  const { memory, a } = await pair();
  await a.keep("q", 1);
  expect(await (await Pooler.started(memory, 3)).look("q")).toBe(1);
  const again = new Pooler(memory, 4);
  await again.shared.begin(true);
  expect(await again.look("q")).toBe("miss");
  expect(await a.look("q")).not.toBe(1);
});

test("pcp_invalidate_query_cache also clears abandoned writers", async () => {
  const { a, b } = await pair();
  await a.write();
  expect(await b.look("q")).toBe("none");
  await b.shared.clear();
  expect(await b.look("q")).toBe("miss");
});

test("a killed writer expires soon, an active one does not", async () => {
  const { memory, a, b } = await pair();
  await a.write(a.t); // and is killed: none of its tasks runs any more
  const counted = await b.write(b.u);
  const late = await Pooler.started(memory, 5);
  for (let seconds = 0; seconds < 60; seconds += 5) {
    for (const pooler of [b, late]) pooler.now += 5000;
    late.now = b.now + 5000; // clocks differ
    for (const task of b.tasks.splice(0)) task();
    await eventually(() => b.tasks.length > 0);
    expect(await late.look("q", [late.all, late.u])).toBe("none");
  }
  expect(await late.look("r")).toBe("miss");
  await b.shared.unregisterWriter(counted);
  expect(await late.look("q", [late.all, late.u])).toBe("miss");
});

test("evictions never cause stale reads", async () => {
  const step = fc.record({
    who: fc.nat(1),
    what: fc.constantFrom("read", "read", "read", "write", "begin", "end", "evict"),
    which: fc.nat(50),
    table: fc.constantFrom("t" as const, "u" as const),
  });
  await fc.assert(
    fc.property(fc.array(step, { maxLength: 60, size: "max" }), async (steps) => {
      const { memory, a, b } = await pair();
      const truth = { t: 0, u: 0 };
      const open: { readonly who: Pooler; readonly counted: readonly VersionedDependency[] }[] = [];
      for (const { who, what, which, table } of steps) {
        const proxy = who === 0 ? a : b;
        const on = [proxy.all, proxy[table]];
        if (what === "read") {
          const found = await proxy.shared.fetch(table, on);
          if (found.kind === "hit") expect(found.bytes[0]).toBe(truth[table]);
          if (found.kind === "miss") {
            await proxy.shared.store(table, on, found.stamps, Uint8Array.of(truth[table]));
          }
        } else if (what === "write") {
          const counted = await proxy.write(proxy[table]);
          truth[table]++;
          await proxy.shared.unregisterWriter(counted);
        } else if (what === "begin") {
          open.push({ who: proxy, counted: await proxy.write(proxy[table]) });
          truth[table]++;
        } else if (what === "end") {
          const writer = open.shift();
          if (writer !== undefined) await writer.who.shared.unregisterWriter(writer.counted);
        } else {
          const keys = [...memory.values.keys()].filter((key) => !key.startsWith("pgpool:w:"));
          const key = keys[which % Math.max(1, keys.length)];
          if (key !== undefined) memory.values.delete(key);
        }
      }
    }),
    { seed: 20_261_129, numRuns: 300 },
  );
});
