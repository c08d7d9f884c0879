import { expect, test } from "bun:test";
import { WalHangDetector } from "../../../../core/failover/primary/wal_hang.ts";

/** The seconds at which a hang is reported, given one sample a second. */
function hungAt(sampleAt: (second: number) => [lsn: number, isWritingWal: boolean]): number[] {
  const detector = new WalHangDetector();
  return [...Array(10).keys()].filter((second) => {
    const [lsn, isWritingWal] = sampleAt(second);
    return detector.update({ lsn: BigInt(lsn), isWritingWal }, second * 1000);
  });
}

test("a write that hangs is reported until the position advances", () =>
  expect(hungAt((second) => [second < 8 ? 1 : 2, second >= 1])).toEqual([6, 7]));

test("an idle server is not reported", () => expect(hungAt(() => [1, false])).toEqual([]));

test("a busy server is not reported", () => expect(hungAt((second) => [second, true])).toEqual([]));

test("a sample without a write restarts the timeout", () =>
  expect(hungAt((second) => [1, second !== 3])).toEqual([9]));
