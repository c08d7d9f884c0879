/** How many idle connections a pgpool closes on a full server. */
import { expect, test } from "bun:test";
import { releaseCounts } from "../../../../proxy/pool/shared/connections/server_headroom.ts";

test.each([
  ["a tenth of a full limit is freed", 100, 100, 50, 1, 10],
  ["a nearly full limit needs no last connection", 100, 95, 50, 0, 5],
  ["enough room closes nothing", 100, 90, 50, 0, 0],
  ["a small limit frees one", 3, 3, 3, 1, 1],
  ["one connection remains", 100, 100, 3, 1, 2],
  ["the only connection remains", 1, 1, 1, 0, 0],
  ["nothing is closed if that makes no room", 0, 5, 5, 0, 0],
])("%s", (_, allowed, used, own, needed, spare) => {
  expect(releaseCounts({ allowed, used }, own)).toEqual({ needed, spare });
});
