import { expect, test } from "bun:test";
import { ChangingSet } from "../../../proxy/util/changing_set.ts";
import { rngOf } from "../../random.ts";

const membersOf = (count: number) =>
  Array.from({ length: count }, (_, id) => ({ id, indexInSet: -1 }));

test("it has the members of a Set in the same order, however long it is used", () => {
  const rng = rngOf(1);
  const members = membersOf(40);
  const set = new ChangingSet<(typeof members)[number]>();
  const model = new Set<(typeof members)[number]>();
  for (let step = 0; step < 5000; step++) {
    const member = members[rng(members.length)] as (typeof members)[number];
    if (rng(2) === 0) expect(set.delete(member)).toBe(model.delete(member));
    else {
      set.add(member);
      model.add(member);
    }
    expect([set.size, [...set].map(({ id }) => id)]).toEqual([
      model.size,
      [...model].map(({ id }) => id),
    ]);
  }
});

type Numbered = ReturnType<typeof membersOf>[number];
type Loop = (set: ChangingSet<Numbered>, work: (member: Numbered) => void) => void;

const loops: [string, Loop][] = [
  ["each()", (set, work) => set.each(work)],
  [
    "a loop",
    (set, work) => {
      for (const member of set) work(member);
    },
  ],
];

test.each(loops)("%s skips removed members and visits the others once", (_, loop) => {
  const members = membersOf(6);
  const set = new ChangingSet<Numbered>();
  for (const member of members) set.add(member);
  const visited: number[] = [];
  loop(set, (member) => {
    visited.push(member.id);
    set.delete(member);
    set.delete(members[member.id + 1] ?? member);
    for (const passing of membersOf(200)) {
      set.add(passing);
      set.delete(passing);
    }
  });
  expect([visited, set.size]).toEqual([[0, 2, 4], 0]);
});
