/** The SQL and the messages for a call that signals another client of pgpool. */
import type { SignalCall, SignalFunction } from "../../../core/sql/analysis/signal_calls.ts";
import { encodeBackend, errorResponse } from "../../../core/wire/backend.ts";
import { EQUALS } from "../../catalog/lookups/catalog_sql.ts";
import { literal } from "../../server/internal_sql.ts";
import type { Role } from "../../server/login_identity.ts";

export type SignalTarget = {
  readonly call: SignalCall;
  readonly pid: number;
  readonly role: Role;
};

/** A bound call, which no server knows. */
export type SignalPortal = SignalTarget & {
  readonly sql: string;
  readonly isBinary: boolean;
  hasRun: boolean;
};

const BOOL_OID = 16;
const PG_CATALOG_OID = 11;

/** The facts on which PostgreSQL bases its own check. A role that no longer exists counts as a superuser. */
export const privilegesSql = ({ call, role }: SignalTarget): string =>
  `SELECT (SELECT pg_catalog.bool_and(pg_catalog.has_function_privilege(oid, 'EXECUTE')) FROM pg_catalog.pg_proc
      WHERE proname ${EQUALS} '${call.name}' AND pronamespace ${EQUALS} '${PG_CATALOG_OID}'),
    caller.rolsuper OR target.rolsuper IS FALSE,
    pg_catalog.pg_has_role(target.oid, 'USAGE') OR pg_catalog.pg_has_role('pg_signal_backend', 'USAGE')
  FROM pg_catalog.pg_roles caller LEFT JOIN pg_catalog.pg_roles target ON target.${typeof role === "number" ? "oid" : "rolname"} ${EQUALS} ${literal(`${role}`)}
  WHERE caller.rolname ${EQUALS} CURRENT_USER`;

/** The error that a row of `privilegesSql` calls for, if any. */
export function privilegeError(
  name: SignalFunction,
  row: readonly (string | null)[] | undefined,
): Uint8Array | undefined {
  const [mayExecute, passesSuperuserRule, hasRole] = row?.map((value) => value === "t") ?? [];
  const report = { severity: "ERROR", code: "42501" } as const;
  if (!mayExecute)
    return errorResponse({ ...report, message: `permission denied for function ${name}` });
  if (passesSuperuserRule && hasRole) return undefined;
  const action = name === "pg_cancel_backend" ? "cancel query" : "terminate process";
  const detail = passesSuperuserRule
    ? 'This requires the privileges of the role of that client, or of "pg_signal_backend".'
    : "That client is a superuser, and the current role is not.";
  return errorResponse({ ...report, message: `permission denied to ${action}`, detail });
}

/** An integer parameter in text or binary format. NaN for anything else. */
export function pidParameter(value: Uint8Array | null | undefined, isBinary: boolean): number {
  const bytes = Buffer.from(value ?? []);
  if (isBinary && bytes.length === 4) return bytes.readInt32BE();
  if (isBinary && bytes.length === 8) return Number(bytes.readBigInt64BE());
  const text = bytes.toString("latin1");
  return /^\d+$/.test(text) ? Number(text) : Number.NaN;
}

export function signalDescription({ column }: SignalCall, isBinary: boolean): Uint8Array {
  const type = { typeId: BOOL_OID, typeSize: 1, typeModifier: -1, format: Number(isBinary) };
  return encodeBackend({
    kind: "RowDescription",
    fields: [{ name: column, tableId: 0, columnNumber: 0, ...type }],
  });
}

export function signalRow(isSent: boolean, isBinary: boolean): Uint8Array {
  const value = isBinary ? Uint8Array.of(Number(isSent)) : Buffer.from(isSent ? "t" : "f");
  return encodeBackend({ kind: "DataRow", values: [value] });
}
