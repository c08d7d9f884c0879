/** Decides which of a client's requests use a shared plan under `auto_prepare`. */

import { isAscii } from "node:buffer";
import type { PrepareOutcome } from "../../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Parameterized } from "../../../core/sql/analysis/query_shapes.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { UTF8 } from "../../../core/wire/encodings.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import {
  hasCustomSettings,
  parseKeyOf,
  type SessionSettings,
} from "../../backend/session_settings.ts";
import { closeOf, syncMessage } from "../../session/protocol/internal_messages.ts";
import { concatenated } from "../../session/protocol/partial_frame.ts";
import type { NodeLink } from "../../session/protocol/pending_response.ts";
import { endOfFrame, int32 } from "../../session/protocol/server_frames.ts";
import { statementRequestAt } from "../../session/protocol/statement_request.ts";
import type { Session } from "../../session/session.ts";
import { int16 } from "../../session/statements/parameters.ts";
import type { ApprovedPlan } from "../../session/statements/plan_approval.ts";
import type { AutoPreparing, RequestStart } from "../../session/statements/statement_sharing.ts";
import { STORED_SIZE_MAX, type StatementEntry } from "../../session/statements/statement_table.ts";
import type { ConnectionState } from "../connection_state.ts";
import { needsOwnPlans } from "../plans/plan_isolation.ts";
import type { PoolContext } from "../pool_context.ts";
import type { LocalSettings } from "../settings/local_settings.ts";
import { exceedsLimit } from "./bound_values.ts";
import { substitutionFor, type Use } from "./guarded_copy.ts";
import { GuardedRequest, type GuardedTransport } from "./guarded_request.ts";

/** Records outcomes for the statement statistics. */
export interface OutcomeTracker {
  onPrepareOutcome(outcome: PrepareOutcome): void;
  onUnnamedParseOutcome(outcome: PrepareOutcome): void;
}

export interface PreparingClient {
  readonly pool: PoolContext;
  readonly settings: SessionSettings;
  readonly localSettings: LocalSettings;
  readonly host: {
    readonly session: Pick<Session, "router">;
    readonly tracker?: OutcomeTracker | undefined;
  };
  /** Whether the client may have temporary objects, or settings that its parse key lacks. */
  mayParseDifferently(node: NodeId): boolean;
  leaseOf(node: NodeId): GuardingLease | undefined;
}

export interface GuardingLease extends GuardedTransport {
  readonly connection: ConnectionState | undefined;
  /** Whether the connection is acquired and passes the session's messages unchanged. */
  readonly canGuard: boolean;
  /** Applies to the next messages that the session sends. */
  guard(request: GuardedRequest): void;
}

/** A retry needs a copy of the request, and planning is a small part of a larger one. */
const REQUEST_SIZE_MAX = 64 * 1024;

const execute = concatenated([
  encodeFrontend({ kind: "Describe", target: "P", name: "" }),
  encodeFrontend({ kind: "Execute", portal: "", rowsMax: 0 }),
]);
const executeAlone = concatenated([execute, syncMessage]);
/** A Query drops its portal, whose snapshot would otherwise hold back VACUUM. */
const executeInBlock = concatenated([execute, closeOf("", "P"), syncMessage]);

/** Combines two Bind bodies: one has values and no result formats, the other the reverse. */
const withResultFormats = (values: Uint8Array, formats: Uint8Array): Uint8Array =>
  concatenated([values.subarray(0, -2), formats.subarray(4)]);

export class AutoPreparer implements AutoPreparing {
  readonly #client: PreparingClient;

  constructor(client: PreparingClient) {
    this.#client = client;
  }

  prepareRequest(link: NodeLink, request: Uint8Array, start: RequestStart): boolean {
    const isQuery = request[0] === FRONTEND.Query;
    if (!isQuery && request[0] !== FRONTEND.Parse) return false;
    const outcome = isQuery
      ? this.#prepareQuery(link, request, start)
      : this.#prepareUnnamed(link, request, start);
    if (outcome !== undefined) this.#client.host.tracker?.onPrepareOutcome(outcome);
    return outcome === "prepared";
  }

  /** Undefined unless the request is one whole statement. */
  #prepareQuery(
    link: NodeLink,
    query: Uint8Array,
    start: RequestStart,
  ): PrepareOutcome | undefined {
    if (endOfFrame(query, 0) !== query.length) return undefined;
    const form = this.#parameterize(query);
    if (typeof form === "string") return form;
    const entry = this.#entryOf(link, form.parse);
    if (typeof entry === "string") return entry;
    const plan = this.#use(link, entry);
    if (typeof plan === "string") return plan;
    if (!plan.acceptsLiterals) return "literal_required";
    if (exceedsLimit(form.values, plan.valueLimits)) return "too_long";
    const isInBlock = start !== "idle";
    return this.#guard(link, entry, plan, start, {
      kind: "query",
      replacedSize: query.length,
      isInBlock,
      replacesLiterals: true,
      bind: entry.shared.bindOf(form.values),
      execution: isInBlock ? executeInBlock : executeAlone,
    });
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
    const values = request.subarray(valuesAt, bindEnd);
    // Rails, for one, sends literals in a Parse. Without its name and types, that ends like a Query.
    const hasNoValues = int16(request, bindAt - 2) === 0 && int32(values, 0) === 0;
    const form = hasNoValues ? this.#parameterize(request.subarray(1, bindAt - 2)) : "unsupported";
    const converted = typeof form === "string" ? undefined : form;
    if (typeof form === "string" && form !== "unsupported") return form;
    const entry = this.#entryOf(link, converted?.parse ?? request.subarray(0, bindAt));
    if (typeof entry === "string") return entry;
    const plan = this.#use(link, entry);
    if (typeof plan === "string") return plan;
    if (converted !== undefined && !plan.acceptsLiterals) return "literal_required";
    if (exceedsLimit(converted?.values ?? values, plan.valueLimits)) return "too_long";
    return this.#guard(link, entry, plan, start, {
      kind: "unnamed",
      replacedSize: bindEnd,
      isInBlock: start !== "idle",
      replacesLiterals: converted !== undefined,
      bind: entry.shared.bindOf(converted ? withResultFormats(converted.values, values) : values),
    });
  }

  #parameterize(query: Uint8Array): Parameterized | PrepareOutcome {
    const { pool, host } = this.#client;
    const isLexable = host.session.router.standardStrings && this.#isLexable(query, query.length);
    return isLexable ? pool.queryShapes.parameterize(query) : "unsupported";
  }

  guardUnnamedParse(
    link: NodeLink,
    parse: Uint8Array,
    start: RequestStart | undefined,
  ): StatementEntry | undefined {
    const entry = this.#entryOf(link, parse);
    const outcome = typeof entry === "string" ? entry : this.#guardParse(link, entry, start);
    this.#client.host.tracker?.onUnnamedParseOutcome(outcome);
    return outcome === "prepared" && typeof entry !== "string" ? entry : undefined;
  }

  /** For a statement that the client expects to be planned each time. */
  #entryOf({ id }: NodeLink, parse: Uint8Array): StatementEntry | PrepareOutcome {
    const { pool, settings, localSettings } = this.#client;
    if (parse.length > STORED_SIZE_MAX) return "too_long";
    // A function that is wrongly declared IMMUTABLE could embed a tenant in the plan.
    if (hasCustomSettings(settings) || localSettings.isChangedOn(id)) return "session_state";
    return pool.statements.repeated(parse, parseKeyOf(settings)) ?? "not_repeated";
  }

  guardParse(link: NodeLink, entry: StatementEntry, start: RequestStart | undefined): boolean {
    return this.#guardParse(link, entry, start) === "prepared";
  }

  #guardParse(
    link: NodeLink,
    entry: StatementEntry,
    start: RequestStart | undefined,
  ): PrepareOutcome {
    const plan = this.#use(link, entry);
    if (typeof plan === "string") return plan;
    if (start === undefined || entry.parse === undefined) return "pipelined";
    const { shared } = entry;
    const replacedSize = shared.messagesOf(entry.parse).length + shared.describe.length;
    const isInBlock = start !== "idle";
    return this.#guard(link, entry, plan, start, {
      kind: "parse",
      replacedSize,
      isInBlock,
      replacesLiterals: false,
    });
  }

  isApproved({ id }: NodeLink, { approval }: StatementEntry): boolean {
    if (this.#obstacleOn(id) !== undefined) return false;
    const now = this.#client.pool.engine.steadyClock();
    return typeof approval.verdictAt(this.#generation, now) !== "string";
  }

  /** Counts a use of the entry, which may start a check of its plan. */
  #use({ id }: NodeLink, entry: StatementEntry): ApprovedPlan | PrepareOutcome {
    const { pool, settings } = this.#client;
    const { parse, approval } = entry;
    if (parse === undefined) return "too_long";
    const obstacle = this.#obstacleOn(id);
    if (obstacle !== undefined) return obstacle;
    const generation = this.#generation;
    const now = pool.engine.steadyClock();
    if (approval.beginCheck(generation, now)) {
      if (this.#isLexable(parse, parse.indexOf(0, HEADER_SIZE + 1)))
        pool.planChecks.add({ entry, parse, node: id, settings, generation });
      else approval.endCheck("unsupported", generation, now);
    }
    return approval.verdictAt(generation, now);
  }

  /** Why the statement may mean something else for this client than it did in the check. */
  #obstacleOn(node: NodeId): PrepareOutcome | undefined {
    const client = this.#client;
    if (needsOwnPlans(client.pool)) return "user_function";
    const isPrivate =
      client.host.session.router.catalog.ranDdl ||
      client.localSettings.affectsNamesOn(node) ||
      client.mayParseDifferently(node);
    return isPrivate ? "session_state" : undefined;
  }

  get #generation(): number {
    return this.#client.host.session.router.catalog.generation;
  }

  /** In some encodings, a byte of a character can look like a digit or a backslash. */
  #isLexable(message: Uint8Array, end: number): boolean {
    const { encoding } = this.#client.host.session.router;
    return encoding === UTF8 || isAscii(message.subarray(HEADER_SIZE, end));
  }

  #guard(
    link: NodeLink,
    entry: StatementEntry,
    { guard, access, fingerprint }: ApprovedPlan,
    start: RequestStart,
    use: Use,
  ): PrepareOutcome {
    const { pool, host } = this.#client;
    const lease = this.#client.leaseOf(link.id);
    const cache = lease?.canGuard === true ? lease.connection?.statements : undefined;
    if (cache === undefined || entry.parse === undefined) return "pipelined";
    const settings = pool.planChecks.serverSettings.checkOf(
      { node: link.id, cache },
      this.#client.settings,
      fingerprint,
      pool.engine.steadyClock(),
    );
    if (use.replacesLiterals && settings.expected.logs[access]) return "audited";
    if (use.kind === "parse") entry.onGuardedParse(link.id, settings.expected.text);
    entry.onGeneration(this.#generation + pool.implicitCode.catalog.versionChanges);
    const substitution = substitutionFor(
      {
        entry,
        parse: entry.parse,
        guard,
        node: link.id,
        cache,
        settings,
        limit: pool.engine.config.max_prepared_statements,
        onClosed: (statement) => host.session.router.statements.evictShared(link, statement),
        onTableChanged: () => pool.planChecks.invalidate(),
      },
      use,
    );
    if (substitution === undefined) return "cache_full";
    lease?.guard(new GuardedRequest(substitution, start, lease));
    return "prepared";
  }
}
