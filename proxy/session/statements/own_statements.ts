/**
 * Prepared statements that pgpool handles without a server: SHOW pool_nodes and the like, PGPOOL
 * commands, and DEALLOCATE of those. Their messages are handled only when no responses are pending,
 * so they need no entry in the pending queue (manual: "Extended Query").
 */

import { type AdminAnswer, encodeAnswer } from "../../../core/admin/answer.ts";
import { ROUTE_COLUMNS, ROUTE_TYPE } from "../../../core/admin/show_route.ts";
import { type Table, type TextType, writeColumns, writeRows } from "../../../core/admin/table.ts";
import { PgpoolError } from "../../../core/base/errors.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { commandComplete, errorResponse, writeBackend } from "../../../core/wire/backend.ts";
import { ByteWriter } from "../../../core/wire/bytes.ts";
import type { Frame } from "../../../core/wire/frame.ts";
import { decodeFrontend, type FrontendMessage } from "../../../core/wire/frontend.ts";
import type { AskRoute } from "../../routing/routes.ts";
import { explainedBy } from "../protocol/effects.ts";
import { bindComplete, closeComplete } from "../protocol/messages.ts";
import { type OwnAction, OwnStatement } from "./settled_statements.ts";
import type { StatementRegistry } from "./statement_registry.ts";
import { Names } from "./statements.ts";

type Portal = {
  readonly statement: OwnAction;
  readonly type: TextType;
  /** The rows that were not fetched yet; undefined before the first Execute. */
  rows: Table["rows"] | undefined;
};

export type OwnAnswer =
  /** `bound` is the name of a new portal, which replaces one on a server. */
  | { readonly kind: "done"; readonly bytes: Uint8Array; readonly bound?: string }
  | { readonly kind: "error"; readonly response: Uint8Array }
  /** The bytes are not a valid message. */
  | { readonly kind: "broken"; readonly why: string }
  /** A catalog lookup is needed; retry the message afterwards. */
  | AskRoute;

type Explain = (sql: string) => Table | AskRoute;
type AnswerAdmin = (sql: string, facts: StatementFacts) => AdminAnswer;

export class OwnStatements {
  readonly #statements: StatementRegistry;
  readonly #portals = new Names<Portal>();
  readonly #explain: Explain;
  readonly #answerAdmin: AnswerAdmin;

  constructor(statements: StatementRegistry, explain: Explain, answer: AnswerAdmin) {
    this.#statements = statements;
    this.#explain = explain;
    this.#answerAdmin = answer;
  }

  has(kind: "S" | "P", name: string): boolean {
    return (kind === "S" ? this.#actionOf(name) : this.#portals.get(name)) !== undefined;
  }

  #actionOf(name: string): OwnAction | undefined {
    const statement = this.#statements.get(name);
    return statement instanceof OwnStatement ? statement.action : undefined;
  }

  forgetPortal(name: string): void {
    this.#portals.delete(name);
  }

  clearPortals(): void {
    this.#portals.clear();
  }

  /** Prepares a statement for which `isAnsweredByPgpool` is true. */
  prepare(name: string, sql: string, facts: StatementFacts): void {
    const explained = explainedBy(facts);
    const action: OwnAction =
      explained === undefined
        ? { kind: "command", sql, facts }
        : { kind: "explain", sql: explained };
    this.#statements.set(name, new OwnStatement(name, action));
  }

  prepareDeallocate(name: string, deallocated: string): void {
    this.#statements.set(name, new OwnStatement(name, { kind: "deallocate", name: deallocated }));
  }

  /** Responds to a Bind, Describe, Execute or Close of an internal statement or portal. */
  answer(frame: Frame): OwnAnswer {
    try {
      return this.#answer(decodeFrontend(frame));
    } catch (error) {
      if (!(error instanceof PgpoolError)) throw error;
      return { kind: "broken", why: error.message };
    }
  }

  #answer(message: FrontendMessage): OwnAnswer {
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

  #bind(message: Extract<FrontendMessage, { kind: "Bind" }>): OwnAnswer {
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
        return failed("08P01", otherFormats(resultFormats.length, columns.length));
      }
    }
    const type = { ...ROUTE_TYPE, formats: resultFormats };
    this.#portals.set(portal, { statement, type, rows: undefined });
    return { kind: "done", bytes: bindComplete, bound: portal };
  }

  /** Empty for a statement that returns no rows. */
  #columnsOf(statement: OwnAction): readonly string[] | OwnAnswer {
    if (statement.kind === "explain") return ROUTE_COLUMNS;
    if (statement.kind === "deallocate" || !returnsRows(statement.facts)) return [];
    const answer = this.#answerAdmin(statement.sql, statement.facts);
    if (answer.kind === "table") return answer.table.columns;
    return { kind: "error", response: encodeAnswer(answer) };
  }

  #describe(target: "S" | "P", name: string): OwnAnswer {
    const writer = new ByteWriter();
    if (target === "S") writeBackend(writer, { kind: "ParameterDescription", parameterTypes: [] });
    const portal = target === "S" ? undefined : this.#portals.get(name);
    const statement = portal === undefined ? this.#actionOf(name) : portal.statement;
    const columns = statement === undefined ? [] : this.#columnsOf(statement);
    if ("kind" in columns) return columns;
    if (columns.length === 0) writeBackend(writer, { kind: "NoData" });
    else writeColumns(writer, columns, portal?.type ?? ROUTE_TYPE);
    return done(writer.take());
  }

  #execute(name: string, rowsMax: number): OwnAnswer {
    const portal = this.#portals.get(name);
    if (portal === undefined) throw new Error(`no portal ${name}`);
    const { statement } = portal;
    if (statement.kind === "deallocate") return this.#runDeallocate(statement.name);
    let { rows } = portal;
    if (rows === undefined) {
      const answer =
        statement.kind === "explain"
          ? this.#explain(statement.sql)
          : this.#answerAdmin(statement.sql, statement.facts);
      if (!("kind" in answer)) rows = answer.rows;
      else if (answer.kind === "ask") return answer;
      else if (answer.kind === "error") return { kind: "error", response: encodeAnswer(answer) };
      else if (answer.kind === "done") return done(encodeAnswer(answer));
      else rows = answer.table.rows;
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

  #runDeallocate(name: string): OwnAnswer {
    if (!this.has("S", name)) {
      return failed("26000", `prepared statement "${name}" does not exist`);
    }
    this.#statements.delete(name);
    return done(commandComplete("DEALLOCATE"));
  }
}

const done = (bytes: Uint8Array): OwnAnswer => ({ kind: "done", bytes });

const failed = (code: string, message: string): OwnAnswer => ({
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
export const severalCommands = errorResponse({
  severity: "ERROR",
  code: "42601",
  message: "cannot insert multiple commands into a prepared statement",
});

const otherFormats = (count: number, columns: number): string =>
  `bind message has ${count} result formats but query has ${columns} columns`;

const tooManyParameters = (count: number, statement: string): string =>
  `bind message supplies ${count} parameters, but prepared statement "${statement}" requires 0`;

/** SET, RESET and the like return none. */
function returnsRows({ statement }: StatementFacts): boolean {
  if (statement.kind !== "pgpool") return true;
  const { kind } = statement.command;
  return kind === "show" || kind === "show_all";
}
