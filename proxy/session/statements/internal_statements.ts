/**
 * Prepared statements that pgpool handles without a server: SHOW pool_nodes and the like, PGPOOL
 * commands, and DEALLOCATE of those. Their messages are handled only when no responses are pending,
 * so they need no entry in the pending queue (manual: "Extended Query").
 */

import { PgpoolError } from "../../../core/base/errors.ts";
import { type AdminResponse, encodeAdminResponse } from "../../../core/reports/show/response.ts";
import { ROUTE_COLUMNS, ROUTE_TYPE } from "../../../core/reports/show/route.ts";
import {
  type Table,
  type TextType,
  writeColumns,
  writeRows,
} from "../../../core/reports/show/table.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { commandComplete, errorResponse, writeBackend } from "../../../core/wire/backend.ts";
import { ByteWriter } from "../../../core/wire/bytes.ts";
import type { Frame } from "../../../core/wire/frame.ts";
import { decodeFrontend, type FrontendMessage } from "../../../core/wire/frontend.ts";
import { explainedBy } from "../../protocol/effects.ts";
import { bindComplete, closeComplete } from "../../protocol/messages.ts";
import type { LookupRoute } from "../../routing/routes.ts";
import { type InternalAction, InternalStatement } from "./confirmed_statements.ts";
import { type SignalPortal, signalDescription } from "./signal_messages.ts";
import type { StatementRegistry } from "./statement_registry.ts";
import { Names } from "./statements.ts";

type Portal = {
  readonly statement: InternalAction;
  readonly type: TextType;
  /** The rows that were not fetched yet; undefined before the first Execute. */
  rows: Table["rows"] | undefined;
};

export type InternalResponse =
  /** `bound` is the name of a new portal, which replaces one on a server. */
  | { readonly kind: "done"; readonly bytes: Uint8Array; readonly bound?: string }
  | { readonly kind: "error"; readonly response: Uint8Array }
  /** The bytes are not a valid message. */
  | { readonly kind: "broken"; readonly why: string }
  /** An Execute that signals another client. */
  | { readonly kind: "signal"; readonly portal: SignalPortal; readonly rowsMax: number }
  /** A catalog lookup is needed; retry the message afterwards. */
  | LookupRoute;

type Explain = (sql: string) => Table | LookupRoute;
type RunAdmin = (sql: string, analysis: StatementAnalysis) => AdminResponse;

export class InternalStatements {
  readonly #statements: StatementRegistry;
  readonly #portals = new Names<Portal | SignalPortal>();
  readonly #explain: Explain;
  readonly #runAdmin: RunAdmin;

  constructor(statements: StatementRegistry, explain: Explain, response: RunAdmin) {
    this.#statements = statements;
    this.#explain = explain;
    this.#runAdmin = response;
  }

  has(kind: "S" | "P", name: string): boolean {
    return (kind === "S" ? this.#actionOf(name) : this.#portals.get(name)) !== undefined;
  }

  #actionOf(name: string): InternalAction | undefined {
    const statement = this.#statements.get(name);
    return statement instanceof InternalStatement ? statement.action : undefined;
  }

  deletePortal(name: string): void {
    this.#portals.delete(name);
  }

  clearPortals(): void {
    this.#portals.clear();
  }

  /** Prepares a statement for which `isAdminStatement` is true. */
  prepare(name: string, sql: string, analysis: StatementAnalysis): void {
    const explained = explainedBy(analysis);
    const action: InternalAction =
      explained === undefined
        ? { kind: "command", sql, analysis }
        : { kind: "explain", sql: explained };
    this.#statements.set(name, new InternalStatement(name, action));
  }

  prepareDeallocate(name: string, deallocated: string): void {
    this.#statements.set(
      name,
      new InternalStatement(name, { kind: "deallocate", name: deallocated }),
    );
  }

  bindSignal(name: string, portal: SignalPortal): void {
    this.#portals.set(name, portal);
  }

  /** Responds to a Bind, Describe, Execute or Close of an internal statement or portal. */
  response(frame: Frame): InternalResponse {
    try {
      return this.#respond(decodeFrontend(frame));
    } catch (error) {
      if (!(error instanceof PgpoolError)) throw error;
      return { kind: "broken", why: error.message };
    }
  }

  #respond(message: FrontendMessage): InternalResponse {
    switch (message.kind) {
      case "Bind":
        return this.#bind(message);
      case "Describe":
        return this.#describe(message.target, message.name);
      case "Execute":
        return this.#execute(message.portal, message.rowsMax);
      case "Close":
        (message.target === "S" ? this.#statements : this.#portals).delete(message.name);
        return done(closeComplete);
      default:
        throw new Error(`${message.kind} names no statement`);
    }
  }

  #bind(message: Extract<FrontendMessage, { kind: "Bind" }>): InternalResponse {
    const { portal, parameters, resultFormats } = message;
    const statement = this.#actionOf(message.statement);
    if (statement === undefined) throw new Error(`no statement ${message.statement}`);
    if (parameters.length > 0) {
      return failed("08P01", tooManyParameters(parameters.length, message.statement));
    }
    if (portal !== "" && this.#portals.get(portal) !== undefined) {
      return { kind: "error", response: alreadyOpen(portal) };
    }
    if (resultFormats.length > 1) {
      const columns = this.#columnsOf(statement);
      if ("kind" in columns) return columns;
      if (columns.length !== resultFormats.length) {
        return failed("08P01", formatCountMismatch(resultFormats.length, columns.length));
      }
    }
    const type = { ...ROUTE_TYPE, formats: resultFormats };
    this.#portals.set(portal, { statement, type, rows: undefined });
    return { kind: "done", bytes: bindComplete, bound: portal };
  }

  /** Empty for a statement that returns no rows. */
  #columnsOf(statement: InternalAction): readonly string[] | InternalResponse {
    if (statement.kind === "explain") return ROUTE_COLUMNS;
    if (statement.kind === "deallocate" || !returnsRows(statement.analysis)) return [];
    const response = this.#runAdmin(statement.sql, statement.analysis);
    if (response.kind === "table") return response.table.columns;
    return { kind: "error", response: encodeAdminResponse(response) };
  }

  #describe(target: "S" | "P", name: string): InternalResponse {
    const writer = new ByteWriter();
    if (target === "S") writeBackend(writer, { kind: "ParameterDescription", parameterTypes: [] });
    const portal = target === "S" ? undefined : this.#portals.get(name);
    if (portal !== undefined && "call" in portal)
      return done(signalDescription(portal.call, portal.isBinary));
    const statement = portal === undefined ? this.#actionOf(name) : portal.statement;
    const columns = statement === undefined ? [] : this.#columnsOf(statement);
    if ("kind" in columns) return columns;
    if (columns.length === 0) writeBackend(writer, { kind: "NoData" });
    else writeColumns(writer, columns, portal?.type ?? ROUTE_TYPE);
    return done(writer.take());
  }

  #execute(name: string, rowsMax: number): InternalResponse {
    const portal = this.#portals.get(name);
    if (portal === undefined) throw new Error(`no portal ${name}`);
    if ("call" in portal) return { kind: "signal", portal, rowsMax };
    const { statement } = portal;
    if (statement.kind === "deallocate") return this.#runDeallocate(statement.name);
    let { rows } = portal;
    if (rows === undefined) {
      const response =
        statement.kind === "explain"
          ? this.#explain(statement.sql)
          : this.#runAdmin(statement.sql, statement.analysis);
      if (!("kind" in response)) rows = response.rows;
      else if (response.kind === "lookup") return response;
      else if (response.kind === "error")
        return { kind: "error", response: encodeAdminResponse(response) };
      else if (response.kind === "done") return done(encodeAdminResponse(response));
      else rows = response.table.rows;
    }
    const count = rowsMax > 0 ? Math.min(rowsMax, rows.length) : rows.length;
    portal.rows = rows.slice(count);
    const writer = new ByteWriter();
    writeRows(writer, rows.slice(0, count));
    // Like PostgreSQL, suspend without checking for more rows.
    if (rowsMax > 0 && count === rowsMax) writeBackend(writer, { kind: "PortalSuspended" });
    else writeBackend(writer, { kind: "CommandComplete", tag: `SELECT ${count}` });
    return done(writer.take());
  }

  #runDeallocate(name: string): InternalResponse {
    if (!this.has("S", name)) {
      return failed("26000", `prepared statement "${name}" does not exist`);
    }
    this.#statements.delete(name);
    return done(commandComplete("DEALLOCATE"));
  }
}

const done = (bytes: Uint8Array): InternalResponse => ({ kind: "done", bytes });

const failed = (code: string, message: string): InternalResponse => ({
  kind: "error",
  response: errorResponse({ severity: "ERROR", code, message }),
});

/** Matches PostgreSQL's message. */
export const alreadyPrepared = (name: string): Uint8Array =>
  errorResponse({
    severity: "ERROR",
    code: "42P05",
    message: `prepared statement "${name}" already exists`,
  });

/** The error for a Bind whose portal exists already. */
export const alreadyOpen = (portal: string): Uint8Array =>
  errorResponse({
    severity: "ERROR",
    code: "42P03",
    message: `cursor "${portal}" already exists`,
  });

/** Matches PostgreSQL's message. */
export const multipleCommandsError = errorResponse({
  severity: "ERROR",
  code: "42601",
  message: "cannot insert multiple commands into a prepared statement",
});

const formatCountMismatch = (count: number, columns: number): string =>
  `bind message has ${count} result formats but query has ${columns} columns`;

const tooManyParameters = (count: number, statement: string): string =>
  `bind message supplies ${count} parameters, but prepared statement "${statement}" requires 0`;

/** SET, RESET and the like return none. */
function returnsRows({ statement }: StatementAnalysis): boolean {
  if (statement.kind !== "pgpool") return true;
  const { kind } = statement.command;
  return kind === "show" || kind === "show_all";
}
