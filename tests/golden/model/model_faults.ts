/** Fault injection for the model tests: servers run, fail and are replaced. */
import * as fc from "fast-check";
import { encodeBackend } from "../../../core/wire/backend.ts";
import type { Fixture, FixtureNode } from "../fixture.ts";

export type Move =
  | { readonly kind: "client"; readonly bytes: number }
  | {
      readonly kind: "node";
      readonly id: number;
      readonly messages: number;
      readonly bytes: number;
    }
  | { readonly kind: "tasks" }
  | { readonly kind: "slow"; readonly id: number; readonly full: boolean }
  /** `sendsFatal`: it reports its shutdown first. `bytes` of its pending output still arrive. */
  | {
      readonly kind: "lose";
      readonly id: number;
      readonly sendsFatal: boolean;
      readonly bytes: number;
    }
  | { readonly kind: "verdict"; readonly alive: boolean }
  /** By order of an operator. */
  | { readonly kind: "detach"; readonly id: number }
  /** In use again, but not by sessions that have lost it. */
  | { readonly kind: "attach"; readonly id: number }
  | { readonly kind: "notice" }
  | { readonly kind: "promote"; readonly id: number }
  | { readonly kind: "renew"; readonly id: number };

const anyNode = fc.nat(2);
const arrivals = fc.oneof(fc.nat(40), fc.constant(10_000));
export const anyMove: fc.Arbitrary<Move> = fc.oneof(
  { weight: 8, arbitrary: fc.record({ kind: fc.constant("client"), bytes: fc.nat(150) }) },
  {
    weight: 10,
    arbitrary: fc.record({
      kind: fc.constant("node"),
      id: anyNode,
      messages: fc.nat(4),
      bytes: arrivals,
    }),
  },
  { weight: 3, arbitrary: fc.record({ kind: fc.constant("tasks") }) },
  {
    weight: 2,
    arbitrary: fc.record({ kind: fc.constant("slow"), id: fc.nat(3), full: fc.boolean() }),
  },
  {
    weight: 2,
    arbitrary: fc.record({
      kind: fc.constant("lose"),
      id: fc.constantFrom(0, 0, 0, 1, 2),
      sendsFatal: fc.boolean(),
      bytes: arrivals,
    }),
  },
  {
    weight: 2,
    arbitrary: fc.record({
      kind: fc.constant("verdict"),
      alive: fc.constantFrom(false, false, false, false, true),
    }),
  },
  { weight: 1, arbitrary: fc.record({ kind: fc.constant("notice") }) },
  { weight: 1, arbitrary: fc.record({ kind: fc.constant("detach"), id: anyNode }) },
  { weight: 1, arbitrary: fc.record({ kind: fc.constant("attach"), id: anyNode }) },
  { weight: 2, arbitrary: fc.record({ kind: fc.constant("promote"), id: anyNode }) },
  { weight: 2, arbitrary: fc.record({ kind: fc.constant("renew"), id: anyNode }) },
);

const fatalMessage = encodeBackend({
  kind: "ErrorResponse",
  fields: Object.entries({ S: "FATAL", V: "FATAL", C: "57P01", M: "shutting down" }).map(
    ([code, value]) => ({ code, value }),
  ),
});

/** Servers that come and go under a session, as its client and the control plane would tell it. */
export class FaultInjector {
  readonly fixture: Fixture;
  readonly happened: string[];
  /** The server was still up after its FATAL error, so only the session was terminated. */
  wasMeant = false;

  constructor(fixture: Fixture, happened: string[]) {
    this.fixture = fixture;
    this.happened = happened;
  }

  move(move: Exclude<Move, { kind: "client" }>): void {
    const { fixture } = this;
    const node = "id" in move ? fixture.nodes[move.id] : undefined;
    switch (move.kind) {
      case "tasks":
        fixture.runTasks();
        return;
      case "slow":
        if (node === undefined) fixture.clientFull(move.full);
        else if (!node.gone) fixture.nodeFull(node, move.full);
        return;
      case "verdict":
        this.#judge(move.alive);
        return;
      case "notice":
        if (!this.#settled) fixture.failOver();
        return;
      case "renew":
        this.#renew(move.id);
        return;
      case "attach":
        if (node?.gone && this.#settled) fixture.setStatus(move.id, "up");
        return;
    }
    if (node === undefined || node.gone) return;
    switch (move.kind) {
      case "node":
        node.work(move.messages);
        if (!node.sink.paused) fixture.arrive(node, move.bytes);
        return;
      case "lose":
        this.#lose(node, move.sendsFatal, move.bytes);
        return;
      case "detach":
        this.happened.push(`node ${move.id} is detached`);
        fixture.setStatus(move.id, "down");
        if (fixture.state.primary === move.id) fixture.failOver();
        fixture.session.retire(node.link);
        return;
      case "promote":
        if (!this.#settled && this.#isUp(node)) this.#promote(node);
    }
  }

  /** There is a live node that takes writes, as far as the control plane knows. */
  get #settled(): boolean {
    const { primary, ongoing } = this.fixture.state;
    return ongoing === undefined && this.fixture.nodes[primary ?? 9]?.gone === false;
  }

  #isUp = ({ id }: FixtureNode): boolean => this.fixture.state.nodes[id]?.status === "up";

  #lose(node: FixtureNode, sendsFatal: boolean, bytes: number): void {
    this.happened.push(`node ${node.id} is lost${sendsFatal ? " after a FATAL error" : ""}`);
    if (sendsFatal) node.put(fatalMessage);
    if (!node.sink.paused) this.fixture.arrive(node, bytes);
    node.gone = true;
    this.fixture.session.nodeLost(node.link, "lost");
  }

  #judge(alive: boolean): void {
    const link = this.fixture.judging.shift();
    if (link === undefined) return;
    this.happened.push(`it was ${alive ? "" : "not "}meant`);
    if (alive) this.wasMeant = true;
    this.fixture.session.onShutdownChecked(link, alive);
  }

  #promote(node: FixtureNode): void {
    this.happened.push(`node ${node.id} is promoted`);
    this.fixture.promote(node);
  }

  #renew(id: number): void {
    const { fixture } = this;
    const { session, needsPrimary, nodes } = fixture;
    if (nodes[id]?.gone !== true || !needsPrimary || !session.primaryLink.lost) return;
    if (!session.hasNoState || fixture.ended !== undefined) return;
    this.happened.push(`node ${id} is there on a new connection`);
    fixture.renew(id);
  }

  /** In the end all is well. False when there is no node that the session could write to. */
  conclude(): boolean {
    const { fixture } = this;
    for (let round = 0; round < 10; round++) {
      for (const node of fixture.nodes) if (!node.gone) fixture.nodeFull(node, false);
      fixture.clientFull(false);
      fixture.settle();
      if (fixture.judging.length > 0) this.#judge(false);
      else if (fixture.ended !== undefined || !fixture.session.primaryLink.lost) return true;
      else {
        const next = fixture.nodes.find((node) => !node.gone && this.#isUp(node));
        if (this.#settled) fixture.session.nodesChanged();
        else if (next !== undefined) this.#promote(next);
        else if (fixture.needsPrimary && !fixture.session.hasNoState) return false;
        else this.#renew(0);
      }
    }
    return true;
  }
}
