/**
 * Prepared statements that are registered only once they certainly exist: SQL-level and internal
 * ones. Unlike a Parse sent to a server, they are never undone.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type {
  Changes,
  FunctionName,
  RelationName,
  StatementAnalysis,
} from "../../../core/sql/analysis/analyze.ts";
import type { TableColumns } from "../../../core/sql/rewrite/table_columns.ts";
import { emptyDescription } from "../../protocol/messages.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import type { PreparedInfo } from "../../routing/prepared_statements.ts";
import { type Columns, hasColumns, parametersIn } from "./columns.ts";

/** The form in which nodes get a PREPARE. Native replication may rewrite it. */
export type RewrittenPrepare = Pick<SqlStatement, "text" | "added" | "first">;

const none: readonly never[] = [];
/** A PREPARE that declares no types and has no `$n`. The group is the first word of a write. */
const withoutParameters = /^\s*PREPARE\s+\w+\s+AS\s(INSERT|UPDATE|DELETE|MERGE)?[^$]*$/i;

abstract class ConfirmedStatement {
  readonly name: string;
  previous: undefined;
  readonly state = "confirmed";
  /** Older than any pending Parse or Close. */
  readonly serial = 0;
  /**
   * The registry's set of names that may exist on a node. The statement adds its name when prepared
   * on one.
   */
  namesOnServers: Set<string> | undefined;

  constructor(name: string) {
    this.name = name;
  }

  /** Whether SQL finds the statement on this node. */
  abstract isOn(link: NodeLink): boolean;
}

/** An SQL-level prepared statement and the nodes that have it. */
export class SqlStatement extends ConfirmedStatement implements PreparedInfo {
  /** Replaced rather than mutated, since routes refer to it. */
  nodes: readonly NodeId[];
  readonly sql: string;
  readonly reads: boolean;
  readonly readAnalysis: StatementAnalysis | undefined;
  readonly readTables: readonly RelationName[];
  readonly calledFunctions: readonly FunctionName[];
  readonly changedTables: readonly string[];
  readonly fills: readonly RelationName[];
  readonly inserts: readonly RelationName[];
  readonly changes: Changes;
  readonly setting: PreparedInfo["setting"];
  /** The columns of the tables in `fills`. */
  targetColumns: readonly (TableColumns | undefined)[] = none;
  /** The SQL used to prepare it on another node. */
  text: string;
  added: readonly string[] = none;
  /** The number of the first parameter in `added`. */
  first = 0;
  /** The Describe response and its columns; undefined until described. */
  described: { readonly description: Uint8Array; readonly columns: Columns } | undefined;

  /** `analysis` covers the whole query string that contains `prepare`. */
  constructor(
    prepare: StatementAnalysis["prepares"][number],
    analysis: StatementAnalysis,
    nodes: readonly NodeId[],
  ) {
    super(prepare.name);
    this.nodes = nodes;
    this.sql = this.text = prepare.sql;
    this.reads = analysis.destination === "either" && !analysis.multiStatement;
    this.readAnalysis = this.reads ? analysis : undefined;
    this.calledFunctions = analysis.calledFunctions;
    this.readTables = this.reads ? analysis.maybeTemporary : none;
    this.changedTables = prepare.changedTables;
    this.fills = prepare.fills;
    this.inserts = prepare.inserts;
    this.changes = prepare.changes;
    this.setting = analysis;
  }

  /** Its ParameterDescription; undefined if it may have parameters and has not been described. */
  get parameters(): Uint8Array | undefined {
    if (this.described !== undefined) return parametersIn(this.described.description);
    return withoutParameters.test(this.sql) ? parametersIn(emptyDescription) : undefined;
  }

  /** The Describe response, if the statement is known to return no columns. */
  get descriptionWithoutColumns(): Uint8Array | undefined {
    const { described, sql } = this;
    if (described !== undefined)
      return hasColumns(described.description) ? undefined : described.description;
    const isWrite = withoutParameters.exec(sql)?.[1] !== undefined;
    return isWrite && !/returning/i.test(sql) ? emptyDescription : undefined;
  }

  rewrite({ text, added, first }: RewrittenPrepare): void {
    this.text = text;
    this.added = added;
    this.first = first;
  }

  override isOn({ id }: NodeLink): boolean {
    return this.nodes.includes(id);
  }

  addNode(node: NodeId): void {
    if (!this.nodes.includes(node)) this.nodes = [...this.nodes, node].sort((a, b) => a - b);
    this.namesOnServers?.add(this.name);
  }

  removeNode(node: NodeId): void {
    if (this.nodes.includes(node)) this.nodes = this.nodes.filter((id) => id !== node);
  }
}

export type InternalAction =
  /** PGPOOL EXPLAIN ROUTE of `sql`. */
  | { readonly kind: "explain"; readonly sql: string }
  | { readonly kind: "command"; readonly sql: string; readonly analysis: StatementAnalysis }
  | { readonly kind: "deallocate"; readonly name: string };

/** A protocol-level statement that pgpool handles without a server. */
export class InternalStatement extends ConfirmedStatement {
  readonly action: InternalAction;

  constructor(name: string, action: InternalAction) {
    super(name);
    this.action = action;
  }

  override isOn(): boolean {
    return false;
  }
}
