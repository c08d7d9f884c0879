/**
 * Repeats a conversation, losing a node one step later each time. Random scheduling rarely hits
 * these points.
 */

import * as fc from "fast-check";
import type { Fixture } from "../fixture.ts";
import { messagesIn } from "../fixture.ts";
import { FaultInjector } from "./model_faults.ts";
import { Report, traceOf } from "./model_runner.ts";

export type Loss = {
  readonly node: number;
  /** The server shuts down, and says so. */
  readonly sendsFatal: boolean;
  /** Who goes on at each step: a server answers one message, or pgpool does what it has put off. */
  readonly turns: readonly number[];
};

export const anyLoss = (node: fc.Arbitrary<number>): fc.Arbitrary<Loss> =>
  fc.record({
    node,
    sendsFatal: fc.boolean(),
    turns: fc.array(fc.nat(5), { maxLength: 30, size: "max" }),
  });

/** Returns false when all was answered before the last of these steps. */
function advance(fixture: Fixture, steps: number, turns: readonly number[]): boolean {
  for (let step = 0; step < steps; step++) {
    const working = fixture.nodes.filter(({ idle }) => !idle);
    if (working.length === 0 && !fixture.session.busy) return false;
    const node = working[(turns[step] ?? 0) % (working.length + 1)];
    if (node === undefined) fixture.runTasks();
    else fixture.receive(node, 1);
  }
  return true;
}

/** `begin` makes a stage whose client has sent its requests. Each stage is yielded when all is over. */
export function* lostAtEachStep(begin: () => Fixture, { node, sendsFatal, turns }: Loss) {
  for (let steps = 0; ; steps++) {
    const fixture = begin();
    if (!advance(fixture, steps, turns)) return;
    const happened = [`${steps} steps`];
    const faults = new FaultInjector(fixture, happened);
    faults.move({ kind: "lose", id: node, sendsFatal, bytes: 10_000 });
    faults.conclude();
    const report = new Report();
    report.record("what happened", happened);
    report.record("the client was told", traceOf(messagesIn(fixture.seen)));
    yield { fixture, report };
  }
}
