import { expect, test } from "bun:test";
import { ChangingSet } from "../../proxy/changing_set.ts";
import { diceOf } from "../random.ts";

const membersOf = (count: number) =>
  Array.from({ length: count }, (_, id) => ({ id, indexInSet: -1 }));

test("it has the members of a Set in the same order, however long it is used", () => {
  const dice = diceOf(1);
  const members = membersOf(40);
  const set = new ChangingSet<(typeof members)[number]>();
  const model = new Set<(typeof members)[number]>();
  for (let step = 0; step < 5000; step++) {
    const member = members[dice(members.length)] as (typeof members)[number];
    if (dice(2) === 0) expect(set.delete(member)).toBe(model.delete(member));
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

test("a loop over it leaves out those who leave, and visits the others once though many come and go", () => {
  const members = membersOf(6);
  const set = new ChangingSet<(typeof members)[number]>();
  for (const member of members) set.add(member);
  const visited: number[] = [];
  for (const member of set) {
    visited.push(member.id);
    set.delete(member);
    set.delete(members[member.id + 1] ?? member);
    for (const passing of membersOf(200)) {
      set.add(passing);
      set.delete(passing);
    }
  }
  expect([visited, set.size]).toEqual([[0, 2, 4], 0]);
});
