/**
 * In native replication, gathers messages of the extended protocol and sends them to the nodes together. So
 * Parse, Bind, Describe, Execute and Sync of a driver need one exchange with each node. A change of the
 * client's names by a message applies to the following messages at once, and is undone when the message is
 * not executed.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { withPlace } from "../messages.ts";
import { syncMessage } from "../own_messages.ts";
import { preludeOf } from "./prelude.ts";
import { RepeatedBinds } from "./repeated_binds.ts";
import type { Exchange, Replica } from "./replica.ts";
import type { NodeRequest, Question, Script, Values } from "./scripts.ts";
import { describedAs, type Pending, ReplicatedStatement, sameNodes } from "./segment_messages.ts";
import type { SegmentsHost } from "./segments_host.ts";
import type { StatementCopies } from "./statement_copies.ts";

/**
 * The most bytes that are gathered for executions of one statement, so that the client gets its answers in
 * time.
 */
const GATHERED_BYTES_MAX = 16 * 1024;

const binds = ({ label }: Pending): boolean => label === "Bind";
/** Whether the message makes a portal that a transaction of pgpool can keep open. */
const bindsInBlock = (each: Pending): boolean =>
  binds(each) && each.statement?.facts.inBlock !== "refused";

export class Batch {
  readonly #session: SegmentsHost;
  readonly #copies: StatementCopies;
  readonly #binds: RepeatedBinds;
  #pending: Pending[] = [];
  #bytes = 0;
  /**
   * The statement of the last message, if that is an Execute. The next message shows whether the segment
   * has ended.
   */
  #executed: ReplicatedStatement | undefined;
  /** The nodes for the gathered messages. */
  replicas: readonly Replica[] = [];
  /** The facts about the statement that was run last. */
  lastFacts: StatementFacts | undefined;

  constructor(session: SegmentsHost, copies: StatementCopies) {
    this.#session = session;
    this.#copies = copies;
    this.#binds = new RepeatedBinds(session.group);
  }

  get isEmpty(): boolean {
    return this.#pending.length === 0;
  }

  /** The Parse message of this statement if it has been gathered. */
  parseOf(statement: ReplicatedStatement): Pending | undefined {
    return this.#pending.find((each) => each.label === "Parse" && each.statement === statement);
  }

  concerns(statement: ReplicatedStatement): boolean {
    return this.#pending.some((each) => each.statement === statement);
  }

  /**
   * Runs the gathered messages if the last one is an Execute, unless the next message executes the same
   * write again. Returns true when they have failed, and the next message is discarded.
   */
  *isCutOff(next?: ReplicatedStatement): Script<boolean> {
    if (this.#executed !== undefined && !this.#goesOn(next)) yield* this.runPending();
    return this.#session.discarding;
  }

  /**
   * Drivers execute one write many times to write many rows. Such executions are sent to a node together.
   */
  #goesOn(next: ReplicatedStatement | undefined): boolean {
    const executed = this.#executed;
    if (executed === undefined || next !== executed) return false;
    const { facts, added } = executed;
    return (
      facts.statement.kind === "write" &&
      facts.inBlock === "undone" &&
      added === undefined &&
      this.#bytes < GATHERED_BYTES_MAX
    );
  }

  /** `change` applies the message to the client's names. */
  *add(pending: Pending, replicas: readonly Replica[], change?: () => Pending["change"]): Script {
    const { statement } = pending;
    // pgpool's own transaction may have to end before this message, but not before the gathered ones.
    const isApart =
      statement?.facts.inBlock === "refused" &&
      this.#pending.some((each) => (each.statement ?? each.portal?.statement) !== statement);
    if (this.#pending.length > 0 && (isApart || !sameNodes(replicas, this.replicas))) {
      yield* this.runPending();
      if (this.#session.discarding) return;
    }
    this.replicas = replicas;
    this.#pending.push(pending);
    this.#bytes += pending.bytes.length;
    if (change !== undefined) pending.change = change();
  }

  /** Notes that the message that was added last executes this statement. */
  executes(statement: ReplicatedStatement): void {
    this.#executed = statement;
  }

  /** Runs the gathered messages when more messages follow in their segment. */
  *runPending(): Script {
    if (this.#pending.length > 0) yield* this.run(false);
  }

  /** Returns whether the client has received ReadyForQuery. */
  *run(last: boolean): Script<boolean> {
    const session = this.#session;
    const { replicas } = this;
    const pending = this.#binds.complete(this.#pending);
    const executed = this.#executed;
    this.#pending = [];
    this.#bytes = 0;
    this.#executed = undefined;
    const bound = (pending.find(bindsInBlock) ?? pending.find(binds))?.statement;
    const subject = executed ?? bound ?? pending.find(({ statement }) => statement)?.statement;
    const facts = subject?.facts ?? session.router.facts("");
    this.lastFacts = facts;
    const hidden = pending.map(({ hides }) => hides).filter((first) => first !== undefined);
    const answers: [Replica, Exchange][] = [];
    const unit: NodeRequest = {
      sql: subject?.sql ?? "",
      facts,
      protocol: "extended",
      executes: executed !== undefined,
      // A portal that was bound in an earlier batch exists only on the node that bound it.
      repeatable: facts.destination === "either" && (bound !== undefined || executed === undefined),
      last,
      lasting: executed !== undefined || bound !== undefined,
      prelude: this.#prelude(pending, executed),
      along: undefined,
      numbered: executed?.locks.map(({ table }) => table) ?? [],
      parameters: hidden.length === 0 ? undefined : (frame) => describedAs(frame, hidden.shift()),
      message: () => Buffer.concat([...pending.map(({ bytes }) => bytes), syncMessage]),
      before: (replica) => this.#copies.lacking(pending, replica),
      note: (replica, exchange) => {
        answers.push([replica, exchange]);
        this.#note(pending, replica, exchange);
      },
    };
    const outcome = yield* session.runs.run(unit, replicas);
    const { failed, completed, untold, readyTold } = outcome;
    this.#settle(pending, failed ? completed : pending.length, answers);
    if (untold !== undefined) session.toClient(untold);
    if (failed) session.discarding = !last;
    if (executed !== undefined || failed) session.noteDone(facts, failed, replicas);
    return readyTold;
  }

  #note(pending: readonly Pending[], replica: Replica, exchange: Exchange): void {
    if (pending.some(({ placeOf }) => placeOf !== undefined)) {
      exchange.instead = (error) => {
        const placeOf = pending[exchange.completed]?.placeOf;
        return placeOf && withPlace(error, placeOf);
      };
    }
    if (pending.some(({ isOwn }) => isOwn)) exchange.hidden = pending.map(({ isOwn }) => isOwn);
    const { ports } = this.#session;
    for (const { label, statement, why } of pending) {
      if (label === undefined || statement === undefined) continue;
      ports.notes.sent(replica, label, statement.sql, statement.facts, why);
    }
  }

  /** `completed` messages were executed, the next one has failed, and the following ones were discarded. */
  #settle(
    pending: readonly Pending[],
    completed: number,
    answers: readonly [Replica, Exchange][],
  ): void {
    const { names } = this.#session;
    for (const [i, { change }] of pending.entries()) {
      if (change === undefined) continue;
      if (i < completed) {
        names.settled(change, this.replicas, "good");
        this.#copies.doneBy(
          change,
          answers.flatMap(([replica, exchange]) => (exchange.completed > i ? [replica] : [])),
        );
        continue;
      }
      if (change instanceof ReplicatedStatement) change.on.length = 0;
      names.settled(change, this.replicas, i === completed ? "failed" : "skipped");
    }
  }

  #prelude(
    pending: readonly Pending[],
    executed: ReplicatedStatement | undefined,
  ): NodeRequest["prelude"] {
    const questions = pending.flatMap((each): Question[] => {
      const { question } = each;
      if (question === undefined) return [];
      const answer = (values: Values) => {
        each.bytes = question.apply(values);
      };
      return [{ asked: question.asked, answer }];
    });
    return preludeOf({
      group: this.#session.group,
      protocol: "extended",
      locks: executed?.locks ?? [],
      questions,
    });
  }
}
