/**
 * Tracks the result columns of statements run by SQL EXECUTE. A server that re-prepares one cannot
 * raise "cached plan must not change result type", so pgpool compares the columns. Statements from
 * SQL PREPARE are described for this purpose.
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

/** A statement whose columns differ on the node that last prepared it. */
type Changed = {
  readonly link: NodeLink;
  /** Undefined if created by SQL PREPARE. */
  readonly parsed: Prepared | undefined;
};

export class PreparedColumns {
  readonly #session: SessionContext;
  /** By name. */
  readonly #changed = new Map<string, Changed>();
  /** Statements that could not be described right after their PREPARE, by name. */
  readonly #unasked = new Map<string, NodeLink>();

  constructor(session: SessionContext) {
    this.#session = session;
  }

  /**
   * Describes newly prepared statements. Under session pooling they stay on the node and can be
   * described on demand.
   */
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

  /** Outside a transaction, a failed Describe is harmless. */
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

  /** Stores a Describe response. */
  #remembering(name: string, sql: string): DueResponse["collect"] {
    return descriptionFor((description, columns) => {
      const statement = this.#session.router.statements.bySql(name);
      if (statement?.sql === sql) statement.told = { description, columns };
    });
  }

  /**
   * Before re-preparing on `to`, describes the statement on a node that has it, which raises an
   * error if the columns changed. Returns whether to wait for the response.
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

  /** The same for a statement from Parse. Needed only after DDL. */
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

  /** Compares columns after re-preparing on this node. Returns whether to wait for the response. */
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

/** The original columns of a statement from Parse, if known. */
function toldOf({ columns, description, isDescriptionRight }: Prepared): Columns {
  if (columns !== undefined || isDescriptionRight !== true) return columns;
  return description && columnsIn(description.answer);
}

/**
 * Whether a Describe cannot fail, since an error would abort the client's transaction. The same
 * query string or an in-flight message may have deallocated the statement.
 */
function mayAsk(
  { multiStatement }: StatementFacts,
  { queue, status, inSegment }: NodeLink,
): boolean {
  if (multiStatement && (status !== IDLE || inSegment)) return false;
  return queue.size === 0 || (queue.size === 1 && queue.peek()?.kind === "Sync");
}
