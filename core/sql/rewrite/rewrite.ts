/**
 * Statement rewriting for native replication. Values that would differ between nodes, mainly the
 * time, are computed on the main node and substituted for all nodes. This module only computes and
 * applies edits.
 *
 * Simple protocol: if `needsRewriting`, the session gets the edits from `parser.rewriting`, runs
 * `valuesQuery` on the main node in the statement's transaction, and sends `withLiterals`. If the
 * rewriting is `stable`, the main node returns only now() and runs the original SQL.
 *
 * `context.columnsOf` reads the relation cache, which routing has populated for all tables in
 * `fills`. A PREPARE gets parameters instead of literals. The session stores `rewriting.prepares`
 * by name and returns them from `context.addedParameters`. EXECUTE is rewritten on any node.
 *
 * Extended protocol: `withParameters` appends parameters after the client's, and the main node
 * computes their values before each Bind. core/wire/added_parameters.ts builds the messages and
 * hides the parameters from the client. With `literalsOnly` the grammar allows no parameters, so
 * the values are computed before Parse, which is repeated for each later Bind.
 */

import { characterCount } from "../../wire/encodings.ts";
import type { RelationName } from "../syntax/parse_tree.ts";
import { literal } from "../syntax/quoting.ts";
import type { TableColumns } from "./table_columns.ts";

export type RewriteContext = {
  /** Undefined, or without columns, when the table is unknown. */
  columnsOf(table: RelationName): TableColumns | undefined;
  /** The values that pgpool has added to the prepared statement, as expressions for the main node. */
  addedParameters(statement: string): readonly string[];
};

/** Literal SQL, an index into `expressions`, or a parameter of a PREPARE. */
export type Piece = string | { readonly value: number } | { readonly parameter: number };

/** The range in the text that is replaced. It is empty for an insertion. */
export type Edit = {
  readonly from: number;
  readonly to: number;
  readonly pieces: readonly Piece[];
};

/** `first` is the number of the first added parameter. */
export type PrepareParameters = {
  readonly name: string;
  readonly expressions: readonly string[];
  readonly first: number;
};

export type Rewriting = {
  /** Expressions of type text. */
  readonly expressions: readonly string[];
  /** In the order of the text. They do not overlap. */
  readonly edits: readonly Edit[];
  /**
   * The PREPAREs in the text to which parameters were added. Their values are computed before each EXECUTE.
   */
  readonly prepares: readonly PrepareParameters[];
  readonly literalsOnly: boolean;
  /**
   * Whether all values are the start time of the transaction, in a single statement. Then the main node may
   * run the original text, after it has returned the time for the other nodes.
   */
  readonly stable: boolean;
  /** Whether the edits are the same for all texts that differ only in constants. */
  readonly reusable: boolean;
  /** The highest parameter number in the original text. */
  readonly parametersMax: number;
};

/** The query for the main node. */
export const valuesQuery = (expressions: readonly string[]): string =>
  `SELECT ${expressions.join(", ")}`;

/** Returns the text for the value with this index. */
type ValueRenderer = (index: number) => string;

/** `row` is the result of `valuesQuery`. */
export const literals =
  (row: readonly (string | null)[]): ValueRenderer =>
  (index) => {
    const value = row[index] ?? null;
    return value === null ? "NULL" : literal(value);
  };

const parametersFrom =
  (first: number): ValueRenderer =>
  (index) =>
    `$${first + index}`;

/** The text with the values as literals. */
export const withLiterals = (
  sql: string,
  { edits }: Rewriting,
  row: readonly (string | null)[],
): string => applyEdits(sql, edits, literals(row));

type Parameterised = {
  readonly sql: string;
  readonly renderValue: ValueRenderer;
  /** The number of the first added parameter. */
  readonly first: number;
};

/** The text with parameters for the values. `declared` is the number of types in the Parse message. */
export function withParameters(sql: string, rewriting: Rewriting, declared: number): Parameterised {
  const first = Math.max(declared, rewriting.parametersMax) + 1;
  const renderValue = parametersFrom(first);
  return { sql: applyEdits(sql, rewriting.edits, renderValue), renderValue, first };
}

function applyEdits(sql: string, edits: readonly Edit[], renderValue: ValueRenderer): string {
  const parts: string[] = [];
  let at = 0;
  for (const { from, to, pieces } of edits) {
    parts.push(sql.slice(at, from), renderPieces(pieces, renderValue));
    at = to;
  }
  parts.push(sql.slice(at));
  return parts.join("");
}

function renderPieces(pieces: readonly Piece[], renderValue: ValueRenderer): string {
  const texts = pieces.map((piece) => {
    if (typeof piece === "string") return piece;
    return "value" in piece ? renderValue(piece.value) : `$${piece.parameter}`;
  });
  return texts.join("");
}

/**
 * Converts the position in an error (field P, in characters from 1) from the rewritten text to the client's
 * text. A position within inserted text becomes that of the insertion.
 */
export function originalPosition(
  sql: string,
  { edits }: Rewriting,
  renderValue: ValueRenderer,
  position: number,
): number {
  let remaining = position - 1;
  let at = 0;
  for (const { from, to, pieces } of edits) {
    const unchanged = characterCount(sql.slice(at, from));
    if (remaining < unchanged) break;
    const inserted = characterCount(renderPieces(pieces, renderValue));
    if (remaining < unchanged + inserted) return characterCount(sql.slice(0, from)) + 1;
    remaining -= unchanged + inserted;
    at = to;
  }
  return characterCount(sql.slice(0, at)) + remaining + 1;
}
