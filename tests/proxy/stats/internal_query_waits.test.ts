import { expect, test } from "bun:test";
import { InternalQueryWaits } from "../../../proxy/stats/internal_query_waits.ts";

function scene() {
  let now = 100;
  let looks = 0;
  const waits = new InternalQueryWaits(() => {
    looks++;
    return now;
  });
  const ask = (ms: number) => {
    waits.begin();
    now += ms;
    waits.end();
  };
  const send = () => {
    waits.statement();
    return [waits.take(), waits.take()];
  };
  return { waits, ask, send, looks: () => looks };
}

test("a statement's wait covers all its lookups and is attributed to one server", () => {
  const { ask, send } = scene();
  ask(2);
  ask(3);
  expect(send()).toEqual([5, 0]);
  expect(send()).toEqual([0, 0]);
});

test("the clock is not read without a wait", () => {
  const { send, looks } = scene();
  expect([send(), looks()]).toEqual([[0, 0], 0]);
});

test("wait time does not carry over from a failed or internal statement", () => {
  const { waits, ask, send } = scene();
  ask(2);
  waits.clear();
  expect(send()).toEqual([0, 0]);
  ask(2);
  waits.statement();
  expect(send()).toEqual([0, 0]);
});
