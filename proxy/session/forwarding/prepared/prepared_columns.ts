/**
 * Knows the columns of the statements that SQL's EXECUTE runs. When pgpool prepares one again on another
 * connection, that server cannot know which columns it returned before, and could not refuse it ("cached plan
 * must not change result type"). So pgpool compares. It asks for the columns of those that SQL's PREPARE has made.
 */

import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import type { Protocol } from "../../../routing/route.ts";
import type { SessionContext } from "../../handler/ports.ts";
import { type DueResponse, IDLE, type NodeLink } from "../../protocol/due_response.ts";
import { sendClose, sendDescribe, sendFlushOrSync } from "../../protocol/own_messages.ts";
import {
  areSame,
  type Columns,
  columnsFor,
  columnsIn,
  descriptionFor,
  mayChange,
} from "../../statements/columns.ts";
import type { Prepared } from "../../statements/statements.ts";
import { AWAITED, askingFor } from "../questions.ts";

/** A statement that returns other columns on the node where it was prepared last. */
type Changed = {
  readonly link: NodeLink;
  /** Undefined when SQL's PREPARE has made it. */
  readonly parsed: Prepared | undefined;
};

export class PreparedColumns {
  readonly #session: SessionContext;
  /** By name. */
  readonly #changed = new Map<string, Changed>();
  /** The statements whose node could not be asked right behind their PREPARE, by name. */
  readonly #unasked = new Map<string, NodeLink>();

  constructor(session: SessionContext) {
    this.#session = session;
  }

  /** The client has prepared statements on this node. If they stay there, the node can be asked later. */
  learn(facts: StatementFacts, link: NodeLink | undefined): void {
    const isShared = this.#session.ports.statements !== undefined;
    for (const { name, sql, changedTables } of facts.prepares) {
      this.#changed.delete(name);
      const usesTables = mayChange(facts) || changedTables.length > 0;
      if (!isShared || link === undefined || !usesTables) continue;
      if (mayAsk(facts, link)) this.#ask(link, name, sql);
      else this.#unasked.set(name, link);
    }
  }

  /** All answers have come. Outside of a transaction a question may fail without harm. */
  drained(): void {
    for (const [name, link] of this.#unasked) {
      if (link.status !== IDLE || link.inSegment) continue;
      this.#unasked.delete(name);
      const known = this.#session.router.statements.bySql(name);
      const isThere = known?.isOn(link) === true && this.#session.nodes.canAsk(link);
      if (isThere && known.told === undefined) this.#ask(link, name, known.sql);
    }
  }

  #ask(link: NodeLink, name: string, sql: string): void {
    sendDescribe(this.#session, link, name, this.#remembering(name, sql));
    sendFlushOrSync(this.#session, link);
  }

  /** Reads the answer to a Describe. */
  #remembering(name: string, sql: string): DueResponse["collect"] {
    return descriptionFor((description, columns) => {
      const statement = this.#session.router.statements.bySql(name);
      if (statement?.sql === sql) statement.told = { description, columns };
    });
  }

  /**
   * The statement will be prepared on the node `to`. A node that has it is asked for its columns, and
   * refuses by itself if they have changed there. Returns whether the answer must be waited for.
   */
  askHolder(name: string, to: NodeLink, protocol: Protocol): boolean {
    const { router, replies } = this.#session;
    const known = router.statements.bySql(name);
    if (known === undefined || known.told !== undefined) return false;
    const { sql, nodes } = known;
    if (!mayChange(router.facts(sql))) return false;
    const holders = nodes.flatMap((id) => replies.links[id] ?? []);
    return this.#askOld(holders, to, name, protocol, this.#remembering(name, sql));
  }

  /** The same for a statement of Parse. Its columns matter only when definitions have changed since. */
  askHolderOf(statement: Prepared, to: NodeLink, protocol: Protocol): boolean {
    if (!this.#mayDiffer(statement) || toldOf(statement) !== undefined) return false;
    const collect = columnsFor((columns) => {
      statement.columns = columns;
    });
    return this.#askOld(statement.on, to, statement.nameThere, protocol, collect);
  }

  #mayDiffer({ facts, generation }: Prepared): boolean {
    return this.#session.router.catalog.mayHaveChanged(generation) && mayChange(facts);
  }

  #askOld(
    holders: readonly NodeLink[],
    to: NodeLink,
    name: string,
    protocol: Protocol,
    collect: DueResponse["collect"],
  ): boolean {
    const session = this.#session;
    const holder = holders.find((link) => link !== to && session.nodes.canAsk(link));
    if (holder === undefined) return false;
    const asking = askingFor(session, protocol);
    sendDescribe(session, holder, name, collect, asking).shows = "errors";
    sendFlushOrSync(session, holder, protocol === "simple" ? AWAITED : asking);
    return true;
  }

  /** The statement was prepared again on this node. Returns whether the answer must be waited for. */
  compare(link: NodeLink, name: string): boolean {
    this.#changed.delete(name);
    const told = this.#session.router.statements.bySql(name)?.told;
    if (told === undefined || told.columns?.length === 0) return false;
    this.#compare(told.columns, { link, parsed: undefined }, name);
    return true;
  }

  /** The same for a statement of Parse, which was prepared again under the client's name. */
  compareParsed(link: NodeLink, statement: Prepared): boolean {
    this.#changed.delete(statement.name);
    if (!this.#mayDiffer(statement)) return false;
    const told = toldOf(statement);
    if (told === undefined || told.length === 0) return false;
    const { catalog } = this.#session.router;
    const { generation } = catalog;
    this.#compare(told, { link, parsed: statement }, statement.name, () => {
      if (catalog.standbyKnows) statement.generation = generation;
    });
    return true;
  }

  #compare(told: Columns, where: Changed, name: string, isSame = () => {}): void {
    const collect = columnsFor((columns) => {
      if (areSame(told, columns, this.#session.router.replaysWal)) isSame();
      else this.#changed.set(name, where);
    });
    sendDescribe(this.#session, where.link, name, collect);
  }

  /** Whether a statement was found to return other columns. */
  get anyChanged(): boolean {
    return this.#changed.size > 0;
  }

  /**
   * Whether PostgreSQL would refuse to execute the statement on the node where it was prepared last. `parsed`: the
   * statement of this name if a Parse has made it.
   */
  haveChanged(name: string, parsed: Prepared | undefined): boolean {
    const changed = this.#changed.get(name);
    if (changed === undefined || changed.parsed !== parsed) return false;
    // If that node does not have it any more, it will be compared again.
    return (parsed ?? this.#session.router.statements.bySql(name))?.isOn(changed.link) === true;
  }

  /** Removes the statement from that node. On other nodes it is unchanged. */
  takeBack(name: string): void {
    const { router } = this.#session;
    const changed = this.#changed.get(name);
    this.#changed.delete(name);
    if (changed === undefined) return;
    const { link, parsed } = changed;
    if (parsed === undefined) router.statements.bySql(name)?.removeNode(link.id);
    else if (parsed.shared === undefined) parsed.forget(link);
    else parsed.unnameOn(link);
    sendClose(this.#session, link, name);
    sendFlushOrSync(this.#session, link);
  }
}

/** The columns that a statement of Parse had; undefined when they are not known. */
function toldOf({ columns, description, isDescriptionRight }: Prepared): Columns {
  if (columns !== undefined || isDescriptionRight !== true) return columns;
  return description && columnsIn(description.answer);
}

/**
 * Whether the question cannot fail, as an error would undo the client's transaction. The client may have
 * removed the statement behind the PREPARE, in the same text or in a message on its way.
 */
function mayAsk(
  { multiStatement }: StatementFacts,
  { queue, status, inSegment }: NodeLink,
): boolean {
  if (multiStatement && (status !== IDLE || inSegment)) return false;
  return queue.size === 0 || (queue.size === 1 && queue.peek()?.kind === "Sync");
}
