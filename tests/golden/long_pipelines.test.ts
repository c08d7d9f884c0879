/**
 * After an error the server skips to the Sync, and the session discards the pending responses.
 * Quadratic work here would block every client.
 */
import { expect, test } from "bun:test";
import type { ClusteringMode } from "../../core/base/state.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture } from "./fixture.ts";

const repeated = 100_000;

/** The type of each message. */
function typesOf(bytes: Uint8Array): string {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  let types = "";
  for (let at = 0; at < bytes.length; at += 1 + view.getUint32(at + 1)) {
    types += String.fromCharCode(view.getUint8(at));
  }
  return types;
}

const messages = (line: string) => line.split(" | ").map(messageOf);

test.each<readonly [ClusteringMode, string]>([
  ["streaming_replication", 'P "" SELECT 1 | B "" "" | E ""'],
  ["streaming_replication", 'P "s" SELECT 1 | B "p" "s" | E "p" | C P "p" | C S "s"'],
  ["native_replication", 'P "" SELECT 1 | B "" "" | E ""'],
])(
  "%s: %s, a hundred thousand times after an error",
  (mode, line) => {
    const fixture = new Fixture({ nodes: 2, mode });
    const answered = (bytes: Uint8Array) => {
      const before = fixture.seen.length;
      fixture.send(bytes);
      fixture.settle();
      return typesOf(fixture.seen.subarray(before));
    };
    expect(answered(concat(messages('P "" SELECT 1 | P "s" SELECT 1 | S')))).toBe("11Z");
    const many = concat(messages(line));
    const pipeline = new Uint8Array(many.length * repeated);
    for (let i = 0; i < repeated; i++) pipeline.set(many, i * many.length);
    expect(
      answered(
        concat([messageOf('P "bad" SELECT nothing FROM nowhere'), pipeline, messageOf("S")]),
      ),
    ).toBe("EZ");
    // What was there before is there still.
    expect(answered(concat(messages('B "" "s" | E "" | S')))).toBe("2DCZ");
  },
  60_000,
);

test.each([
  ["reads", 'P "" SELECT 1'],
  ["writes behind a BEGIN", 'P "" BEGIN | B "" "" | E "" | P "" INSERT INTO t VALUES (1)'],
])("the client is not read while the responses to very many %s are pending", (_, first) => {
  const fixture = new Fixture({ nodes: 2, mode: "streaming_replication" });
  const thousand = concat(Array(1000).fill(concat(messages('B "" "" | E ""'))));
  fixture.send(concat(messages(first)));
  fixture.send(thousand);
  fixture.settle();
  for (let count = 0; count < 8; count++) fixture.send(thousand);
  expect(fixture.client.paused).toBe(false);
  fixture.send(thousand);
  expect(fixture.client.paused).toBe(true);
  fixture.settle();
  expect(fixture.client.paused).toBe(false);
  expect(typesOf(fixture.seen).replaceAll(/[^2]/g, "").length).toBeGreaterThanOrEqual(10_000);
});
