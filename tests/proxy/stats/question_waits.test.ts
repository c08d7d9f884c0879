import { expect, test } from "bun:test";
import { QuestionWaits } from "../../../proxy/stats/question_waits.ts";

function scene() {
  let now = 100;
  let looks = 0;
  const waits = new QuestionWaits(() => {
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

test("a statement has waited for all its questions, which counts for one server", () => {
  const { ask, send } = scene();
  ask(2);
  ask(3);
  expect(send()).toEqual([5, 0]);
  expect(send()).toEqual([0, 0]);
});

test("who does not wait does not look at the clock", () => {
  const { send, looks } = scene();
  expect([send(), looks()]).toEqual([[0, 0], 0]);
});

test("the next statement has not waited for one that failed, or that no server was to answer", () => {
  const { waits, ask, send } = scene();
  ask(2);
  waits.forget();
  expect(send()).toEqual([0, 0]);
  ask(2);
  waits.statement();
  expect(send()).toEqual([0, 0]);
});
