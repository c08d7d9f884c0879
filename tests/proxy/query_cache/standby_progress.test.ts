import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { parseLsn } from "../../../core/failover/servers/lsn.ts";
import { parseProgress } from "../../../proxy/query_cache/cache_lookups.ts";
import { StandbyProgress } from "../../../proxy/query_cache/standby_progress.ts";

const standby = nodeId(1);

function fixture() {
  const time = { now: 0 };
  return { time, progress: new StandbyProgress(() => time.now) };
}

test("a standby has a change once it has replayed an LSN queried after it", () => {
  const { time, progress } = fixture();
  expect(progress.nextQuery(standby, 5)).toBe("position");
  progress.recordPosition(5, { lsn: 100n, timeline: 1 });
  expect(progress.nextQuery(standby, 5)).toBe("replayed");
  progress.recordReplayed(standby, { lsn: 99n, timeline: 1 });
  expect(progress.hasReplayed(standby, 5, 0)).toBe(false);
  time.now += 100;
  expect(progress.nextQuery(standby, 5)).toBe("replayed");
  progress.recordReplayed(standby, { lsn: 100n, timeline: 1 });
  expect(progress.hasReplayed(standby, 5, 0)).toBe(true);
  expect(progress.hasReplayed(standby, 6, 0)).toBe(false);
});

test.each([
  ["has no commit", "0/64 1 700", "0/50 1 700", true],
  ["may have a commit", "0/64 1 700", "0/50 1 699", false],
  ["is seen from an old snapshot", "0/64 1", "0/50 1 700", false],
  ["is on another timeline", "0/64 2 700", "0/50 1 700", false],
])("WAL that the standby lacks and that %s", (_, primary, replayed, isCurrent) => {
  const { progress } = fixture();
  progress.recordPosition(5, parseProgress(primary));
  progress.recordReplayed(standby, parseProgress(replayed));
  expect(progress.hasReplayed(standby, 5, 0)).toBe(isCurrent);
});

test("queries are not repeated immediately", () => {
  const { progress } = fixture();
  expect([1, 2].map(() => progress.nextQuery(standby, 5))).toEqual(["position", "nothing"]);
});

test("a slow server is not polled endlessly", () => {
  const { time, progress } = fixture();
  const ask = () => {
    const requested = progress.nextQuery(standby, 5);
    time.now += 100;
    return requested;
  };
  expect(ask()).toBe("position");
  progress.recordPosition(0, undefined); // it is in recovery itself
  expect(progress.nextQuery(standby, 5)).toBe("nothing");
  time.now += 100;
  expect(ask()).toBe("position");
  progress.recordPosition(5, { lsn: 100n, timeline: 1 });
  expect(ask()).toBe("replayed");
  progress.recordReplayed(standby, { lsn: 99n, timeline: 1 });
  expect(progress.nextQuery(standby, 5)).toBe("nothing");
});

test("a restarted standby may have a lower replay LSN", () => {
  const { progress } = fixture();
  progress.recordPosition(5, { lsn: 100n, timeline: 1 });
  progress.recordPosition(6, { lsn: 200n, timeline: 1 });
  progress.recordReplayed(standby, { lsn: 200n, timeline: 1 });
  const since = progress.since({});
  progress.recordReplayed(standby, { lsn: 150n, timeline: 1 });
  expect([5, 6].map((version) => progress.hasReplayed(standby, version, since))).toEqual([
    true,
    false,
  ]);
});

test("a newer connection queries again, since the server may have restarted", () => {
  const { progress } = fixture();
  progress.recordPosition(5, { lsn: 100n, timeline: 1 });
  progress.recordReplayed(standby, { lsn: 200n, timeline: 1 });
  const since = progress.since({});
  expect(progress.hasReplayed(standby, 5, since)).toBe(false);
  progress.recordReplayed(standby, { lsn: 200n, timeline: 1 });
  expect(progress.hasReplayed(standby, 5, since)).toBe(true);
});

test("a lagging standby is matched against an earlier LSN", () => {
  const { progress } = fixture();
  for (let version = 1; version <= 10; version++)
    progress.recordPosition(version, { lsn: BigInt(version * 10), timeline: 1 });
  progress.recordReplayed(standby, { lsn: 45n, timeline: 1 });
  expect([4, 5].map((version) => progress.hasReplayed(standby, version, 0))).toEqual([true, false]);
});

test("a far lagging standby serves older changes under any write load", () => {
  const { time, progress } = fixture();
  for (; time.now < 600_000; time.now += 50)
    progress.recordPosition(time.now, { lsn: BigInt(time.now), timeline: 1 });
  for (const lag of [0, 1_000, 20_000, 300_000]) {
    const replayed = time.now - 50 - lag;
    progress.recordReplayed(standby, { lsn: BigInt(replayed), timeline: 1 });
    const shows = [replayed - lag / 4, replayed + 1].map((at) =>
      progress.hasReplayed(standby, at, 0),
    );
    expect([lag, ...shows]).toEqual([lag, true, false]);
  }
});

test("at the end of a segment nothing is missing but the header of the next", () => {
  const { progress } = fixture();
  progress.recordPosition(5, { lsn: 0x400_0028n, timeline: 1 });
  progress.recordPosition(6, { lsn: 0x400_0040n, timeline: 1 });
  progress.recordReplayed(standby, { lsn: 0x400_0000n, timeline: 1 });
  expect([5, 6].map((version) => progress.hasReplayed(standby, version, 0))).toEqual([true, false]);
});

test("LSNs are parsed in PostgreSQL's format", () => {
  expect(parseLsn("16/B374D848")).toBe(0x16_b374d848n);
  for (const text of [null, undefined, "", "1", "g/1", "1/2/3"])
    expect(parseLsn(text)).toBeUndefined();
});

test("a standby that reports an older timeline qualifies only by matching the primary repeatedly", () => {
  const { progress } = fixture();
  const shown = [1, 2, 3].map((version) => {
    const lsn = BigInt(version * 100);
    progress.recordPosition(version, { lsn, timeline: 2 });
    const servers = { following: lsn, stuck: 100n, diverging: lsn + 8n };
    for (const [server, replayed] of Object.entries(servers))
      progress.recordReplayed(server, { lsn: replayed, timeline: 1 });
    return Object.keys(servers).filter((server) => progress.hasReplayed(server, 1, 0));
  });
  expect(shown).toEqual([[], [], ["following"]]);
});

test("a new timeline of the primary invalidates earlier positions, even higher ones", () => {
  const { progress } = fixture();
  progress.recordPosition(1, { lsn: 500n, timeline: 1 });
  progress.recordReplayed(standby, { lsn: 500n, timeline: 1 });
  progress.recordPosition(2, { lsn: 100n, timeline: 2 });
  expect(progress.hasReplayed(standby, 1, 0)).toBe(false);
  progress.recordReplayed(standby, { lsn: 100n, timeline: 2 });
  expect(progress.hasReplayed(standby, 2, 0)).toBe(true);
});
