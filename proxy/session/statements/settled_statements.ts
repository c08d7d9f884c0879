/**
 * The prepared statements that take their names only when they exist for certain: those of SQL's PREPARE, and
 * those that pgpool answers itself. Unlike a Parse that was sent to a server, they are never undone.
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
  /** It is older than any Parse or Close that is not answered yet. */
  readonly serial = 0;
  /** The registry lists the statements that a node may have. The statement adds its name when a node gets it. */
  placedNames: Set<string> | undefined;

  constructor(name: string) {
    this.name = name;
  }

  /** Whether SQL finds the statement on this node. */
  abstract isOn(link: NodeLink): boolean;
}

/** A statement of SQL's PREPARE, with the nodes that have it. */
export class SqlStatement extends SettledStatement implements KnownStatement {
  /** The list is replaced and never changed, as routes refer to it. */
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
  /** The text with which it is prepared on another node. */
  text: string;
  added: readonly string[] = none;
  /** The number of the first parameter in `added`. */
  first = 0;
  /** A server's answer to a Describe, and the columns in it; undefined when none was asked. */
  told: { readonly description: Uint8Array; readonly columns: Columns } | undefined;

  /** `facts` describe the whole text, of which `prepare` is one statement. */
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

  /** Its ParameterDescription; undefined when it may have parameters and no server was asked. */
  get parameters(): Uint8Array | undefined {
    if (this.told !== undefined) return parametersIn(this.told.description);
    return withoutParameters.test(this.sql) ? parametersIn(bareStatement) : undefined;
  }

  /** The answer to a Describe, if the statement is known to have no columns. */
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

/** A statement of Parse that pgpool answers. */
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
