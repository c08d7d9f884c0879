/**
 * The shared server connections that one client is using: a lease for each node. This module holds them for
 * the client's statements, and decides when the client needs one no longer (lease_release.ts). What the
 * client has left on them is known to `ClientRemains`.
 */

import { BackendRefused } from "../../core/auth/client.ts";
import { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import { isLive, type NodeId, primaryOrMain } from "../../core/base/state.ts";
import { lackOf } from "../../core/cluster/lack.ts";
import type { Leaves, StatementFacts } from "../../core/sql/analysis/facts.ts";
import { isBegin } from "../../core/sql/analysis/transaction_end.ts";
import type { StartupRequest } from "../auth/startup.ts";
import { type Backend, changedParameters } from "../backend/backend.ts";
import { reasonOf } from "../backend/connection.ts";
import { BackendSet } from "../pool/pool.ts";
import type {
  NodeStatementLabel,
  Restoration,
  SharedConnections,
} from "../session/handler/ports.ts";
import { IDLE, type NodeLink } from "../session/protocol/due_response.ts";
import type { Session } from "../session/session.ts";
import { ClientRemains } from "./client_remains.ts";
import { ClientStatements, type StatementUser } from "./client_statements.ts";
import { Lease, type Tenant } from "./lease.ts";
import { type ReleasingClient, release } from "./lease_release.ts";
import { leavingOf, mayDrawNumber, unsettles } from "./leaving.ts";
import { LentBackend } from "./lent_backend.ts";
import { isDenied, sessionDenied, settingsDenied } from "./login_refused.ts";
import type { NamedChanges } from "./named_changes.ts";
import { isUnbalanced, Rebalancing } from "./rebalancing.ts";
import { mayForgetAll } from "./remains.ts";
import type { Reported } from "./reported.ts";
import { restorationAfter } from "./restored_settings.ts";
import type { ServerConnection } from "./server_connection.ts";
import { type ServerPool, WaitedTooLong } from "./server_pool.ts";
import { ISOLATION, type SessionSettings } from "./session_settings.ts";
import type { LoginResult, PoolingEngine, UserPools } from "./user_pools.ts";

/** The client to whom the leases belong. */
export interface LeaseHost {
  readonly log: Log;
  /** It also catches exceptions after events of servers and other clients, which end only this client. */
  readonly session: Session;
  /** Undefined when it is over. */
  readonly activeSession: Session | undefined;
  readonly awaitsDrain?: boolean;
  /** A statement cannot get a connection, although the server works. */
  failed(error: PgpoolError): void;
  /** There is a connection to this node. */
  joined(backend: LentBackend): void;
  terminate(error: PgpoolError): void;
}

export type SharedMode = "transaction" | "statement";

/** What the log-in of a client has found that shares connections. */
export type SharedAccess = {
  readonly mode: SharedMode;
  readonly pools: UserPools;
  readonly login: LoginResult;
};

export class ClientLeases implements Tenant, StatementUser, SharedConnections, ReleasingClient {
  readonly mode: SharedMode;
  readonly statements: ClientStatements;
  readonly host: LeaseHost;
  readonly pools: UserPools;
  readonly #login: LoginResult;
  settings: SessionSettings;
  learning: Promise<void> | undefined;
  /** The ParameterStatus values that the client has received. */
  #told: Reported;
  /** By node id. */
  readonly #leases: (Lease | undefined)[] = [];
  /** Undefined until the client may have left something, which most clients never do. */
  remains: ClientRemains | undefined;
  #rebalancing: Rebalancing | undefined;

  constructor({ mode, pools, login }: SharedAccess, host: LeaseHost) {
    this.mode = mode;
    this.host = host;
    this.pools = pools;
    this.#login = login;
    this.settings = login.settings;
    this.#told = login.reported;
    this.statements = new ClientStatements(pools.statements, this);
  }

  /** The connections with which the session begins. None of them is in use yet. */
  openAll(request: StartupRequest, { state, clock }: PoolingEngine): BackendSet {
    const needed = primaryOrMain(state);
    const backends: Backend[] = [];
    for (const { id } of state.nodes.filter(isLive)) {
      if (state.mode !== "raw" || id === needed) backends[id] = this.open(id);
    }
    const { demand } = this.#login;
    return new BackendSet({
      identity: request,
      backends,
      demand,
      secret: undefined,
      openedAs: undefined,
      now: clock(),
    });
  }

  /** The client has left. Must be called before its connections are closed. */
  end(): void {
    this.pools.clientCount--;
    const { hasSaidGoodbye, links, stream } = this.host.session;
    if (hasSaidGoodbye) return; // PostgreSQL completes a statement in front of a Terminate
    if (stream.isMidMessage) return; // the server would wait for the rest
    for (const link of links) if (link?.isCancellable) this.#leases[link.id]?.abandon();
  }

  get hasSaidGoodbye(): boolean {
    return this.host.session.hasSaidGoodbye;
  }

  get told(): Reported {
    return this.#told;
  }

  serverOf(node: NodeId): ServerConnection | undefined {
    return this.#leases[node]?.server;
  }

  /** The connection to this node; undefined while it runs a query of pgpool's own, as another client may get it after that. */
  backendAtWork(node: NodeId): Backend | undefined {
    const lease = this.#leases[node];
    return lease?.isBusy === false ? lease.server?.backend : undefined;
  }

  #isToExamine(node: NodeId): boolean {
    return this.remains?.isToExamine(node) === true;
  }

  awaitsExamination(node: NodeId): boolean {
    if (this.learning !== undefined && this.#leases[node]?.ownWork === "examining") return true;
    return this.#isToExamine(node) && this.serverOf(node) !== undefined;
  }

  mayMeanOtherwise(node: NodeId): boolean {
    return (
      this.remains?.mayMeanOtherwise(node) === true ||
      this.serverOf(node)?.reportsOtherMeaning === true
    );
  }

  isSettled(node: NodeId): boolean {
    return this.remains?.isSettled(node) !== false;
  }

  get hiddenCode(): UserPools["hiddenCode"] {
    return this.pools.hiddenCode;
  }

  get needsOwnPlans(): boolean {
    return this.pools.hiddenCode.summaries.hasSettingsInPlans;
  }

  get setsIsolation(): boolean {
    return this.settings.values.has(ISOLATION);
  }

  get startsSerializable(): boolean {
    return this.#login.isSerializable;
  }

  get refusesBlocks(): boolean {
    return this.mode === "statement";
  }

  refuseBlock(): void {
    this.host.terminate(new NoTransactions());
  }

  restorationAfter(facts: StatementFacts): Restoration | undefined {
    return restorationAfter(facts, this.#login);
  }

  reportOf(node: NodeId, name: string): Uint8Array | undefined {
    return this.serverOf(node)?.reported.frames.get(name);
  }

  heardInstead(node: NodeId, bytes: Uint8Array): void {
    this.#leases[node]?.handler.onData(bytes);
    this.heard();
  }

  /** Returns the node's connection, which the session uses like one of its own. */
  open(node: NodeId): LentBackend {
    const lease = new Lease(node, this.pools.pool(node), this);
    this.#leases[node] = lease;
    const { greeting, demand } = this.#login;
    return new LentBackend(lease, greeting, demand, this);
  }

  /** The same, after the server has answered. For a busy pool the statement itself waits, up to query_wait_timeout. */
  async reach(node: NodeId, signal: AbortSignal): Promise<LentBackend> {
    const pool = this.pools.pool(node);
    if (!pool.isExhausted) pool.give(await this.pools.lease(node, this.settings, signal));
    return this.open(node);
  }

  // ---------------------------------------------------------------- needing connections

  /**
   * `links` ascend. All clients wait for one connection after the other in this order, so that two of them
   * never wait for each other.
   */
  hold(links: readonly NodeLink[]): boolean {
    this.#wanted = links;
    for (const lease of this.#leases) {
      if (lease?.waitsFor !== undefined && !links.some(({ id }) => id === lease.node))
        lease.leave();
    }
    let isReady = true;
    for (const { id } of links) {
      const lease = this.#leases[id];
      if (lease?.hold() !== false) continue;
      if (lease.waitsFor !== undefined || lease.ownWork === "examining") return false;
      isReady = false;
    }
    return isReady;
  }

  willReadLastNumber(): "wait" | undefined {
    const { id, inSegment, status, queue } = this.host.session.primaryLink;
    const lease = this.#leases[id];
    // The numbers are discarded when a client gets a connection, so it gives this one back first.
    if (lease?.hasOthersNumbers === true && status === IDLE && !inSegment && !this.keeps(id)) {
      if (queue.size > 0) return "wait";
      this.examineNow();
    }
    lease?.willReadLastNumber();
    return undefined;
  }

  forgetLastNumbers(): void {
    for (const lease of this.#leases) lease?.forgetLending();
  }

  get isAsAtLogin(): boolean {
    if (this.needsOwnPlans) return false; // plans may have the values of earlier settings
    if (this.settings.key !== this.#login.settings.key || this.learning !== undefined) return false;
    return this.#leases.every(
      (lease) => lease?.server === undefined && lease?.waitsFor === undefined,
    );
  }

  isFree(node: NodeId): boolean {
    return this.#leases[node]?.isFree === true;
  }

  /**
   * Whether the client has no connection to this node, and can have one. A transaction need not begin there
   * before a statement goes there. In statement mode it must not begin at all, which the server's answer shows.
   * If nobody has a connection to the primary, that may be down. Then BEGIN waits for it, or for the next one.
   */
  isWithout(node: NodeId): boolean {
    const lease = this.#leases[node];
    if (this.mode !== "transaction" || lease?.isFree !== true) return false;
    return lease.isServed || this.host.activeSession?.primaryLink.id !== node;
  }

  /** The nodes that the last statement goes to, or waits for. */
  #wanted: readonly NodeLink[] = [];

  /** The waiting statement was cancelled, so the client needs none of the connections for it. */
  giveUp(): void {
    for (const lease of this.#leases) if (lease?.hasUnsent === false) lease.leave();
    this.heard();
  }

  /** Whether a statement waits for a connection. */
  get isWaiting(): boolean {
    return this.awaits !== undefined;
  }

  /** Whether pgpool is applying or asking for the client's settings, for which a statement may wait too. */
  get hasOwnWork(): boolean {
    return this.#leases.some((lease) => lease?.isBusy);
  }

  get awaits(): ServerPool | undefined {
    return this.#awaited?.waitsFor;
  }

  get awaitsDrain(): boolean {
    return this.host.awaitsDrain === true;
  }

  get #awaited(): Lease | undefined {
    for (const lease of this.#leases) if (lease?.waitsFor !== undefined) return lease;
    return undefined;
  }

  holdsOther(lease: Lease): boolean {
    return this.#leases.some((each) => each !== lease && each?.server !== undefined);
  }

  lacksReports({ node }: Lease, { text }: Reported): boolean {
    return text !== this.#told.text && this.host.activeSession?.primaryLink.id === node;
  }

  obtained(lease: Lease): void {
    const { activeSession: session } = this.host;
    if (session === undefined) return;
    try {
      const { server } = lease;
      if (server?.reported !== this.#told && session.primaryLink.id === lease.node)
        this.tellDifferences(session, server);
      if (server !== undefined && session.relayed?.sendWaiting(lease) === true) return;
      session.nodesChanged();
      this.#heard(); // the statement may go elsewhere by now
    } catch (error) {
      session.fail(error);
    }
  }

  refused(lease: Lease, error: Error): void {
    this.host.session.run(() => this.#refused(lease, error));
  }

  #refused(lease: Lease, error: Error): void {
    const { session } = this.host;
    const isLogin = this.pools.pool(lease.node).refusal?.error === error;
    // A standby may also refuse one of the client's settings, as it does not have a new role yet.
    const link = isLogin || isDenied(error) ? session.links[lease.node] : undefined;
    // A server that is starting or stopping counts as one that is down.
    const isThere = error instanceof WaitedTooLong || isDenied(error);
    if (link !== undefined && link !== session.primaryLink) session.nodeLost(link, reasonOf(error));
    else if (isLogin && isDenied(error)) this.host.failed(sessionDenied(error));
    else if (isThere && error instanceof BackendRefused) this.host.failed(settingsDenied(error));
    else if (isThere || lackOf(error) !== undefined) this.host.failed(error as PgpoolError);
    else {
      lease.close(error);
      this.host.activeSession?.nodesChanged(); // its statement may go elsewhere, or waits for another server
    }
  }

  /** Sends the client the parameters whose values differ from those of the last server. */
  tellDifferences(session: Session, server: ServerConnection | undefined): void {
    if (server === undefined) return;
    const { reported } = server;
    const before = this.#told;
    if (reported.text === before.text) return;
    this.#told = reported;
    for (const frame of changedParameters(before.frames, reported.frames)) session.aside(frame);
  }

  // ---------------------------------------------------------------- what is left

  /** A statement is about to be sent to a node. */
  note(node: NodeId, label: NodeStatementLabel, sql: string, facts: StatementFacts): void {
    if (label === "Bind") return;
    if (isBegin(facts.statement) || facts.multiStatement) this.#leases[node]?.noteBegin();
    if (label !== "Parse" && mayDrawNumber(facts)) this.#leases[node]?.noteDrawing();
    if (label !== "Parse" && mayForgetAll(facts)) this.serverOf(node)?.statements.clear();
    const leaving = leavingOf(this.pools, node, label, facts, this.keeps(node));
    const remains = leaving !== "nothing" || unsettles(facts) ? this.ownRemains() : this.remains;
    remains?.note(node, label, sql, facts, leaving);
  }

  /** Follows named changes from now on. Undefined without a ready connection, within an answer, or while the server skips messages. */
  followChanges(node: NodeId): NamedChanges | undefined {
    const [lease, link] = [this.#leases[node], this.host.activeSession?.linkTo(node)];
    if (lease?.server === undefined || lease.isBusy || link === undefined) return undefined;
    const { server } = lease;
    return (
      server.changes ?? (link.hasReadAll && !link.skipping ? server.beginChanges() : undefined)
    );
  }

  ranUnknown(node: NodeId): void {
    this.ownRemains().ranUnknown(node);
  }

  ownRemains(): ClientRemains {
    this.remains ??= new ClientRemains({
      client: this,
      host: this.host,
      pools: this.pools,
      startup: this.#login.settings,
    });
    return this.remains;
  }

  keeps(node: NodeId): boolean {
    return this.remains?.keeps(node) === true;
  }

  /** The reason why the client keeps its connections, for SHOW and the log. */
  get bond(): string | undefined {
    return this.remains?.bond;
  }

  /** Whether other clients wait for a connection that this one has. */
  get isAwaited(): boolean {
    return this.#leases.some((lease) => lease?.isAwaited);
  }

  get left(): Leaves {
    return this.bond === undefined ? "nothing" : "state";
  }

  /** The nodes to which the client has a connection now. */
  get nodesInUse(): readonly NodeId[] {
    return this.#leases.flatMap((lease) => (lease?.server === undefined ? [] : [lease.node]));
  }

  /** Called once a second. `live` are the nodes in use. */
  tick(live: readonly NodeId[]): void {
    const { activeSession: session } = this.host;
    if (session === undefined) return;
    if (isUnbalanced(session, live)) this.rebalance("client");
    this.#rebalancing?.tick();
    if (this.awaits?.isStalled === true) session.run(() => this.#leaveStalledStandby(session));
    if (session.busy) return;
    // A transaction may have to begin on a server that had no free connection.
    if (session.inTransaction) session.nodesChanged();
    else this.heard();
  }

  /** The clients that have all connections to a standby may wait for this client's locks on the primary, which no server sees. */
  #leaveStalledStandby(session: Session): void {
    const { primaryLink, links, router } = session;
    const link = links.find((each) => each !== undefined && each.id === this.#awaited?.node);
    // Outside of a transaction block writes are not noted, and their locks last until the Sync.
    const { hasBegun, wroteData } = router.transaction;
    const mayHaveLocks =
      this.keeps(primaryLink.id) || (hasBegun ? wroteData : primaryLink.inSegment);
    if (link === undefined || link === primaryLink || !mayHaveLocks) return;
    this.#awaited?.leave();
    session.nodeLost(
      link,
      "no connection to it has become free, and others may wait for this session's locks",
    );
  }

  /** The cluster has other nodes or weights, or this client lacks a node. Must not be called in raw mode. */
  rebalance(cause: "cluster" | "client"): void {
    this.#rebalancing ??= new Rebalancing(this, this.pools);
    this.#rebalancing.want(cause);
  }

  join(node: NodeId): void {
    this.host.joined(this.open(node));
  }

  // ---------------------------------------------------------------- giving back

  heard(from?: Lease): void {
    try {
      const relay = from && this.host.session.relayed;
      if (from === undefined || relay?.isIdle !== true) this.#heard();
      else if (relay.inTransaction) return;
      else if (!relay.wasSentToBoth) this.#giveBackRelayed(from);
      else for (const lease of this.#leases) if (lease?.server) this.#giveBackRelayed(lease);
      if (this.#rebalancing?.isDue === true) this.#rebalancing.run(this.host.session);
    } catch (error) {
      this.host.session.fail(error);
    }
  }

  /** The session need not hear of the return of a connection that has only answered relayed requests. */
  #giveBackRelayed(lease: Lease): void {
    const { server } = lease;
    const isUnchanged = server !== undefined && !server.hasNames && !server.mayHaveOthers;
    if (isUnchanged && this.remains?.isNoted !== true && !lease.isBusy) lease.giveBack();
    else this.#heard();
  }

  #heard(): void {
    const { activeSession: session } = this.host;
    if (session === undefined) return;
    const awaited = session.busy ? this.#awaited : undefined;
    if (!session.busy || awaited !== undefined) this.#releaseAtRest(session, awaited);
  }

  examineNow(): void {
    const { activeSession: session } = this.host;
    if (session !== undefined) this.#releaseAtRest(session, this.#awaited);
  }

  #releaseAtRest(session: Session, awaited: Lease | undefined): void {
    const isSetting = this.#isSettingOn(session.primaryLink);
    for (const lease of this.#leases) {
      if (lease?.server === undefined || lease.isBusy) continue;
      if (isSetting && this.#isToExamine(lease.node)) continue;
      if (awaited !== undefined && this.#isNext(lease, awaited)) continue;
      const link = session.links[lease.node];
      if (link === undefined) lease.end();
      else if (link.isAtRest) {
        if (session.primaryLink === link) this.#told = lease.server.reported;
        release(this, session, lease, link);
      }
    }
  }

  /**
   * Whether the client may have set something on the primary, which can be asked only when its transaction or
   * segment has ended. Until then other connections cannot be given the client's settings, so it keeps those on
   * which the same was set.
   */
  #isSettingOn(primary: NodeLink): boolean {
    return this.remains?.isToExamineWithOthers(primary.id) === true && !primary.isAtRest;
  }

  /** Whether the statement that waits for another connection has this one already, and in its turn. */
  #isNext(lease: Lease, awaited: Lease): boolean {
    return lease.node < awaited.node && this.#wanted.some(({ id }) => id === lease.node);
  }
}

class NoTransactions extends PgpoolError {
  override readonly sqlstate = "0A000";
  override readonly severity = "FATAL";

  constructor() {
    super("transaction blocks are not allowed where pool_mode is statement", {
      hint: "Set pool_mode = transaction, or database_pool_mode_list or user_pool_mode_list for this client.",
    });
  }
}
