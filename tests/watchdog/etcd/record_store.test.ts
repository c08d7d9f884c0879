import { expect, test } from "bun:test";
import {
  formatSynchronousRecord,
  parseSynchronousRecord,
} from "../../../core/failover/synchronous/synchronous_record.ts";
import { EtcdRecordStore } from "../../../watchdog/etcd/record_store.ts";
import { type Contents, KEYS, type StoreRequest } from "../../../watchdog/etcd/store.ts";

const recordOf = (standbys: readonly string[], timeline = 1) =>
  formatSynchronousRecord({ primary: "a", systemIdentifier: "7", timeline, standbys, lsn: 1n });

class Etcd {
  /** Assigning an earlier value restores a snapshot. */
  contents: Contents = { revision: 1, entries: [{ key: KEYS.leader, value: "", modified: 1 }] };

  get record() {
    const entry = this.contents.entries.find(({ key }) => key === KEYS.synchronous);
    return parseSynchronousRecord(entry?.value ?? "");
  }

  put(key: string, value: string): void {
    const revision = this.contents.revision + 1;
    const others = this.contents.entries.filter((each) => each.key !== key);
    this.contents = { revision, entries: [...others, { key, value, modified: revision }] };
  }

  async send(request: StoreRequest) {
    if (request.kind !== "write") throw new Error(`unexpected request: ${request.kind}`);
    const isDone = request.conditions.every(
      ({ key, modified }) =>
        (this.contents.entries.find((each) => each.key === key)?.modified ?? 0) === modified,
    );
    for (const change of request.changes)
      if (isDone && change.kind === "put") this.put(change.key, change.value);
    return { kind: "written", isDone, contents: this.contents } as const;
  }
}

function setUp() {
  const etcd = new Etcd();
  const storeOf = (revision: number | undefined) =>
    new EtcdRecordStore({
      client: etcd,
      leaderRevision: () => revision,
      file: undefined,
      log: { write() {} },
    });
  const [leader, follower] = [storeOf(1), storeOf(undefined)];
  const write = async (text: string) => (await leader.read()).replace(text);
  return { etcd, leader, follower, write };
}

test("the leader does not trust a restored record", async () => {
  const { etcd, leader, write } = setUp();
  await write(recordOf(["b"]));
  const snapshot = etcd.contents;
  await write(recordOf(["c"], 2));
  etcd.contents = snapshot;
  expect((await leader.read()).text).toBe(recordOf([], 2));
  await write(recordOf(["c"], 2));
  expect(parseSynchronousRecord((await leader.read()).text)?.standbys).toEqual(["c"]);
});

test.each(["0.5", "0.6"])("a follower invalidates a restored record of %s", async (version) => {
  const { etcd, follower, write } = setUp();
  const put = async (text: string) =>
    version === "0.5" ? etcd.put(KEYS.synchronous, text) : await write(text);
  await put(recordOf(["b", "c"]));
  const snapshot = etcd.contents;
  for (let writes = 0; writes < 5; writes++) await put(recordOf(["c"]));
  await follower.observe(etcd.contents);
  etcd.contents = snapshot;
  await follower.observe(etcd.contents);
  expect(etcd.record?.standbys).toEqual([]);
  await put(recordOf(["c"]));
  await follower.observe(etcd.contents);
  expect(etcd.record?.standbys).toEqual(["c"]);
});

test("a late response, a leader of 0.5 and an emptied etcd invalidate nothing", async () => {
  const { etcd, follower, write } = setUp();
  const empty = etcd.contents;
  const expectKept = async (contents: Contents, standbys: readonly string[] | undefined) => {
    await follower.observe(contents);
    expect(etcd.record?.standbys).toEqual(standbys);
  };
  await write(recordOf(["b"]));
  const late = etcd.contents;
  await write(recordOf(["c"]));
  await expectKept(etcd.contents, ["c"]);
  await expectKept(late, ["c"]);
  etcd.put(KEYS.synchronous, recordOf(["d"]));
  await expectKept(etcd.contents, ["d"]);
  await write(recordOf(["e"]));
  await expectKept(etcd.contents, ["e"]);
  etcd.contents = empty;
  await expectKept(etcd.contents, undefined);
  await write(recordOf(["f"]));
  await expectKept(etcd.contents, ["f"]);
});

test("a discarded record stays discarded after a restore", async () => {
  const { etcd, leader, write } = setUp();
  await write(recordOf(["b"]));
  const snapshot = etcd.contents;
  await write(recordOf([]));
  await write("");
  etcd.contents = snapshot;
  await leader.observe(etcd.contents);
  const repaired = etcd.contents;
  expect(etcd.record).toBeUndefined();
  await leader.observe(repaired);
  expect(etcd.contents).toBe(repaired);
});

test("a later timeline replaces a version from a clock that was ahead", async () => {
  const { etcd, follower, write } = setUp();
  const empty = etcd.contents;
  const serial = Date.now() + 600_000;
  etcd.put(KEYS.synchronous, JSON.stringify({ ...JSON.parse(recordOf(["b"])), serial }));
  await follower.observe(etcd.contents);
  etcd.contents = empty;
  await write(recordOf(["b", "c"], 2));
  const snapshot = etcd.contents;
  await follower.observe(etcd.contents);
  expect(etcd.record).toMatchObject({ timeline: 2, standbys: ["b", "c"] });

  await write(recordOf(["c"], 2));
  await follower.observe(etcd.contents);
  etcd.contents = snapshot;
  await follower.observe(etcd.contents);
  expect(etcd.record).toMatchObject({ timeline: 2, standbys: [] });
});

test("the leader can record a restored primary on an earlier timeline", async () => {
  const { etcd, leader, follower, write } = setUp();
  await write(recordOf(["b"], 2));
  const late = etcd.contents;
  await write(recordOf(["c"]));
  for (const contents of [late, etcd.contents, late, etcd.contents])
    for (const store of [leader, follower]) await store.observe(contents);
  expect(etcd.record).toMatchObject({ timeline: 1, standbys: ["c"] });
});
