/**
 * Builds internal responses in both protocols: for pgpool commands, alone or in a multi-statement
 * query, PGPOOL EXPLAIN ROUTE, statements in an aborted transaction, and DEALLOCATE of an internal
 * statement. If a catalog lookup is needed, it is returned and the caller retries afterwards.
 */

import type { NodeId } from "../../../core/base/state.ts";
import {
  encodeAdminOnly,
  mayContainAdmin,
  type QueryStringPart,
  rewriteForServers,
  splitAdminQuery,
} from "../../../core/reports/show/multi_statement.ts";
import { type AdminResponse, encodeAdminResponse } from "../../../core/reports/show/response.ts";
import { ROUTE_TYPE, routeTable } from "../../../core/reports/show/route.ts";
import { encodeTable, type Table } from "../../../core/reports/show/table.ts";
import type { ProxyReason, RouteReason } from "../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { commandComplete } from "../../../core/wire/backend.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import type { Frame } from "../../../core/wire/frame.ts";
import { explainedBy } from "../../protocol/effects.ts";
import { transactionFailed } from "../../protocol/messages.ts";
import type { Protocol } from "../../routing/route.ts";
import type { LookupRoute, NodesRoute } from "../../routing/routes.ts";
import type { SessionRouter } from "../router/router.ts";
import type { ClientNames } from "../statements/client_names.ts";
import {
  alreadyPrepared,
  type InternalResponse,
  InternalStatements,
  multipleCommandsError,
} from "../statements/internal_statements.ts";
import type { SessionPorts } from "./ports.ts";

/** The nodes for a routed statement. `reason` overrides the route's reason. */
export type Targets = {
  readonly nodes: readonly NodeId[];
  readonly reason?: RouteReason | undefined;
};

type SessionDeps = {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly names: Pick<ClientNames, "internal" | "deallocatedInternal" | "statements" | "portals">;
  targetsOf(analysis: StatementAnalysis, route: NodesRoute): Targets;
};

export const needsLookup = (response: unknown): response is LookupRoute =>
  typeof response === "object" &&
  response !== null &&
  "kind" in response &&
  response.kind === "lookup";

export class InternalResponses {
  readonly #session: SessionDeps;

  constructor(session: SessionDeps) {
    this.#session = session;
  }

  // ---------------------------------------------------------------- simple protocol

  /** The response to a Query, without ReadyForQuery. `reason` is the routing reason, if any. */
  respond(
    reason: ProxyReason | undefined,
    sql: string,
    analysis: StatementAnalysis,
  ): Uint8Array | LookupRoute {
    const { ports, names } = this.#session;
    if (reason === "failed_transaction") {
      ports.recorder.statement(sql);
      return transactionFailed;
    }
    const deallocated = names.deallocatedInternal(analysis);
    if (deallocated !== undefined) {
      ports.recorder.statement(sql);
      names.statements.delete(deallocated);
      return commandComplete("DEALLOCATE");
    }
    const explained = explainedBy(analysis);
    const table = explained === undefined ? undefined : this.#explain(explained, "simple");
    if (needsLookup(table)) return table;
    ports.recorder.statement(sql);
    if (table !== undefined) return encodeTable(table, ROUTE_TYPE);
    return encodeAdminResponse(ports.executeCommand(sql, analysis));
  }

  /** Splits a multi-statement query if it contains an internal command. */
  partsOf(sql: string, analysis: StatementAnalysis): readonly QueryStringPart[] | undefined {
    if (!mayContainAdmin(analysis)) return undefined;
    return splitAdminQuery(sql, analysis, this.#session.router);
  }

  /** The response to such a query, without ReadyForQuery, or rewritten SQL for the servers. */
  respondToParts(parts: readonly QueryStringPart[]): Uint8Array | string | LookupRoute {
    const results: (AdminResponse | undefined)[] = [];
    for (const { sql, analysis, isInternal } of parts) {
      const response = isInternal ? this.#executePart(sql, analysis) : undefined;
      if (needsLookup(response)) return response;
      results.push(response);
    }
    return encodeAdminOnly(results) ?? rewriteForServers(parts, results);
  }

  #executePart(sql: string, analysis: StatementAnalysis): AdminResponse | LookupRoute {
    const explained = explainedBy(analysis);
    if (explained === undefined) return this.#session.ports.executeCommand(sql, analysis);
    const table = this.#explain(explained, "simple");
    return needsLookup(table) ? table : { kind: "table", table };
  }

  // ---------------------------------------------------------------- extended protocol

  /**
   * Handles a Parse of an internal statement. Returns the error that PostgreSQL would raise, if
   * any.
   */
  parse(
    name: string,
    sql: string,
    analysis: StatementAnalysis,
    isFailed: boolean,
  ): Uint8Array | undefined {
    const { ports, names, router } = this.#session;
    if (isFailed) return transactionFailed;
    if (names.statements.isTaken(name)) return alreadyPrepared(name);
    if (splitAdminQuery(sql, analysis, router) !== undefined) {
      return multipleCommandsError;
    }
    const deallocated = names.deallocatedInternal(analysis);
    if (deallocated === undefined) this.ensureStatements().prepare(name, sql, analysis);
    else this.ensureStatements().prepareDeallocate(name, deallocated);
    ports.recorder.statement(sql);
    return undefined;
  }

  ensureStatements(): InternalStatements {
    const { ports, names } = this.#session;
    names.internal ??= new InternalStatements(
      names.statements,
      (each) => this.#explain(each, "extended"),
      (...args) => ports.executeCommand(...args),
    );
    return names.internal;
  }

  /** The response to a message for an internal statement or portal. */
  response(frame: Frame, isFailed: boolean): InternalResponse {
    const { internal, portals } = this.#session.names;
    if (internal === undefined) throw new Error("no internal statement is prepared");
    if (isFailed && frame.type !== FRONTEND.Close) {
      return { kind: "error", response: transactionFailed };
    }
    const response = internal.response(frame);
    if (response.kind === "done" && response.bound !== undefined) portals.delete(response.bound);
    return response;
  }

  /** PGPOOL EXPLAIN ROUTE: where `sql` would go if the client sent it now. */
  #explain(sql: string, protocol: Protocol): Table | LookupRoute {
    const { router } = this.#session;
    const analysis = router.analysis(sql);
    const preview = router.preview(analysis, sql, protocol);
    if (preview.kind === "lookup") return preview;
    const { route, why: reason } = preview;
    if (route.kind === "proxy") return routeTable(reason, []);
    const targets = this.#session.targetsOf(analysis, route);
    const reprepare = route.reprepare;
    const first = reprepare && (reprepare.sql ?? `the Parse of "${reprepare.name}"`);
    return routeTable(
      targets.reason === undefined ? reason : { ...reason, why: targets.reason, rule: "" },
      targets.nodes.map((node) => ({
        node,
        role: router.roleOf(node),

        precedingSql: first,
      })),
    );
  }
}
