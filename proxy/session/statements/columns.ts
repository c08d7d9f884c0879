/** Reads a statement's result columns and compares them with those described to the client. */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { decodeBackend, encodeBackend, type RowField } from "../../../core/wire/backend.ts";
import { BACKEND } from "../../../core/wire/codes.ts";
import { frameOf } from "../../../core/wire/frame.ts";
import { latin1Text } from "../../protocol/messages.ts";
import { endOfFrame } from "../../protocol/server_frames.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";

/** Matches PostgreSQL's message and routine name, which some drivers check. */
export const columnsChanged = encodeBackend({
  kind: "ErrorResponse",
  fields: [
    { code: "S", value: "ERROR" },
    { code: "V", value: "ERROR" },
    { code: "C", value: "0A000" },
    { code: "M", value: "cached plan must not change result type" },
    { code: "R", value: "RevalidateCachedQuery" },
  ],
});

/**
 * Compares names and types but not source tables, as PostgreSQL does. `arePhysicalReplicas`:
 * user-defined types have the same OIDs on all servers.
 */
export function areSameColumns(
  described: Columns,
  found: Columns,
  arePhysicalReplicas: boolean,
): boolean {
  if (described === found || described === undefined || found === undefined) return true;
  return !arePhysicalReplicas && withoutUserTypes(described) === withoutUserTypes(found);
}

export const hasUserTypes = (columns: string): boolean => withoutUserTypes(columns) !== columns;

const withoutUserTypes = (columns: string): string =>
  columns.replace(/(?<=^|\0)(\d+) \S+/g, (type, oid) =>
    Number(oid) < FIRST_NORMAL_OID ? type : "user",
  );

/** Types with a lower OID are built in, and the same on every server. */
export const FIRST_NORMAL_OID = 16384;

/**
 * The type OID, type modifier and name of each column, in one string. Thousands of lists are cached,
 * and an object per column would take several times the memory. Empty for a statement that returns
 * no rows; undefined while they are not known.
 */
export type Columns = string | undefined;

const joinFields = (fields: readonly RowField[]): string =>
  fields.map(({ typeId, typeModifier, name }) => `${typeId} ${typeModifier} ${name}`).join("\0");

/** Returns a handler that passes the columns of a Describe response to `described`. */
export const columnsReader =
  (described: (columns: Columns) => void) =>
  (frame: Uint8Array): void => {
    if (frame[0] !== BACKEND.ParameterDescription) described(columnsOf(frame));
  };

/** The response to a statement Describe. */
export type Description = {
  readonly response: Uint8Array;
  /** The DDL generation when the statement was parsed. */
  readonly generation: number;
};

/**
 * Returns a handler for a statement Describe response. `described` gets both messages concatenated,
 * and the columns.
 */
export function descriptionReader(described: (description: Uint8Array, columns: Columns) => void) {
  let parameters: Uint8Array | undefined;
  return (frame: Uint8Array): void => {
    if (frame[0] === BACKEND.ParameterDescription) parameters = frame.slice();
    else if (parameters !== undefined)
      described(Buffer.concat([parameters, frame]), columnsOf(frame));
  };
}

/** The leading ParameterDescription of a statement Describe response. */
export const parametersIn = (description: Uint8Array): Uint8Array =>
  description.subarray(0, endOfFrame(description, 0));

/** The columns in a statement Describe response. */
export const columnsIn = (description: Uint8Array): Columns =>
  columnsOf(description.subarray(endOfFrame(description, 0)));

/** Whether a statement Describe response has columns. */
export const hasColumns = (description: Uint8Array): boolean =>
  description[endOfFrame(description, 0)] !== BACKEND.NoData;

/** Clients and connections share equal column lists, which then compare by identity. */
const columnsByMessage = new GenerationalCache<string>({
  countMax: 4000,
  weightMax: 2 ** 20,
  weigh: (key) => key.length,
});

/** Reads a RowDescription or NoData message. */
export function columnsOf(frame: Uint8Array): Columns {
  const key = latin1Text(frame, 0, frame.length);
  let columns = columnsByMessage.get(key);
  if (columns === undefined) {
    const message = decodeBackend(frameOf(frame));
    columns = message.kind === "RowDescription" ? joinFields(message.fields) : "";
    columnsByMessage.set(key, columns);
  }
  return columns;
}

/**
 * Whether DDL can change the result columns, which requires the statement to use a table or
 * function.
 */
export const mayChangeColumns = ({
  readTables,
  calledFunctions,
  changedTables,
}: StatementAnalysis): boolean =>
  readTables.length + calledFunctions.length + changedTables.length > 0;
