import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { lsnOf } from "../../../core/cluster/lsn.ts";
import { StandbyProgress } from "../../../proxy/cache/standby_progress.ts";

const standby = nodeId(1);

function stage() {
  const time = { now: 0 };
  return { time, progress: new StandbyProgress(() => time.now) };
}

test("a standby has a change once it has replayed an LSN queried after it", () => {
  const { time, progress } = stage();
  expect(progress.next(standby, 5)).toBe("position");
  progress.notePosition(5, { lsn: 100n, timeline: 1 });
  expect(progress.next(standby, 5)).toBe("replayed");
  progress.noteReplayed(standby, { lsn: 99n, timeline: 1 });
  expect(progress.shows(standby, 5, 0)).toBe(false);
  time.now += 100;
  expect(progress.next(standby, 5)).toBe("replayed");
  progress.noteReplayed(standby, { lsn: 100n, timeline: 1 });
  expect(progress.shows(standby, 5, 0)).toBe(true);
  expect(progress.shows(standby, 6, 0)).toBe(false);
});

test("queries are not repeated immediately", () => {
  const { progress } = stage();
  expect([1, 2].map(() => progress.next(standby, 5))).toEqual(["position", "nothing"]);
});

test("a slow server is not polled endlessly", () => {
  const { time, progress } = stage();
  const ask = () => {
    const asked = progress.next(standby, 5);
    time.now += 100;
    return asked;
  };
  expect(ask()).toBe("position");
  progress.notePosition(0, undefined); // it is in recovery itself
  expect(progress.next(standby, 5)).toBe("nothing");
  time.now += 100;
  expect(ask()).toBe("position");
  progress.notePosition(5, { lsn: 100n, timeline: 1 });
  expect(ask()).toBe("replayed");
  progress.noteReplayed(standby, { lsn: 99n, timeline: 1 });
  expect(progress.next(standby, 5)).toBe("nothing");
});

test("a deferred query does not count as sent", () => {
  const { progress } = stage();
  expect(progress.next(standby, 5, false)).toBe("position");
  expect(progress.next(standby, 5)).toBe("position");
  progress.notePosition(5, { lsn: 100n, timeline: 1 });
  expect(progress.next(standby, 5, false)).toBe("replayed");
  expect(progress.next(standby, 5)).toBe("replayed");
});

test("a restarted standby may have a lower replay LSN", () => {
  const { progress } = stage();
  progress.notePosition(5, { lsn: 100n, timeline: 1 });
  progress.notePosition(6, { lsn: 200n, timeline: 1 });
  progress.noteReplayed(standby, { lsn: 200n, timeline: 1 });
  const since = progress.since({});
  progress.noteReplayed(standby, { lsn: 150n, timeline: 1 });
  expect([5, 6].map((version) => progress.shows(standby, version, since))).toEqual([true, false]);
});

test("a newer connection queries again, since the server may have restarted", () => {
  const { progress } = stage();
  progress.notePosition(5, { lsn: 100n, timeline: 1 });
  progress.noteReplayed(standby, { lsn: 200n, timeline: 1 });
  const since = progress.serial;
  expect(progress.shows(standby, 5, since)).toBe(false);
  progress.noteReplayed(standby, { lsn: 200n, timeline: 1 });
  expect(progress.shows(standby, 5, since)).toBe(true);
});

test("a lagging standby is matched against an earlier LSN", () => {
  const { progress } = stage();
  for (let version = 1; version <= 10; version++)
    progress.notePosition(version, { lsn: BigInt(version * 10), timeline: 1 });
  progress.noteReplayed(standby, { lsn: 45n, timeline: 1 });
  expect([4, 5].map((version) => progress.shows(standby, version, 0))).toEqual([true, false]);
});

test("a far lagging standby serves older changes under any write load", () => {
  const { time, progress } = stage();
  for (; time.now < 600_000; time.now += 50)
    progress.notePosition(time.now, { lsn: BigInt(time.now), timeline: 1 });
  for (const lag of [0, 1_000, 20_000, 300_000]) {
    const replayed = time.now - 50 - lag;
    progress.noteReplayed(standby, { lsn: BigInt(replayed), timeline: 1 });
    const shows = [replayed - lag / 4, replayed + 1].map((at) => progress.shows(standby, at, 0));
    expect([lag, ...shows]).toEqual([lag, true, false]);
  }
});

test("at the end of a segment nothing is missing but the header of the next", () => {
  const { progress } = stage();
  progress.notePosition(5, { lsn: 0x400_0028n, timeline: 1 });
  progress.notePosition(6, { lsn: 0x400_0040n, timeline: 1 });
  progress.noteReplayed(standby, { lsn: 0x400_0000n, timeline: 1 });
  expect([5, 6].map((version) => progress.shows(standby, version, 0))).toEqual([true, false]);
});

test("LSNs are parsed in PostgreSQL's format", () => {
  expect(lsnOf("16/B374D848")).toBe(0x16_b374d848n);
  for (const text of [null, undefined, "", "1", "g/1", "1/2/3"])
    expect(lsnOf(text)).toBeUndefined();
});

test("a standby that reports an older timeline qualifies only by matching the primary repeatedly", () => {
  const { progress } = stage();
  const shown = [1, 2, 3].map((version) => {
    const lsn = BigInt(version * 100);
    progress.notePosition(version, { lsn, timeline: 2 });
    const servers = { following: lsn, stuck: 100n, diverging: lsn + 8n };
    for (const [server, replayed] of Object.entries(servers))
      progress.noteReplayed(server, { lsn: replayed, timeline: 1 });
    return Object.keys(servers).filter((server) => progress.shows(server, 1, 0));
  });
  expect(shown).toEqual([[], [], ["following"]]);
});

test("a new timeline of the primary invalidates earlier positions, even higher ones", () => {
  const { progress } = stage();
  progress.notePosition(1, { lsn: 500n, timeline: 1 });
  progress.noteReplayed(standby, { lsn: 500n, timeline: 1 });
  progress.notePosition(2, { lsn: 100n, timeline: 2 });
  expect(progress.shows(standby, 1, 0)).toBe(false);
  progress.noteReplayed(standby, { lsn: 100n, timeline: 2 });
  expect(progress.shows(standby, 2, 0)).toBe(true);
});
