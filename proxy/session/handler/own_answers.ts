/**
 * Builds internal responses in both protocols: for pgpool commands, alone or in a multi-statement
 * query, PGPOOL EXPLAIN ROUTE, statements in an aborted transaction, and DEALLOCATE of an internal
 * statement. If a catalog lookup is needed, it is returned and the caller retries afterwards.
 */
import { type AdminAnswer, encodeAnswer } from "../../../core/admin/answer.ts";
import {
  answersAlone,
  mayHoldOwn,
  partsToAnswer,
  type TextPart,
  textForServers,
} from "../../../core/admin/in_text.ts";
import { ROUTE_TYPE, routeTable } from "../../../core/admin/show_route.ts";
import { encodeTable, type Table } from "../../../core/admin/table.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { ProxyReason, RouteReason } from "../../../core/routing/reasons.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { commandComplete } from "../../../core/wire/backend.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import type { Frame } from "../../../core/wire/frame.ts";
import type { Protocol } from "../../routing/route.ts";
import type { AskRoute, NodesRoute } from "../../routing/routes.ts";
import { explainedBy } from "../protocol/effects.ts";
import { transactionFailed } from "../protocol/messages.ts";
import type { SessionRouter } from "../routing/router.ts";
import type { ClientNames } from "../statements/client_names.ts";
import {
  alreadyPrepared,
  type OwnAnswer,
  OwnStatements,
  severalCommands,
} from "../statements/own_statements.ts";
import type { SessionPorts } from "./ports.ts";

/** The nodes for a routed statement. `reason` overrides the route's reason. */
export type Targets = {
  readonly nodes: readonly NodeId[];
  readonly main: NodeId;
  readonly why?: RouteReason | undefined;
};

type Session = {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly names: Pick<ClientNames, "own" | "ownDeallocated" | "statements" | "portals">;
  targetsOf(facts: StatementFacts, route: NodesRoute, protocol: Protocol): Targets;
};

export const isQuestion = (answer: unknown): answer is AskRoute =>
  typeof answer === "object" && answer !== null && "kind" in answer && answer.kind === "ask";

export class OwnAnswers {
  readonly #session: Session;

  constructor(session: Session) {
    this.#session = session;
  }

  // ---------------------------------------------------------------- simple protocol

  /** The response to a Query, without ReadyForQuery. `reason` is the routing reason, if any. */
  reply(why: ProxyReason | undefined, sql: string, facts: StatementFacts): Uint8Array | AskRoute {
    const { ports, names } = this.#session;
    if (why === "failed_transaction") {
      ports.notes.statement(sql);
      return transactionFailed;
    }
    const deallocated = names.ownDeallocated(facts);
    if (deallocated !== undefined) {
      ports.notes.statement(sql);
      names.statements.delete(deallocated);
      return commandComplete("DEALLOCATE");
    }
    const explained = explainedBy(facts);
    const table = explained === undefined ? undefined : this.#explain(explained, "simple");
    if (isQuestion(table)) return table;
    ports.notes.statement(sql);
    if (table !== undefined) return encodeTable(table, ROUTE_TYPE);
    return encodeAnswer(ports.answer(sql, facts));
  }

  /** Splits a multi-statement query if it contains an internal command. */
  partsOf(sql: string, facts: StatementFacts): readonly TextPart[] | undefined {
    if (!mayHoldOwn(facts)) return undefined;
    return partsToAnswer(sql, facts, this.#session.router);
  }

  /** The response to such a query, without ReadyForQuery, or rewritten SQL for the servers. */
  replyToParts(parts: readonly TextPart[]): Uint8Array | string | AskRoute {
    const answers: (AdminAnswer | undefined)[] = [];
    for (const { sql, facts, isOwn } of parts) {
      const answer = isOwn ? this.#answerAmong(sql, facts) : undefined;
      if (isQuestion(answer)) return answer;
      answers.push(answer);
    }
    return answersAlone(answers) ?? textForServers(parts, answers);
  }

  #answerAmong(sql: string, facts: StatementFacts): AdminAnswer | AskRoute {
    const explained = explainedBy(facts);
    if (explained === undefined) return this.#session.ports.answer(sql, facts);
    const table = this.#explain(explained, "simple");
    return isQuestion(table) ? table : { kind: "table", table };
  }

  // ---------------------------------------------------------------- extended protocol

  /**
   * Handles a Parse of an internal statement. Returns the error that PostgreSQL would raise, if
   * any.
   */
  parse(
    name: string,
    sql: string,
    facts: StatementFacts,
    isFailed: boolean,
  ): Uint8Array | undefined {
    const { ports, names, router } = this.#session;
    if (isFailed) return transactionFailed;
    if (names.statements.isTaken(name)) return alreadyPrepared(name);
    if (partsToAnswer(sql, facts, router) !== undefined) {
      return severalCommands;
    }
    const deallocated = names.ownDeallocated(facts);
    names.own ??= new OwnStatements(
      names.statements,
      (each) => this.#explain(each, "extended"),
      (...asked) => ports.answer(...asked),
    );
    if (deallocated === undefined) names.own.prepare(name, sql, facts);
    else names.own.prepareDeallocate(name, deallocated);
    ports.notes.statement(sql);
    return undefined;
  }

  /** The response to a message for an internal statement or portal. */
  answer(frame: Frame, isFailed: boolean): OwnAnswer {
    const { own, portals } = this.#session.names;
    if (own === undefined) throw new Error("pgpool has prepared no statement of its own");
    if (isFailed && frame.type !== FRONTEND.Close) {
      return { kind: "error", response: transactionFailed };
    }
    const answer = own.answer(frame);
    if (answer.kind === "done" && answer.bound !== undefined) portals.delete(answer.bound);
    return answer;
  }

  /** PGPOOL EXPLAIN ROUTE: where `sql` would go if the client sent it now. */
  #explain(sql: string, protocol: Protocol): Table | AskRoute {
    const { router } = this.#session;
    const facts = router.facts(sql);
    const preview = router.preview(facts, sql, protocol);
    if (preview.kind === "ask") return preview;
    const { route, why } = preview;
    if (route.kind === "proxy") return routeTable(why, []);
    const targets = this.#session.targetsOf(facts, route, protocol);
    const again = route.reprepare;
    const first = again && (again.sql ?? `the Parse of "${again.name}"`);
    return routeTable(
      targets.why === undefined ? why : { ...why, why: targets.why, rule: "" },
      targets.nodes.map((node) => ({
        node,
        role: router.roleOf(node),
        instead: node === targets.main ? undefined : route.otherNodesSql,
        first,
      })),
    );
  }
}
