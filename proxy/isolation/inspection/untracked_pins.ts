/**
 * Decides whether untracked state pins a connection, whether the client's SQL or stored code created
 * it. The decision follows the transaction, since the code may be unknown when a statement is sent.
 */

import { BackendRefused } from "../../../core/auth/client.ts";
import type { NodeId } from "../../../core/base/state.ts";
import { describeCodePin } from "../../../core/reports/advice/pins.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import {
  keyOfState,
  type StateCheck,
  type UntrackedState,
} from "../../../core/sql/analysis/code/untracked_state.ts";
import { forDisplay } from "../../../core/wire/encodings.ts";
import type { StateSource } from "../../catalog/code_effects.ts";
import { EQUALS } from "../../catalog/lookups/catalog_sql.ts";
import type { Backend } from "../../server/backend.ts";
import { internalQuery } from "../../server/internal_query.ts";
import { SET_READ_COMMITTED } from "../../server/internal_sql.ts";
import { ReachedCode } from "../code/reached_code.ts";
import { describePin, type PinReason } from "../pin_reason.ts";
import type { PoolContext } from "../pool_context.ts";
import { catalogQueryOn } from "./full_inspection.ts";
import { listedSettings, untrackedStateOf } from "./session_state.ts";
import type { FoundState } from "./state_query.ts";

export class UntrackedPins {
  /** By `keyOfState`, oldest first. */
  readonly #sources = new Map<string, StateSource>();
  /** The code that statements have reached since the last `resolve` that could read it. */
  #reached = new ReachedCode();
  /** Whether `#reached` includes code that could not be read. */
  #isUnreadable = false;

  /** Whether the connection has such state, or the client's own SQL may have created some. */
  get hasState(): boolean {
    return this.#sources.size > 0 || this.#isUnreadable;
  }

  /** Whether other connections may lack a setting that this one has. */
  get hasSettings(): boolean {
    return this.#isUnreadable || this.#sources.values().some(({ state }) => isSetting(state));
  }

  /** Whether a full inspection may now find what unreadable code has done. */
  canResolve({ implicitCode }: PoolContext, node: NodeId): boolean {
    if (!this.#isUnreadable) return false;
    const { unreadable, wasRefused } = implicitCode.catalog.sourceOn(node);
    return unreadable === undefined && !wasRefused;
  }

  /** Like `canResolve`, but also true if this client should repeat a failed check of the catalogs. */
  mustRetry(pool: PoolContext, node: NodeId): boolean {
    if (this.canResolve(pool, node)) return true;
    return this.#isUnreadable && pool.implicitCode.catalog.sourceOn(node).requestRetry();
  }

  record(pool: PoolContext, sql: string, analysis: StatementAnalysis): void {
    for (const state of untrackedStateOf(analysis, sql))
      if (!isListed(state, pool)) this.#add({ state });
    this.#reached.add(sql, analysis);
  }

  /** Records the execution of statements that `prepared` has recorded. */
  addAll(prepared: UntrackedPins): void {
    for (const source of prepared.#sources.values()) this.#add(source);
    this.#reached.addAll(prepared.#reached);
  }

  #add(source: StateSource): void {
    const key = keyOfState(source.state);
    if (!this.#sources.has(key)) this.#sources.set(key, source);
  }

  /** Whether the connection may have state that survives DISCARD ALL. Needs no query. */
  mayOutlastReset({ implicitCode }: PoolContext, node: NodeId): boolean {
    const pending = this.#reached.sourcesIn(implicitCode.catalog.sourceOn(node).isolation);
    const outlasts = ({ state }: StateSource) =>
      state.check !== "prepared_statement" && (!isSetting(state) || state.setting === "seed");
    return this.#isUnreadable || [...this.#sources.values(), ...pending].some(outlasts);
  }

  /**
   * Must follow the probe or inspection of the idle connection, which finds the changed code. Unreadable
   * code pins the client until a full inspection has had the names of its settings.
   */
  async resolve(
    pool: PoolContext,
    backend: Backend,
    { unreadable, isComplete }: FoundState,
  ): Promise<void> {
    const reached = this.#reached;
    this.#reached = new ReachedCode();
    const source = pool.implicitCode.catalog.sourceOn(backend.node);
    if (unreadable !== undefined) this.#isUnreadable ||= reached.mayRun(unreadable);
    else if (isComplete || !this.#isUnreadable) {
      const needsModel = source.hasUntrackedState && reached.mayInclude(source.changes);
      const load = () => unlessRefused(source.load(catalogQueryOn(backend)));
      const isRefused = this.#isUnreadable && source.wasRefused;
      this.#isUnreadable = needsModel && (isRefused || (await load()) === undefined);
    }
    if (this.#isUnreadable) this.#reached.addAll(reached);
    for (const found of reached.sourcesIn(source.isolation))
      if (!isListed(found.state, pool)) this.#add(found);
    for (const [key, { state }] of this.#sources) {
      const isPresent = state.check && (await unlessRefused(checks[state.check](backend)));
      if (isPresent === false) this.#sources.delete(key);
    }
  }

  get reason(): PinReason | undefined {
    const [first] = this.#sources.values();
    if (first === undefined) return this.#isUnreadable ? "unreadable_code" : undefined;
    const { state, cause } = first;
    const code = cause?.function === undefined ? cause?.via : `function ${cause.function}`;
    if (code === undefined) return state.reason;
    return describeCodePin(describePin(state.reason), forDisplay(code));
  }
}

const isSetting = ({ setting }: UntrackedState): boolean => setting !== undefined;

/** A list without a name that has the known prefix was written for other code. */
const isListed = ({ reason, setting = "" }: UntrackedState, pool: PoolContext): boolean =>
  (reason === "computed_setting_name" || reason === "too_many_settings") &&
  listedSettings(pool.engine.config).some((name) => name.startsWith(setting));

async function unlessRefused<Result>(query: Promise<Result>): Promise<Result | undefined> {
  try {
    return await query;
  } catch (error) {
    if (error instanceof BackendRefused) return undefined;
    throw error;
  }
}

const valueOn = async (backend: Backend, sql: string): Promise<string | undefined> =>
  (await internalQuery(backend, `${SET_READ_COMMITTED}; SELECT ${sql}`)).row?.[0];

const isTrue = (condition: string) => async (backend: Backend) =>
  (await valueOn(backend, condition)) === "t";

const checks: Readonly<Record<StateCheck, (backend: Backend) => Promise<boolean>>> = {
  prepared_statement: isTrue(
    "EXISTS (SELECT FROM pg_catalog.pg_prepared_statements WHERE from_sql)",
  ),
  replication_origin: isTrue("pg_catalog.pg_replication_origin_session_is_setup()"),
  temporary_slot: isTrue(`EXISTS (SELECT FROM pg_catalog.pg_replication_slots
    WHERE temporary AND active_pid ${EQUALS} pg_catalog.pg_backend_pid())`),
  async dblink(backend) {
    const schema = await valueOn(
      backend,
      `extnamespace::pg_catalog.regnamespace FROM pg_catalog.pg_extension WHERE extname ${EQUALS} 'dblink'`,
    );
    // Without the extension, the function is an installation from a script or another one of that name.
    return (
      schema === undefined || isTrue(`${schema}.dblink_get_connections() IS NOT NULL`)(backend)
    );
  },
};
