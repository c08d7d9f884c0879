/** Internally generated result sets and their wire encoding. */

import { type RowField, writeBackend } from "../../wire/backend.ts";
import { ByteWriter } from "../../wire/bytes.ts";
import { forClient } from "../../wire/encodings.ts";
import { encodeText } from "../../wire/text.ts";
import { type CounterTable, declarationsOf } from "../view/counters.ts";

/** All values are text. NULL (undefined) means that a value is not known. */
export type Table = {
  readonly columns: readonly string[];
  /** The type OID of each column, when not all are `text`. */
  readonly types?: readonly number[];
  readonly rows: readonly (readonly (string | undefined)[])[];
};

/** A column name and its formatter. */
export type Column<T> = readonly [name: string, print: (item: T) => string | number | undefined];

export function tableOf<T>(columns: readonly Column<T>[], items: readonly T[]): Table {
  return {
    columns: columns.map(([name]) => name),
    rows: items.map((item) => columns.map(([, print]) => print(item)?.toString())),
  };
}

export const inClientEncoding = (table: Table, encoding: string): Table => ({
  ...table,
  rows: table.rows.map((row) => row.map((value) => value && forClient(value, encoding))),
});

export type TypedColumn<T> = readonly [...Column<T>, type: number];

export const typedTableOf = <T>(
  columns: readonly TypedColumn<T>[],
  items: readonly T[],
): Table => ({
  ...tableOf(
    columns.map(([name, print]): Column<T> => [name, print]),
    items,
  ),
  types: columns.map(([, , type]) => type),
});

/**
 * The type OID and the formats of the columns. Text and binary format are the same for `text`. `formats`
 * are those of the Bind message: none for text, one for all columns, or one for each.
 */
export type TextType = { readonly typeId: number; readonly formats: readonly number[] };

/** Pgpool-II describes its columns without a type. */
const untyped: TextType = { typeId: 0, formats: [] };

/** The messages RowDescription, DataRow and CommandComplete. The caller adds ReadyForQuery. */
export function encodeTable({ columns, rows }: Table, type: TextType = untyped): Uint8Array {
  const writer = new ByteWriter();
  writeColumns(writer, columns, type);
  writeRows(writer, rows);
  writeBackend(writer, { kind: "CommandComplete", tag: `SELECT ${rows.length}` });
  return writer.take();
}

/** Encodes with column types, as PgBouncer's console does. */
export function encodeTypedTable({ columns, types = [], rows }: Table): Uint8Array {
  const writer = new ByteWriter();
  const fields = columns.map((name, columnNumber): RowField => {
    const typeId = types[columnNumber] ?? TEXT;
    const typeSize = SIZES[typeId] ?? -1;
    return { name, tableId: 0, columnNumber, typeId, typeSize, typeModifier: -1, format: 0 };
  });
  writeBackend(writer, { kind: "RowDescription", fields });
  writeRows(writer, rows);
  writeBackend(writer, { kind: "CommandComplete", tag: "SHOW" });
  return writer.take();
}

/** OIDs of PostgreSQL's types. */
export const TEXT = 25;
export const INT4 = 23;
export const INT8 = 20;
export const NUMERIC = 1700;
/** The sizes of fixed-length types. */
const SIZES: { readonly [oid: number]: number } = { [INT4]: 4, [INT8]: 8 };

export function writeColumns(writer: ByteWriter, columns: readonly string[], type: TextType): void {
  const fields = columns.map((name, columnNumber) => fieldOf(name, columnNumber, type));
  writeBackend(writer, { kind: "RowDescription", fields });
}

export function writeRows(writer: ByteWriter, rows: Table["rows"]): void {
  for (const row of rows) {
    writeBackend(writer, { kind: "DataRow", values: row.map(encodeValue) });
  }
}

const encodeValue = (value: string | undefined): Uint8Array | null =>
  value === undefined ? null : encodeText(value);

/** The column belongs to no table, and is numbered from 0, as in Pgpool-II. */
const fieldOf = (name: string, columnNumber: number, { typeId, formats }: TextType): RowField => ({
  name,
  tableId: 0,
  columnNumber,
  typeId,
  typeSize: -1,
  typeModifier: typeId === 0 ? 0 : -1,
  format: formats[formats.length === 1 ? 0 : columnNumber] === 1 ? 1 : 0,
});

/** The columns that the counters of `table` declare. */
export const counterColumns = <Row, Name extends string>(
  table: CounterTable<Name>,
  countsOf: (row: Row) => Readonly<Record<Name, number>>,
): readonly Column<Row>[] =>
  declarationsOf(table).flatMap(([name, { column }]): Column<Row>[] =>
    column === undefined ? [] : [[column, (row) => countsOf(row)[name]]],
  );
