/** Fault injection for the model tests: servers run, fail and are replaced. */
import fc from "fast-check";
import { encodeBackend } from "../../../core/wire/backend.ts";
import type { Stage, StageNode } from "../stage.ts";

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
  /** `goodbye`: it says so, and of what it has said this many bytes still arrive. */
  | {
      readonly kind: "lose";
      readonly id: number;
      readonly goodbye: boolean;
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
      goodbye: fc.boolean(),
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

const goodbyeMessage = encodeBackend({
  kind: "ErrorResponse",
  fields: Object.entries({ S: "FATAL", V: "FATAL", C: "57P01", M: "shutting down" }).map(
    ([code, value]) => ({ code, value }),
  ),
});

/** Servers that come and go under a session, as its client and the control plane would tell it. */
export class Fate {
  readonly stage: Stage;
  readonly happened: string[];
  /** The server that said goodbye was still there: the session had been meant. */
  wasMeant = false;

  constructor(stage: Stage, happened: string[]) {
    this.stage = stage;
    this.happened = happened;
  }

  move(move: Exclude<Move, { kind: "client" }>): void {
    const { stage } = this;
    const node = "id" in move ? stage.nodes[move.id] : undefined;
    switch (move.kind) {
      case "tasks":
        stage.runTasks();
        return;
      case "slow":
        if (node === undefined) stage.clientFull(move.full);
        else if (!node.gone) stage.nodeFull(node, move.full);
        return;
      case "verdict":
        this.#judge(move.alive);
        return;
      case "notice":
        if (!this.#settled) stage.failOver();
        return;
      case "renew":
        this.#renew(move.id);
        return;
      case "attach":
        if (node?.gone && this.#settled) stage.setStatus(move.id, "up");
        return;
    }
    if (node === undefined || node.gone) return;
    switch (move.kind) {
      case "node":
        node.work(move.messages);
        if (!node.sink.paused) stage.arrive(node, move.bytes);
        return;
      case "lose":
        this.#lose(node, move.goodbye, move.bytes);
        return;
      case "detach":
        this.happened.push(`node ${move.id} is detached`);
        stage.setStatus(move.id, "down");
        if (stage.state.primary === move.id) stage.failOver();
        stage.session.retire(node.link);
        return;
      case "promote":
        if (!this.#settled && this.#isUp(node)) this.#promote(node);
    }
  }

  /** There is a live node that takes writes, as far as the control plane knows. */
  get #settled(): boolean {
    const { primary, ongoing } = this.stage.state;
    return ongoing === undefined && this.stage.nodes[primary ?? 9]?.gone === false;
  }

  #isUp = ({ id }: StageNode): boolean => this.stage.state.nodes[id]?.status === "up";

  #lose(node: StageNode, goodbye: boolean, bytes: number): void {
    this.happened.push(`node ${node.id} is lost${goodbye ? " with a goodbye" : ""}`);
    if (goodbye) node.put(goodbyeMessage);
    if (!node.sink.paused) this.stage.arrive(node, bytes);
    node.gone = true;
    this.stage.session.nodeLost(node.link, "lost");
  }

  #judge(alive: boolean): void {
    const link = this.stage.judging.shift();
    if (link === undefined) return;
    this.happened.push(`it was ${alive ? "" : "not "}meant`);
    if (alive) this.wasMeant = true;
    this.stage.session.verdict(link, alive);
  }

  #promote(node: StageNode): void {
    this.happened.push(`node ${node.id} is promoted`);
    this.stage.promote(node);
  }

  #renew(id: number): void {
    const { stage } = this;
    const { session, needsPrimary, nodes } = stage;
    if (nodes[id]?.gone !== true || !needsPrimary || !session.primaryLink.lost) return;
    if (!session.leftNothing || stage.ended !== undefined) return;
    this.happened.push(`node ${id} is there on a new connection`);
    stage.renew(id);
  }

  /** In the end all is well. False when there is no node that the session could write to. */
  conclude(): boolean {
    const { stage } = this;
    for (let round = 0; round < 10; round++) {
      for (const node of stage.nodes) if (!node.gone) stage.nodeFull(node, false);
      stage.clientFull(false);
      stage.settle();
      if (stage.judging.length > 0) this.#judge(false);
      else if (stage.ended !== undefined || !stage.session.primaryLink.lost) return true;
      else {
        const next = stage.nodes.find((node) => !node.gone && this.#isUp(node));
        if (this.#settled) stage.session.nodesChanged();
        else if (next !== undefined) this.#promote(next);
        else if (stage.needsPrimary && !stage.session.leftNothing) return false;
        else this.#renew(0);
      }
    }
    return true;
  }
}
