import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { CodeSummaries } from "../../../../proxy/client_state/code/code_summaries.ts";
import type { CodeSummary } from "../../../../proxy/client_state/code/code_summary.ts";
import { ImplicitCode } from "../../../../proxy/client_state/code/implicit_code.ts";
import { parser } from "../../../golden/fixture.ts";
import { noCode } from "./no_code.ts";

const [primary, standby] = [nodeId(0), nodeId(1)];
const withView: CodeSummary = { ...noCode, stateful: ["read:t"] };

function database() {
  const time = { now: 0 };
  const code = new ImplicitCode(() => time.now, new CodeSummaries({ write() {} }, "d"));
  const read = parser.analysis("TABLE t");
  const inspects = (node = primary) =>
    code.mayChangeState(node, read) || code.claimRefresh(node, read);
  let version = 0;
  const learn = async (summary: CodeSummary | Promise<CodeSummary>, node = primary) => {
    const known = code.functionsOn(node);
    const reader = {
      summary: async () => summary,
      functions: async () => [],
    };
    await known.updateVersion(`${++version}`, known.generation, reader);
    code.summaries.update(known, node === primary);
  };
  return { time, inspects, learn };
}

test("any node can report a view that changes settings, but only the primary its removal", async () => {
  const { inspects, learn } = database();
  await learn(noCode);
  await learn(withView, standby);
  expect(inspects()).toBe(true);
  await learn(withView);
  await learn(noCode, standby);
  expect(inspects(standby)).toBe(true);
  await learn(noCode);
  expect(inspects()).toBe(false);
});

test("a load superseded by a newer version is ignored", async () => {
  const { inspects, learn } = database();
  await learn(withView, standby);
  const older = learn(withView);
  void learn(new Promise(() => {}));
  await older;
  expect(inspects()).toBe(true);
});

test("all reads are inspected until the summary is loaded, then one per expiry", async () => {
  const { time, inspects, learn } = database();
  expect([inspects(), inspects()]).toEqual([true, true]);
  const reading = learn(noCode);
  time.now = 5000;
  expect(inspects()).toBe(true);
  await reading;
  time.now += 59_000;
  expect([inspects(), inspects(standby)]).toEqual([false, true]);
  time.now += 1000;
  expect([inspects(), inspects()]).toEqual([true, false]);
});
