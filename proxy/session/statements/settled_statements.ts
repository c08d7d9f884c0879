/**
 * Prepared statements that are registered only once they certainly exist: SQL-level and internal
 * ones. Unlike a Parse sent to a server, they are never undone.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type {
  Changes,
  FunctionName,
  RelationName,
  StatementFacts,
} from "../../../core/sql/analysis/facts.ts";
import { type SnapshotPlace, snapshotPlace } from "../../../core/sql/analysis/snapshot_place.ts";
import type { TableColumns } from "../../../core/sql/rewrite/table_columns.ts";
import type { KnownStatement } from "../../routing/prepared_statements.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import { bareStatement } from "../protocol/messages.ts";
import { type Columns, hasColumns, parametersIn } from "./columns.ts";

/** The form in which nodes get a PREPARE. Native replication may rewrite it. */
export type NodeText = Pick<SqlStatement, "text" | "added" | "first">;

const none: readonly never[] = [];
/** A PREPARE that declares no types and has no `$n`. The group is the first word of a write. */
const withoutParameters = /^\s*PREPARE\s+\w+\s+AS\s(INSERT|UPDATE|DELETE|MERGE)?[^$]*$/i;

abstract class SettledStatement {
  readonly name: string;
  previous: undefined;
  readonly state = "confirmed";
  /** Older than any pending Parse or Close. */
  readonly serial = 0;
  /**
   * The registry's set of names that may exist on a node. The statement adds its name when prepared
   * on one.
   */
  placedNames: Set<string> | undefined;

  constructor(name: string) {
    this.name = name;
  }

  /** Whether SQL finds the statement on this node. */
  abstract isOn(link: NodeLink): boolean;
}

/** An SQL-level prepared statement and the nodes that have it. */
export class SqlStatement extends SettledStatement implements KnownStatement {
  /** Replaced rather than mutated, since routes refer to it. */
  nodes: readonly NodeId[];
  readonly sql: string;
  readonly reads: boolean;
  readonly readFacts: StatementFacts | undefined;
  readonly readTables: readonly RelationName[];
  readonly calledFunctions: readonly FunctionName[];
  readonly changedTables: readonly string[];
  readonly fills: readonly RelationName[];
  readonly inserts: readonly RelationName[];
  readonly changes: Changes;
  readonly snapshotPlace: SnapshotPlace;
  readonly setting: KnownStatement["setting"];
  /** The columns of the tables in `fills`. */
  filled: readonly (TableColumns | undefined)[] = none;
  /** The SQL used to prepare it on another node. */
  text: string;
  added: readonly string[] = none;
  /** The number of the first parameter in `added`. */
  first = 0;
  /** The Describe response and its columns; undefined until described. */
  told: { readonly description: Uint8Array; readonly columns: Columns } | undefined;

  /** `analysis` covers the whole query string that contains `prepare`. */
  constructor(
    prepare: StatementFacts["prepares"][number],
    facts: StatementFacts,
    nodes: readonly NodeId[],
  ) {
    super(prepare.name);
    this.nodes = nodes;
    this.sql = this.text = prepare.sql;
    this.reads = facts.destination === "either" && !facts.multiStatement;
    this.readFacts = this.reads ? facts : undefined;
    this.calledFunctions = facts.calledFunctions;
    this.readTables = this.reads ? facts.maybeTemporary : none;
    this.changedTables = prepare.changedTables;
    this.fills = prepare.fills;
    this.inserts = prepare.inserts;
    this.changes = prepare.changes;
    this.snapshotPlace = snapshotPlace(facts);
    this.setting = facts;
  }

  /** Its ParameterDescription; undefined if it may have parameters and has not been described. */
  get parameters(): Uint8Array | undefined {
    if (this.told !== undefined) return parametersIn(this.told.description);
    return withoutParameters.test(this.sql) ? parametersIn(bareStatement) : undefined;
  }

  /** The Describe response, if the statement is known to return no columns. */
  get descriptionWithoutColumns(): Uint8Array | undefined {
    const { told, sql } = this;
    if (told !== undefined) return hasColumns(told.description) ? undefined : told.description;
    const isWrite = withoutParameters.exec(sql)?.[1] !== undefined;
    return isWrite && !/returning/i.test(sql) ? bareStatement : undefined;
  }

  rewrite({ text, added, first }: NodeText): void {
    this.text = text;
    this.added = added;
    this.first = first;
  }

  override isOn({ id }: NodeLink): boolean {
    return this.nodes.includes(id);
  }

  addNode(node: NodeId): void {
    if (!this.nodes.includes(node)) this.nodes = [...this.nodes, node].sort((a, b) => a - b);
    this.placedNames?.add(this.name);
  }

  removeNode(node: NodeId): void {
    if (this.nodes.includes(node)) this.nodes = this.nodes.filter((id) => id !== node);
  }
}

export type OwnAction =
  /** PGPOOL EXPLAIN ROUTE of `sql`. */
  | { readonly kind: "explain"; readonly sql: string }
  | { readonly kind: "command"; readonly sql: string; readonly facts: StatementFacts }
  | { readonly kind: "deallocate"; readonly name: string };

/** A protocol-level statement that pgpool handles without a server. */
export class OwnStatement extends SettledStatement {
  readonly action: OwnAction;

  constructor(name: string, action: OwnAction) {
    super(name);
    this.action = action;
  }

  override isOn(): boolean {
    return false;
  }
}
