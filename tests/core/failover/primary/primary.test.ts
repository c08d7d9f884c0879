import { describe, expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { type RoleReport, selectPrimary } from "../../../../core/failover/primary/primary.ts";

/** `p` a primary, `p3` one on timeline 3, `s` a standby, `s2` one that streams from node 2, `-` no answer. */
function responsesOf(text: string): readonly RoleReport[] {
  return text.split(" ").flatMap((word, id): RoleReport[] => {
    if (word === "-") return [];
    const number = word.length > 1 ? Number(word[1]) : undefined;
    const node = nodeId(id);
    if (word[0] === "s") {
      return [
        { node, inRecovery: true, streamsFrom: number === undefined ? number : nodeId(number) },
      ];
    }
    const lineage = number === undefined ? number : { systemIdentifier: "1", timeline: number };
    return [{ node, inRecovery: false, lineage }];
  });
}

type Options = { readonly always?: number; readonly detach?: boolean; readonly present?: number };

function judged(text: string, { always, detach = false, present }: Options) {
  const { primary, invalid } = selectPrimary(responsesOf(text), {
    alwaysPrimary: always === undefined ? undefined : nodeId(always),
    detachFalsePrimary: detach,
    current: present === undefined ? undefined : nodeId(present),
  });
  return [primary as number | undefined, [...invalid] as number[]] as const;
}

describe("the primary is", () => {
  const rows: readonly [string, string, Options, number | undefined, readonly number[]][] = [
    ["the node that is not in recovery", "s p", {}, 1, []],
    ["nobody among standbys", "s s", {}, undefined, []],
    ["nobody when nobody answers", "- -", {}, undefined, []],
    ["the highest of several beside standbys", "p p s", {}, 1, []],
    ["the lowest of several without standbys", "p p p", {}, 0, []],
    [
      "the lowest, the others false, with detach_false_primary",
      "p p p",
      { detach: true },
      0,
      [1, 2],
    ],
    ["the one that always is, whatever it says", "p s", { always: 1 }, 1, []],
    ["the one that always is, though it is silent", "- - -", { always: 2 }, 2, []],
    ["the one that all standbys stream from", "p p s0 s0", { detach: true }, 0, [1]],
    ["not judged where standbys stream from both", "p p s0 s1", { detach: true }, 1, []],
    ["not judged where a standby does not stream", "p p s0 s", { detach: true }, 1, []],
    ["the owner, though it has the lower id", "p p s0", { detach: true }, 0, [1]],
    ["the present one where several fit", "p p s", { present: 0 }, 0, []],
    ["the present one without standbys too", "p p", { present: 1, detach: true }, 1, [0]],
    ["another where the present one is a standby", "s p s", { present: 0 }, 1, []],
    ["the one that was promoted last", "p1 p2 s", { present: 0 }, 1, []],
    ["the one that was promoted last, without standbys", "p2 p1", { present: 1 }, 0, []],
    ["the present one of the same timeline", "p2 p2 p1", { present: 1 }, 1, []],
    ["not a promoted one that owns no standby", "p1 p2 s0", { present: 0, detach: true }, 0, [1]],
    [
      "the present one of two, the promoted one false",
      "p1 p2",
      { present: 0, detach: true },
      0,
      [1],
    ],
    [
      "the present one where standbys follow both",
      "p1 p2 s0 s1",
      { present: 0, detach: true },
      0,
      [],
    ],
    ["the newest at the start", "p2 p1", { detach: true }, 0, [1]],
    ["not the present one when it is false", "p p s1", { present: 0, detach: true }, 1, [0]],
  ];
  test.each(rows)("%s", (_, text, options, primary, invalid) => {
    expect(judged(text, options)).toEqual([primary, [...invalid]]);
  });
});
