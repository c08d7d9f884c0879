/** Decides which of a client's requests use a shared plan under `auto_prepare`. */

import type { PrepareOutcome } from "../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Converted } from "../../core/sql/analysis/query_shapes.ts";
import { TEXT_START } from "../../core/sql/syntax/literals.ts";
import { type Request, requestOfQuery } from "../../core/sql/syntax/parameterize.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { closeOf, syncMessage } from "../protocol/internal_messages.ts";
import { concatenated } from "../protocol/partial_frame.ts";
import type { NodeLink } from "../protocol/pending_response.ts";
import { endOfFrame } from "../protocol/server_frames.ts";
import { statementRequestAt } from "../protocol/statement_request.ts";
import { parseKeyOf } from "../server/session_settings.ts";
import { int16 } from "../session/statements/parameters.ts";
import type { ApprovedPlan, FunctionGuard } from "../session/statements/plan_approval.ts";
import type {
  AutoPreparing,
  BoundStatement,
  RequestStart,
} from "../session/statements/statement_sharing.ts";
import { STORED_SIZE_MAX, type StatementEntry } from "../session/statements/statement_table.ts";
import { exceedsLimit } from "./bound_values.ts";
import { ExecutionTimer } from "./execution_timer.ts";
import { substitutionFor, type Use } from "./guarded_copy.ts";
import { GuardedRequest } from "./guarded_request.ts";
import { nameSettings, PlanVerdicts } from "./plan_verdicts.ts";
import type { PreparingClient } from "./preparing_client.ts";

/** A retry needs a copy of the request, and planning is a small part of a larger one. */
const REQUEST_SIZE_MAX = 64 * 1024;

const execute = concatenated([
  encodeFrontend({ kind: "Describe", target: "P", name: "" }),
  encodeFrontend({ kind: "Execute", portal: "", rowsMax: 0 }),
]);
const executeAlone = concatenated([execute, syncMessage]);
/** A Query drops its portal, whose snapshot would otherwise hold back VACUUM. */
const executeInBlock = concatenated([execute, closeOf("", "P"), syncMessage]);

export class AutoPreparer implements AutoPreparing {
  readonly #client: PreparingClient;
  readonly #verdicts: PlanVerdicts;
  /** The statement of the last Parse that was sent without its Bind. */
  #unbound: StatementEntry | undefined;

  constructor(client: PreparingClient) {
    this.#client = client;
    this.#verdicts = new PlanVerdicts(client);
  }

  // ---------------------------------------------------------------- whole requests

  prepareRequest(link: NodeLink, request: Uint8Array, start: RequestStart): boolean {
    const isQuery = request[0] === FRONTEND.Query;
    if (!isQuery && request[0] !== FRONTEND.Parse) return false;
    const outcome = isQuery
      ? this.#prepareQuery(link, request, start)
      : this.#prepareUnnamed(link, request, start);
    if (outcome !== undefined) this.#client.host.monitors.tracker?.onPrepareOutcome(outcome);
    return outcome === "prepared";
  }

  /** Undefined unless the request is one whole statement. */
  #prepareQuery(
    link: NodeLink,
    query: Uint8Array,
    start: RequestStart,
  ): PrepareOutcome | undefined {
    if (endOfFrame(query, 0) !== query.length) return undefined;
    const form = this.#parameterize(requestOfQuery(query));
    if (typeof form === "string") return form;
    const execution = start === "idle" ? executeAlone : executeInBlock;
    return this.#prepare(link, form, start, query.length, execution);
  }

  #prepareUnnamed(
    link: NodeLink,
    request: Uint8Array,
    start: RequestStart,
  ): PrepareOutcome | undefined {
    const messages = statementRequestAt(request, 0);
    if (messages?.end !== request.length) return undefined;
    if (request.length > REQUEST_SIZE_MAX) return "too_long";
    const { bindAt, valuesAt, bindEnd } = messages;
    const countAt = request.indexOf(0, HEADER_SIZE + 1) + 1;
    if (countAt + 2 + 4 * int16(request, countAt) !== bindAt) return "unsupported";
    const values = request.subarray(valuesAt, bindEnd);
    const types = request.subarray(countAt + 2, bindAt);
    // Without its name, a Parse begins like a Query.
    let form = this.#parameterize({ text: request.subarray(1, countAt), types, values });
    if (form === "unsupported" || form === "too_long") {
      const parse = request.subarray(0, bindAt);
      form = { parse, values, ownParameters: 0, replacesLiterals: false };
    }
    return typeof form === "string" ? form : this.#prepare(link, form, start, bindEnd, undefined);
  }

  #parameterize(request: Request): Converted | PrepareOutcome {
    const { pool, host } = this.#client;
    const isLexable =
      host.session.router.standardStrings && this.#verdicts.isLexable(request.text, TEXT_START);
    return isLexable ? pool.queryShapes.parameterize(request) : "unsupported";
  }

  /** `execution` is given for a Query. */
  #prepare(
    link: NodeLink,
    { parse, values, ownParameters, replacesLiterals }: Converted,
    start: RequestStart,
    replacedSize: number,
    execution: Uint8Array | undefined,
  ): PrepareOutcome {
    const { id } = link;
    const entry = this.#entryOf(id, parse, this.#parseKeyOn(id));
    if (typeof entry === "string") return entry;
    const plan = this.#verdicts.use(id, entry, values);
    if (plan === "not_repeated") this.#time(id, entry, undefined, start);
    if (typeof plan === "string") return plan;
    if (replacesLiterals && ownParameters < plan.lastNonLiteral) return "literal_required";
    if (exceedsLimit(values, plan.valueLimits)) return "too_long";
    const bind = entry.shared.bindOf(values);
    const isInBlock = needsSavepoint(start);
    const use: Use = execution
      ? { kind: "query", replacedSize, isInBlock, changesLog: true, bind, execution }
      : { kind: "unnamed", replacedSize, isInBlock, changesLog: replacesLiterals, bind };
    const outcome = this.#guard(link, entry, plan, start, use);
    if (outcome === "prepared") this.#time(id, entry, bind.subarray(-values.length), start);
    return outcome;
  }

  /** The settings that give a statement its meaning. Undefined if a local one has an unknown value. */
  #parseKeyOn(node: NodeId): string | undefined {
    const { settings, localSettings } = this.#client;
    const key = parseKeyOf(settings);
    if (!localSettings.affectsNamesOn(node)) return key;
    const { values } = localSettings;
    const local = nameSettings.map((name) => (values.has(name) ? values.get(name) : null));
    return local.includes(undefined) ? undefined : key + JSON.stringify(local);
  }

  /** For a statement that the client expects to be planned each time. */
  #entryOf(
    node: NodeId,
    parse: Uint8Array,
    parseKey: string | undefined,
  ): StatementEntry | PrepareOutcome {
    if (parse.length > STORED_SIZE_MAX) return "too_long";
    const obstacle = this.#verdicts.obstacleOn(node);
    if (obstacle !== undefined || parseKey === undefined) return obstacle ?? "session_state";
    return this.#client.pool.statements.repeated(parse, parseKey) ?? "not_repeated";
  }

  // ---------------------------------------------------------------- a Parse without its Bind

  guardUnnamedParse(
    link: NodeLink,
    parse: Uint8Array,
    start: RequestStart | undefined,
  ): StatementEntry | undefined {
    this.#unbound = undefined;
    const entry = this.#entryOf(link.id, parse, parseKeyOf(this.#client.settings));
    const outcome = typeof entry === "string" ? entry : this.#guardParse(link, entry, start);
    this.#client.host.monitors.tracker?.onUnnamedParseOutcome(outcome);
    return outcome === "prepared" && typeof entry !== "string" ? entry : undefined;
  }

  guardParse(link: NodeLink, entry: StatementEntry, start: RequestStart | undefined): boolean {
    return this.#guardParse(link, entry, start) === "prepared";
  }

  #guardParse(
    link: NodeLink,
    entry: StatementEntry,
    start: RequestStart | undefined,
  ): PrepareOutcome {
    const { shared, parse } = entry;
    if (parse === undefined) return "too_long";
    const plan = this.#obstacleToCopyOn(link.id) ?? this.#verdicts.use(link.id, entry);
    this.#unbound = plan === "not_repeated" || typeof plan !== "string" ? entry : undefined;
    if (typeof plan === "string") return plan;
    if (start === undefined) return "pipelined";
    const replacedSize = shared.messagesOf(parse).length + shared.describe.length;
    const use = { replacedSize, isInBlock: needsSavepoint(start), changesLog: false };
    return this.#guard(link, entry, plan, start, { kind: "parse", ...use });
  }

  /** The session finds a statement's copies by its session-level settings. */
  #obstacleToCopyOn(node: NodeId): PrepareOutcome | undefined {
    const hasLocalNames = this.#client.localSettings.affectsNamesOn(node);
    return this.#verdicts.obstacleOn(node) ?? (hasLocalNames ? "session_state" : undefined);
  }

  isApproved({ id }: NodeLink, entry: StatementEntry): boolean {
    if (this.#obstacleToCopyOn(id) !== undefined || entry.slowdown.isComparing) return false;
    const plan = this.#verdicts.verdictOn(id, entry, this.#verdicts.now());
    // No guard precedes this execution.
    return typeof plan !== "string" && !plan.hasTenantCode;
  }

  onBind({ id }: NodeLink, statement: BoundStatement, values: Uint8Array): void {
    const entry = this.#unbound;
    this.#unbound = undefined;
    if (entry === undefined || (statement.name !== "" && statement.entry !== entry)) return;
    const isPrepared = statement.shared === entry.shared;
    this.#time(id, entry, isPrepared ? new Uint8Array(values) : undefined, undefined);
  }

  // ---------------------------------------------------------------- sending

  /** `values` are given if the execution uses the shared plan. */
  #time(
    node: NodeId,
    entry: StatementEntry,
    values: Uint8Array | undefined,
    start: RequestStart | undefined,
  ): void {
    const lease = this.#client.leaseOf(node);
    // A wait for a connection says nothing about the plan.
    if (lease?.connection === undefined) return;
    const followsBeginQuery = start === "after_begin_query";
    lease.observe(new ExecutionTimer(this.#verdicts, node, entry, values, followsBeginQuery));
  }

  /** It has OIDs, which only physical standbys share. */
  #functionGuardOn(node: NodeId, { functionGuard }: ApprovedPlan): FunctionGuard | undefined {
    const isValid = functionGuard?.node === node || this.#client.host.session.router.replaysWal;
    return isValid ? functionGuard : undefined;
  }

  #guard(
    link: NodeLink,
    entry: StatementEntry,
    plan: ApprovedPlan,
    start: RequestStart,
    use: Use,
  ): PrepareOutcome {
    const { pool, host } = this.#client;
    const lease = this.#client.leaseOf(link.id);
    const connection = lease?.canGuard === true ? lease.connection : undefined;
    if (connection === undefined || entry.parse === undefined) return "pipelined";
    const { statements: cache, planOrigin } = connection;
    const { guard, access, fingerprint } = plan;
    const needsFunctionGuard = plan.hasTenantCode || planOrigin.needsFunctionGuard;
    const functionGuard = needsFunctionGuard ? this.#functionGuardOn(link.id, plan) : undefined;
    if (needsFunctionGuard && functionGuard === undefined) return "user_function";
    const now = this.#verdicts.now();
    const settings = pool.planChecks.serverSettings.checkOf(
      { node: link.id, cache },
      this.#client.settings,
      fingerprint,
      now,
    );
    if (use.changesLog && settings.expected.logs[access]) return "audited";
    if (use.kind === "parse") entry.onGuardedParse(link.id, settings.expected.text);
    entry.onGeneration(this.#verdicts.generation + pool.implicitCode.catalog.versionChanges);
    guard?.statement.countUse(now);
    functionGuard?.statement.countUse(now);
    const substitution = substitutionFor(
      {
        entry,
        parse: entry.parse,
        guard,
        functionGuard,
        node: link.id,
        cache,
        settings,
        limit: pool.engine.config.max_prepared_statements,
        onClosed: (statement) => host.session.router.statements.evictShared(link, statement),
        onFunctionsVerified: functionGuard && planOrigin.beginFunctionGuard(),
        onTableChanged: () => pool.planChecks.invalidate(),
      },
      use,
    );
    if (substitution === undefined) return "cache_full";
    lease?.guard(new GuardedRequest(substitution, start, lease));
    return "prepared";
  }
}

/** A block that a replay has just opened is rolled back as a whole. */
const needsSavepoint = (start: RequestStart): boolean =>
  typeof start === "string" ? start !== "idle" : start.rolledBack === undefined;
