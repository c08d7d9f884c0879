/**
 * Locates what must be rewritten: current-time expressions, time-dependent defaults, and EXECUTE of
 * statements with added parameters. The parse tree gives the start of an expression and the tokens
 * its end. See `rewrite.ts`.
 */

import { asDecoded } from "../../wire/encodings.ts";
import { nameOf } from "../syntax/escaped_names.ts";
import {
  anyField,
  childList,
  childNode,
  flagField,
  isNode,
  numberField,
  type TaggedNode,
  type TreeNode,
  tagged,
  textField,
  unwrap,
  walkTree,
} from "../syntax/parse_tree.ts";
import { quoteName } from "../syntax/quoting.ts";
import { analyzedBy } from "../syntax/statement.ts";
import { timeConstant, timeExpressionOf } from "../syntax/time_expressions.ts";
import type { TokenizedSql } from "../syntax/tokens.ts";
import {
  type InsertionPoint,
  insertionPointOf,
  isBareValues,
  mayCompareRows,
  queryAt,
  type RowSource,
  rowSourcesOf,
  type Span,
  widthOf,
} from "./inserted_rows.ts";
import type { Edit, Piece, PrepareParameters, RewriteContext, Rewriting } from "./rewrite.ts";
import {
  type Column,
  defaultSql,
  resolveName,
  sqlFor,
  type TableColumns,
  typeInQuery,
} from "./table_columns.ts";
import { namesOf, writtenTable } from "./written_table.ts";

/** Statements that are searched for the time and for defaults, directly and within PREPARE. */
const rewrittenTags: ReadonlySet<string> = new Set([
  "InsertStmt",
  "UpdateStmt",
  "DeleteStmt",
  "MergeStmt",
  "SelectStmt",
  "CopyStmt",
  "CallStmt",
  "ExecuteStmt",
  "PrepareStmt",
]);

/** The statement to search: for EXPLAIN ANALYZE and CREATE TABLE AS the one within it. */
export function rewrittenPart(statement: TaggedNode): TaggedNode | undefined {
  const { tag, node } = statement;
  if (tag === "ExplainStmt") {
    const inner = analyzedBy(node) ?? executeIn(node);
    return inner === undefined ? undefined : rewrittenPart(inner);
  }
  if (tag === "CreateTableAsStmt") {
    if (textField(node, "objtype") !== "OBJECT_TABLE") return undefined;
    const inner = tagged(anyField(node, "query"));
    return inner === undefined ? undefined : rewrittenPart(inner);
  }
  return rewrittenTags.has(tag) ? statement : undefined;
}

/** EXPLAIN EXECUTE without ANALYZE needs all parameters too. */
function executeIn(explain: TreeNode): TaggedNode | undefined {
  const inner = tagged(anyField(explain, "query"));
  if (inner?.tag === "ExecuteStmt") return inner;
  return inner?.tag === "CreateTableAsStmt" ? executeIn(inner.node) : undefined;
}

/** Undefined when nothing has to be changed. `statements` has all statements of the text, in order. */
export function planRewriting(
  text: TokenizedSql,
  statements: readonly (TaggedNode & { readonly offset: number })[],
  context: RewriteContext,
): Rewriting | undefined {
  const plan = new Plan(text, context);
  for (const statement of statements) plan.statement(statement, statement.offset);
  return plan.result(statements);
}

/** The values for the text, or for one PREPARE in it. */
type Values = {
  readonly valueSql: string[];
  /**
   * The number of the first added parameter in a PREPARE; undefined when the values are inserted as
   * literals.
   */
  readonly firstParameter: number | undefined;
};

class Plan {
  readonly #text: TokenizedSql;
  readonly #context: RewriteContext;
  /** Keyed by position, because a parse tree may contain a location twice. */
  readonly #edits = new Map<number, Edit>();
  readonly #insertions = new Map<number, Edit>();
  readonly #prepares: PrepareParameters[] = [];
  /** Values added to earlier PREPAREs of this query, which the session has not recorded yet. */
  readonly #addedParameters = new Map<string, readonly string[]>();
  readonly #outer: Values = { valueSql: [], firstParameter: undefined };
  #values: Values = this.#outer;
  #literalsOnly = false;
  #stable = true;
  #reusable = true;

  constructor(text: TokenizedSql, context: RewriteContext) {
    this.#text = text;
    this.#context = context;
  }

  result(statements: readonly TaggedNode[]): Rewriting | undefined {
    if (this.#edits.size + this.#insertions.size === 0) return undefined;
    // An insertion comes before a replacement at the same position.
    const edits = [...this.#insertions.values(), ...this.#edits.values()];
    edits.sort((a, b) => a.from - b.from || a.to - b.to);
    return {
      expressions: this.#outer.valueSql,
      edits,
      prepares: this.#prepares,
      literalsOnly: this.#literalsOnly || statements.length > 1,
      stable: this.#stable && statements.length === 1,
      reusable: this.#reusable,
      parametersMax: Math.max(0, ...statements.map(parametersMax)),
    };
  }

  statement(statement: TaggedNode, offset: number): void {
    const part = rewrittenPart(statement);
    if (part === undefined) return;
    if (part.tag === "PrepareStmt") {
      this.#prepare(part);
      return;
    }
    if (part.tag === "ExecuteStmt") this.#execute(part.node, offset);
    // The grammar does not allow parameters in these statements.
    if (part.tag === "ExecuteStmt" || part.tag === "CopyStmt") this.#literalsOnly = true;
    if (part.tag === "CopyStmt") this.#stable = false; // during a COPY the main node cannot run a query
    this.#walk(part);
  }

  #prepare(statement: TaggedNode): void {
    const { node } = statement;
    const query = tagged(anyField(node, "query"));
    const part = query && rewrittenPart(query);
    if (part === undefined) return;
    this.#stable = false;
    const declared = Math.max(childList(node, "argtypes").length, parametersMax(statement));
    this.#values = { valueSql: [], firstParameter: declared + 1 };
    this.#walk(part);
    const { valueSql } = this.#values;
    const first = declared + 1;
    const name = textField(node, "name");
    if (valueSql.length > 0) this.#prepares.push({ name, expressions: valueSql, first });
    this.#addedParameters.set(name, valueSql);
    this.#values = this.#outer;
  }

  /** The values of the added parameters follow the client's arguments. */
  #execute(node: TreeNode, offset: number): void {
    const name = textField(node, "name");
    const added = this.#addedParameters.get(name) ?? this.#context.addedParameters(name);
    if (added.length === 0) return;
    this.#stable = false;
    const text = this.#text;
    let at = text.tokenAtByte(offset) ?? text.tokens.length;
    const begins = (index: number) => text.is(index, "execute") && isName(text, index + 1, name);
    while (at < text.tokens.length && !begins(at)) at++;
    if (at === text.tokens.length) return;
    const values = separated(added.map((valueSql) => this.#placeholder(valueSql)));
    if (text.is(at + 2, "(")) {
      const close = text.close(at + 2);
      const before = close === at + 3 ? [] : [", "];
      this.#insert(text.fromOf(close), [...before, ...values]);
    } else this.#insert(text.toOf(at + 1), ["(", ...values, ")"]);
  }

  // ------------------------------------------------------------ edits

  #placeholder(valueSql: string): Piece {
    const { valueSql: all, firstParameter } = this.#values;
    let index = all.indexOf(valueSql);
    if (index < 0) index = all.push(valueSql) - 1;
    return firstParameter === undefined ? { value: index } : { parameter: firstParameter + index };
  }

  #replace(from: number, to: number, pieces: readonly Piece[]): void {
    this.#edits.set(from, { from, to, pieces });
  }

  #insert(at: number, pieces: readonly Piece[]): void {
    this.#insertions.set(at, { from: at, to: at, pieces });
  }

  // ------------------------------------------------------------ the tree

  #walk(root: TaggedNode): void {
    walkTree(root, (field, child) => {
      if (isNode(child)) return this.#visit(field, child);
      if (field === "targetList" || field === "exprs") this.#nameTargets(child);
      return true;
    });
  }

  /** Returns false when its children need no visit. */
  #visit(field: string, node: TreeNode): boolean {
    switch (field) {
      case "FuncCall":
      case "SQLValueFunction":
      case "TypeCast":
        return !this.#rewriteTime(field, node, []);
      case "RangeFunction":
        this.#nameFunction(node);
        return true;
      case "InsertStmt":
        this.#insertStatement(node);
        return true;
      case "UpdateStmt":
        this.#rewriteSetDefaults(childList(node, "targetList"), this.#columnsOf(node));
        return true;
      case "MergeStmt":
        this.#mergeStatement(node);
        return true;
      default:
        return true;
    }
  }

  #columnsOf(statement: TreeNode): TableColumns | undefined {
    const table = writtenTable(statement);
    return table && this.#context.columnsOf(table);
  }

  // ------------------------------------------------------------ the time

  /**
   * Rewrites a current-time expression and appends `after`, such as an alias. Returns whether the
   * node is one, even if already rewritten.
   */
  #rewriteTime(tag: string, node: TreeNode, after: readonly Piece[], before = ""): boolean {
    const timeExpr = timeExpressionOf(tag, node);
    if (timeExpr === undefined) return false;
    const text = this.#text;
    const isConstant = timeExpr.form === "constant";
    const constant = isConstant ? timeConstant(node) : undefined;
    const first = text.tokenAtByte(numberField(constant ?? node, "location"));
    if (first === undefined) return false;
    const from = text.fromOf(first);
    if (this.#edits.has(from)) return true;
    if (!timeExpr.stable) this.#stable = false;
    if (timeExpr.hasPrecision) this.#reusable = false;
    const timestamp: Piece[] = [this.#placeholder(timeExpr.valueSql), "::pg_catalog.text"];
    if (isConstant) this.#timeConstant(node, first, timestamp);
    else {
      const to = timeExpr.form === "call" ? callEnd(text, first) : keywordEnd(text, first);
      const pieces = [before, "CAST(", ...timestamp, ` AS ${timeExpr.type})`, ...after];
      this.#replace(
        from,
        to,
        pieces.filter((piece) => piece !== ""),
      );
    }
    return true;
  }

  #timeConstant(cast: TreeNode, constant: number, timestamp: readonly Piece[]): void {
    const text = this.#text;
    const location = anyField(cast, "location");
    const type = text.tokenAtByte(numberField(childNode(cast, "typeName") ?? {}, "location"));
    // In TIMESTAMP 'now' the cast has no location in the parse tree, since the type comes first.
    if (location === -1 && type !== undefined && type < constant) {
      const name = text.sql.slice(text.fromOf(type), text.toOf(constant - 1));
      this.#reusable = false;
      const pieces = ["CAST(", ...timestamp, ` AS ${name})`];
      this.#replace(text.fromOf(type), text.toOf(constant), pieces);
    } else this.#replace(text.fromOf(constant), text.toOf(constant), timestamp);
  }

  /** A result column without an alias has the name of its expression, which the rewritten one must keep. */
  #nameTargets(targets: readonly unknown[]): void {
    for (const item of targets) {
      const target = unwrap(item, "ResTarget");
      if (target === undefined || textField(target, "name") !== "") continue;
      const value = tagged(anyField(target, "val"));
      const naming = value && namingNode(value);
      const timeExpr = naming && timeExpressionOf(naming.tag, naming.node);
      if (naming === undefined || timeExpr === undefined || timeExpr.form === "constant") continue;
      const alias = ` AS ${quoteName(timeExpr.name)}`;
      if (naming.node === value?.node) this.#rewriteTime(naming.tag, naming.node, [alias]);
      else this.#rewriteTime(naming.tag, naming.node, [`${alias})`], "(SELECT ");
    }
  }

  /** `FROM now()` is a table with the name `now`. */
  #nameFunction(node: TreeNode): void {
    const functions = childList(node, "functions");
    const first = unwrap(functions[0], "List");
    const call = first && tagged(childList(first, "items")[0]);
    if (functions.length !== 1 || call === undefined || childNode(node, "alias")) return;
    const timeExpr = timeExpressionOf(call.tag, call.node);
    if (timeExpr !== undefined && !flagField(node, "ordinality")) {
      this.#rewriteTime(call.tag, call.node, [` AS ${quoteName(timeExpr.name)}`]);
    }
  }

  // ------------------------------------------------------------ defaults

  #defaultValue(column: Column): Piece {
    this.#stable = false; // the default may contain more than the time, and may have changed
    return this.#placeholder(defaultSql(column));
  }

  /** Replaces `SET column = DEFAULT`, also within a row of values. */
  #rewriteSetDefaults(targets: readonly unknown[], table: TableColumns | undefined): void {
    if (table === undefined) return;
    for (const item of targets) {
      const target = unwrap(item, "ResTarget");
      const column =
        target && timeDefaultColumn(table, resolveName(table, textField(target, "name")));
      if (target === undefined || column === undefined) continue;
      if (childList(target, "indirection").length > 0) continue;
      const set = defaultOf(anyField(target, "val"));
      const at = set && this.#text.tokenAtByte(numberField(set, "location"));
      if (at !== undefined) this.#replaceToken(at, this.#defaultValue(column));
    }
  }

  #replaceToken(index: number, piece: Piece): void {
    const text = this.#text;
    this.#replace(text.fromOf(index), text.toOf(index), [piece]);
  }

  #insertStatement(node: TreeNode): void {
    const table = this.#columnsOf(node);
    const conflict = childNode(node, "onConflictClause");
    if (conflict !== undefined) this.#rewriteSetDefaults(childList(conflict, "targetList"), table);
    const relation = childNode(node, "relation");
    if (table === undefined || relation === undefined) return;
    const text = this.#text;
    const first = text.tokenAtByte(numberField(relation, "location"));
    if (first === undefined) return;
    let after = text.nameEnd(first);
    if (text.is(after, "as")) after += 2;
    const source = childNode(childNode(node, "selectStmt") ?? {}, "SelectStmt");
    const named = namesOf(childList(node, "cols"));
    const start = named.length > 0 ? text.close(after) + 1 : after;
    const query = source && mayCompareRows(source) ? queryAt(text, start, node) : undefined;
    const needsCasts = source && !isBareValues(source);
    this.#addDefaults(table, named, after, source && rowSourcesOf(source), needsCasts, query);
  }

  #mergeStatement(node: TreeNode): void {
    const table = this.#columnsOf(node);
    const relation = childNode(node, "relation");
    if (table === undefined || relation === undefined) return;
    const text = this.#text;
    let at = text.tokenAtByte(numberField(relation, "location")) ?? text.tokens.length;
    for (const item of childList(node, "mergeWhenClauses")) {
      const clause = unwrap(item, "MergeWhenClause");
      if (clause === undefined) continue;
      const kind = textField(clause, "commandType");
      if (kind === "CMD_UPDATE") this.#rewriteSetDefaults(childList(clause, "targetList"), table);
      if (kind !== "CMD_INSERT") continue;
      while (at < text.tokens.length && !(text.is(at, "then") && text.is(at + 1, "insert"))) at++;
      at += 2;
      const values = childList(clause, "values");
      const source =
        values.length === 0 ? undefined : [{ kind: "values" as const, rows: [values] }];
      this.#addDefaults(table, namesOf(childList(clause, "targetList")), at, source);
    }
  }

  /**
   * `after` is the token after the table name, `named` the column list, and `sources` undefined for
   * DEFAULT VALUES. `needsCasts`: the rows come from a query. `query`: its tokens, if it must be
   * wrapped instead of extended.
   */
  #addDefaults(
    table: TableColumns,
    named: readonly string[],
    after: number,
    sources: readonly RowSource[] | undefined,
    needsCasts = false,
    query?: Span,
  ): void {
    const text = this.#text;
    if (sources?.[0] === undefined) {
      this.#defaultValues(table, after);
      return;
    }
    const width = widthOf(sources);
    const list =
      named.length > 0
        ? named.map((name) => resolveName(table, name))
        : table.columns.slice(0, width).map(({ name }) => name);
    if (list.length === 0) return;
    const point: InsertionPoint | undefined = query
      ? { kind: "around", query }
      : insertionPointOf(text, sources[0]);
    const missing = table.columns.filter(
      ({ name, timeDefault }) => timeDefault !== undefined && !list.includes(name),
    );
    if (point?.kind === "values") this.#defaultsInRows(table, list, point.rows);
    const areColumnsKnown = named.length > 0 || width !== undefined;
    if (missing.length === 0 || !areColumnsKnown || point === undefined) return;
    const added = missing.map(({ name }) => name);
    if (named.length > 0)
      this.#insert(text.fromOf(text.close(after)), [`, ${listOf(table, added)}`]);
    else this.#insert(text.toOf(after - 1), [` (${listOf(table, [...list, ...added])})`]);
    this.#append(missing, point, needsCasts);
  }

  #defaultValues(table: TableColumns, after: number): void {
    const text = this.#text;
    const timeColumns = table.columns.filter((column) => column.timeDefault !== undefined);
    let at = after;
    while (at < after + 4 && !text.is(at, "default")) at++;
    if (timeColumns.length === 0 || !text.is(at, "default") || !text.is(at + 1, "values")) return;
    const names = listOf(
      table,
      timeColumns.map(({ name }) => name),
    );
    const values = separated(timeColumns.map((column) => this.#defaultValue(column)));
    this.#replace(text.fromOf(at), text.toOf(at + 1), [`(${names}) VALUES (`, ...values, ")"]);
  }

  #defaultsInRows(table: TableColumns, list: readonly string[], rows: readonly Span[]): void {
    const text = this.#text;
    for (const row of rows) {
      for (const [index, item] of text.items(row.from, row.to).entries()) {
        if (item.to - item.from !== 1 || !text.is(item.from, "default")) continue;
        const column = timeDefaultColumn(table, list[index] ?? "");
        if (column !== undefined) this.#replaceToken(item.from, this.#defaultValue(column));
      }
    }
  }

  /** Adds values at the end of each row, or after the last column of a SELECT. */
  #append(missing: readonly Column[], point: InsertionPoint, needsCasts: boolean): void {
    const text = this.#text;
    // Otherwise the column is named after its type, which ORDER BY could match.
    const alias = point.kind === "select" ? ' AS "?column?"' : "";
    const values = missing.flatMap((column) => {
      const value = this.#defaultValue(column);
      return needsCasts ? [", CAST(", value, ` AS ${typeInQuery(column)})${alias}`] : [", ", value];
    });
    if (point.kind === "select") this.#insert(text.toOf(point.end - 1), values);
    else if (point.kind === "values")
      for (const { to } of point.rows) this.#insert(text.fromOf(to), values);
    else {
      // The list of columns may be inserted at the same position, and must come first.
      const from = text.fromOf(point.query.from);
      const space = text.toOf(point.query.from - 1) === from ? " " : "";
      this.#replace(from, from, [`${space}SELECT *`, ...values, " FROM ("]);
      this.#insert(text.toOf(point.query.to - 1), [") AS inserted "]);
    }
  }
}

const listOf = (table: TableColumns, names: readonly string[]): string =>
  sqlFor(table, names.map(quoteName).join(", "));

const timeDefaultColumn = (table: TableColumns, name: string): Column | undefined =>
  table.columns.find((column) => column.name === name && column.timeDefault !== undefined);

/** The DEFAULT in a value, alone or in a row. */
function defaultOf(value: unknown): TreeNode | undefined {
  const multiple = unwrap(value, "MultiAssignRef");
  if (multiple === undefined) return unwrap(value, "SetToDefault");
  const row = unwrap(anyField(multiple, "source"), "RowExpr");
  return row && unwrap(childList(row, "args")[numberField(multiple, "colno") - 1], "SetToDefault");
}

/**
 * The part of an expression that gives a column its name (PostgreSQL's FigureColname), as far as that may
 * be the current time.
 */
function namingNode(value: TaggedNode): TaggedNode | undefined {
  let at: TaggedNode | undefined = value;
  for (let depth = 0; at !== undefined && depth < 100; depth++) {
    if (timeExpressionOf(at.tag, at.node) !== undefined) return at;
    if (at.tag === "TypeCast" || at.tag === "CollateClause") at = tagged(anyField(at.node, "arg"));
    else if (at.tag === "CaseExpr") at = tagged(anyField(at.node, "defresult"));
    else return undefined;
  }
  return undefined;
}

function callEnd(text: TokenizedSql, first: number): number {
  return text.toOf(text.close(text.nameEnd(first)));
}

/** CURRENT_TIMESTAMP or CURRENT_TIMESTAMP(3). */
function keywordEnd(text: TokenizedSql, first: number): number {
  return text.toOf(text.is(first + 1, "(") ? text.close(first + 1) : first);
}

/** The parser truncates names to 63 bytes at a character boundary. */
function isName(text: TokenizedSql, index: number, name: string): boolean {
  const written = asDecoded(nameOf(text.sql.slice(text.fromOf(index), text.toOf(index))));
  return written === name || (Buffer.byteLength(name) >= 60 && written.startsWith(name));
}

function separated(pieces: readonly Piece[]): Piece[] {
  return pieces.flatMap((piece, index) => (index === 0 ? [piece] : [", ", piece]));
}

/** The highest `$n` in the statement. */
function parametersMax(statement: TaggedNode): number {
  let highest = 0;
  walkTree(statement, (field, child) => {
    if (field === "ParamRef" && isNode(child)) {
      highest = Math.max(highest, numberField(child, "number"));
    }
    return true;
  });
  return highest;
}
