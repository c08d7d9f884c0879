/**
 * Tracks the result columns of statements run by SQL EXECUTE. A server that re-prepares one cannot
 * raise "cached plan must not change result type", so pgpool compares the columns. Statements from
 * SQL PREPARE are described for this purpose.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { IDLE, type NodeLink, type PendingResponse } from "../../../protocol/pending_response.ts";
import type { Protocol } from "../../../routing/route.ts";
import {
  areSameColumns,
  type Columns,
  columnsIn,
  columnsReader,
  descriptionReader,
  mayChangeColumns,
} from "../../statements/columns.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { InternalQueriesContext } from "../connections/internal_queries.ts";
import { queryMarker } from "../connections/internal_queries.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import { sendClose, sendDescribe, sendFlushOrSync } from "../queue/internal_sends.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { AWAITED } from "../queue/subjects.ts";

export type PreparedColumnsContext = Pick<SessionCore, "ports" | "router" | "responses"> &
  InternalQueriesContext & {
    readonly nodes: SessionNodes;
  };

/** A statement whose columns differ on the node that last prepared it. */
type Changed = {
  readonly link: NodeLink;
  /** Undefined if created by SQL PREPARE. */
  readonly parsed: Prepared | undefined;
};

export class PreparedColumns {
  readonly #session: PreparedColumnsContext;
  /** By name. */
  readonly #changed = new Map<string, Changed>();
  /** Statements that could not be described right after their PREPARE, by name. */
  readonly #undescribed = new Map<string, NodeLink>();

  constructor(session: PreparedColumnsContext) {
    this.#session = session;
  }

  /**
   * Describes newly prepared statements. In the slot pool the primary can describe them on
   * demand, whereas a standby may then be waiting for a lock of this client.
   */
  onPrepare(analysis: StatementAnalysis, link: NodeLink): void {
    const isShared = this.#session.ports.statements !== undefined;
    for (const { name, sql, changedTables } of analysis.prepares) {
      this.#changed.delete(name);
      const usesTables = mayChangeColumns(analysis) || changedTables.length > 0;
      if (!usesTables) continue;
      if (!isShared && !this.#session.nodes.replaysLocks(link)) continue;
      if (mayDescribe(analysis, link)) this.#describe(link, name, sql);
      else this.#undescribed.set(name, link);
    }
  }

  /** Outside a transaction, a failed Describe is harmless. */
  onDrained(): void {
    for (const [name, link] of this.#undescribed) {
      if (link.status !== IDLE || link.inSegment) continue;
      this.#undescribed.delete(name);
      const prepared = this.#session.router.statements.bySql(name);
      const isOnNode = prepared?.isOn(link) === true && this.#session.nodes.canQuery(link);
      if (isOnNode && prepared.described === undefined) this.#describe(link, name, prepared.sql);
    }
  }

  #describe(link: NodeLink, name: string, sql: string): void {
    sendDescribe(this.#session, link, name, this.#collector(name, sql));
    sendFlushOrSync(this.#session, link);
  }

  /** Stores a Describe response. */
  #collector(name: string, sql: string): PendingResponse["collect"] {
    return descriptionReader((description, columns) => {
      const statement = this.#session.router.statements.bySql(name);
      if (statement?.sql === sql) statement.described = { description, columns };
    });
  }

  /**
   * Before re-preparing on `to`, describes the statement on a node that has it, which raises an
   * error if the columns changed. Returns whether to wait for the response.
   */
  describeOnHolder(name: string, to: NodeLink, protocol: Protocol): boolean {
    const { router, responses } = this.#session;
    const prepared = router.statements.bySql(name);
    if (prepared === undefined || prepared.described !== undefined) return false;
    const { sql, nodes } = prepared;
    if (!mayChangeColumns(router.analysis(sql))) return false;
    const holders = nodes.flatMap((id) => responses.links[id] ?? []);
    return this.#describeOld(holders, to, name, protocol, this.#collector(name, sql));
  }

  /** The same for a statement from Parse. Needed only after DDL. */
  describeParsedOnHolder(statement: Prepared, to: NodeLink, protocol: Protocol): boolean {
    if (!this.#mayDiffer(statement) || expectedColumns(statement) !== undefined) return false;
    const collect = columnsReader((columns) => {
      statement.columns = columns;
    });
    return this.#describeOld(statement.on, to, statement.serverName, protocol, collect);
  }

  #mayDiffer({ analysis, generation }: Prepared): boolean {
    return (
      this.#session.router.catalog.visibility.mayHaveChanged(generation) &&
      mayChangeColumns(analysis)
    );
  }

  #describeOld(
    holders: readonly NodeLink[],
    to: NodeLink,
    name: string,
    protocol: Protocol,
    collect: PendingResponse["collect"],
  ): boolean {
    const session = this.#session;
    const holder = holders.find((link) => link !== to && session.nodes.canQuery(link));
    if (holder === undefined) return false;
    const marker = queryMarker(session, protocol);
    sendDescribe(session, holder, name, collect, marker, "errors");
    sendFlushOrSync(session, holder, protocol === "simple" ? AWAITED : marker);
    return true;
  }

  /** Compares columns after re-preparing on this node. Returns whether to wait for the response. */
  compare(link: NodeLink, name: string): boolean {
    this.#changed.delete(name);
    const expected = this.#session.router.statements.bySql(name)?.described;
    if (expected === undefined || expected.columns?.length === 0) return false;
    this.#compare(expected.columns, { link, parsed: undefined }, name);
    return true;
  }

  /** The same for a statement of Parse, which was prepared again under the client's name. */
  compareParsed(link: NodeLink, statement: Prepared): boolean {
    this.#changed.delete(statement.name);
    if (!this.#mayDiffer(statement)) return false;
    const expected = expectedColumns(statement);
    if (expected === undefined || expected.length === 0) return false;
    const { catalog } = this.#session.router;
    const { generation } = catalog.database;
    this.#compare(expected, { link, parsed: statement }, statement.name, () => {
      if (!catalog.visibility.ranDdl) statement.generation = generation;
    });
    return true;
  }

  #compare(expected: Columns, where: Changed, name: string, onSame = () => {}): void {
    const collect = columnsReader((columns) => {
      if (areSameColumns(expected, columns, this.#session.router.replaysWal)) onSame();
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
  closeChanged(name: string): void {
    const { router } = this.#session;
    const changed = this.#changed.get(name);
    this.#changed.delete(name);
    if (changed === undefined) return;
    const { link, parsed } = changed;
    if (parsed === undefined) router.statements.bySql(name)?.removeNode(link.id);
    else if (parsed.shared === undefined) parsed.removeLink(link);
    else parsed.removeAlias(link);
    sendClose(this.#session, link, name);
    sendFlushOrSync(this.#session, link);
  }
}

/** The original columns of a statement from Parse, if known. */
export function expectedColumns({ columns, description, isDescriptionValid }: Prepared): Columns {
  if (columns !== undefined || isDescriptionValid !== true) return columns;
  return description && columnsIn(description.response);
}

/**
 * Whether a Describe cannot fail, since an error would abort the client's transaction. The same
 * query string or an in-flight message may have deallocated the statement.
 */
function mayDescribe(
  { multiStatement }: StatementAnalysis,
  { queue, status, inSegment }: NodeLink,
): boolean {
  if (multiStatement && (status !== IDLE || inSegment)) return false;
  return queue.size === 0 || (queue.size === 1 && queue.peek()?.kind === "Sync");
}
