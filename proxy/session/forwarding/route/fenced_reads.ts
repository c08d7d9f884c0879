/**
 * A session's side of the WAL fence: decides whether a standby may serve the next read, and waits
 * until it may. A statement can be routed several times, so a decision holds until the client or
 * another node sends data. If sr_check_user cannot query the positions, the session does.
 */

import { CanceledWhileWaiting, NotAccepting } from "../../../../core/base/errors.ts";
import type { ClusterState, NodeId } from "../../../../core/base/state.ts";
import {
  parsePrimaryPosition,
  parseReplayPosition,
  primaryPositionSql,
  replayPositionSql,
} from "../../../../core/failover/servers/fence_positions.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { toErrorResponse } from "../../../../core/wire/backend.ts";
import { BACKEND } from "../../../../core/wire/codes.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { primaryOf, redirectOf } from "../../../routing/balance.ts";
import { DENIED_RETRY_MS } from "../../../routing/fence/position_connection.ts";
import type { ServerConnection } from "../../../routing/fence/replay_positions.ts";
import type { FencePoint, WalFence } from "../../../routing/fence/wal_fence.ts";
import type { FenceStep, SessionFence, Visibility } from "../../../routing/freshness.ts";
import type { Protocol } from "../../../routing/route.ts";
import { mayTakeSnapshot } from "../../../routing/snapshot_routing.ts";
import type { InternalQueries } from "../connections/internal_queries.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { HandlerEvents, SessionCore } from "../queue/session_core.ts";
import type { Rejections } from "../transactions/rejections.ts";

type FencedReadsContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "transaction" | "primaryLink" | "waitDrained" | "resume"
> & {
  readonly nodes: SessionNodes;
  readonly rejections: Rejections;
  readonly internalQueries: InternalQueries;
  readonly handler: HandlerEvents;
};

export interface FencedReadsDeps {
  readonly fence: WalFence;
  /**
   * `session`: only commits that this session may have seen count. `strict`: like `global`,
   * and reads fail without a primary.
   */
  readonly scope: "session" | "global" | "strict";
  /** The connection that would get a statement now, which may be a guess until one is acquired. */
  connectionTo(node: NodeId): ServerConnection | undefined;
  recordWait(node: NodeId, ms: number, hasPassed: boolean): void;
}

/** A read needs at most a wait, a connection and a check. More steps mean constant interruptions. */
const STEPS_MAX = 8;

const waitStep: FenceStep = { step: "wait" };
const acquireStep: FenceStep = { step: "acquire" };
const positionStep: FenceStep = { step: "position" };
const checkStep: FenceStep = { step: "check" };

export class FencedReads implements SessionFence {
  readonly #deps: FencedReadsDeps;
  readonly #fence: WalFence;
  readonly #session: FencedReadsContext;

  /** What the standby must have replayed. Undefined until the read begins to wait. */
  #point: FencePoint | undefined;
  /** On the session's own connections, `querying` is for the primary and `checked` for the standby. */
  #state: "new" | "waiting" | "querying" | "passed" | "checked" | "expired" = "new";
  /** Points with a lower number may lack commits that the read must see. */
  #numberMin = 0;
  /** Set when a position query fails on the session's own connection. */
  #retryAt = 0;
  #steps = 0;
  #decisionCount = 0;
  /** The number of the last decision, if that was "stale". */
  #stale: number | undefined;
  /** The standby of the last decision. */
  #node: NodeId | undefined;
  /** The last read's server and time, under `session`. */
  #reader: { readonly serverId: string | undefined; readonly readAt: number } | undefined;
  /** The read whose response time is being measured. */
  #timed: StatementAnalysis | undefined;
  #sentAt = 0;

  constructor(deps: FencedReadsDeps, session: FencedReadsContext) {
    this.#deps = deps;
    this.#fence = deps.fence;
    this.#session = session;
  }

  // ---------------------------------------------------------------- decisions

  of(analysis: StatementAnalysis | undefined, node: NodeId): Visibility {
    const now = this.#fence.clock();
    const visibility = this.#decide(analysis, node, now);
    this.#stale = visibility === "stale" ? ++this.#decisionCount : undefined;
    if (visibility !== "stale") this.#node = node;
    if (typeof visibility === "object") return visibility;
    this.#steps = 0;
    this.#timed = analysis;
    this.#sentAt = now;
    return visibility;
  }

  get node(): NodeId | undefined {
    return this.#node;
  }

  get hasWaited(): boolean {
    // `#steps` outlives a read that lost its standby while waiting.
    return this.#steps > 0 && this.#point !== undefined;
  }

  get awaitedNode(): NodeId | undefined {
    return this.#state === "waiting" ? this.#node : undefined;
  }

  /** Even `SELECT 1` is fenced, since it may take the snapshot of an implicit transaction. */
  #decide(analysis: StatementAnalysis | undefined, node: NodeId, now: number): Visibility {
    const { ports, primaryLink, responses, router } = this.#session;
    // The snapshot taken now serves all reads of the transaction.
    const keepsSnapshot = router.lookups.snapshotIsOld;
    const link = responses.links[node];
    if (link === undefined || this.#mayHaveUncommittedWrites) return "stale";
    const connection = this.#deps.connectionTo(node);
    if (this.#reader !== undefined && connection !== undefined) this.#followReader(connection);
    if (this.#state === "expired") return "stale";
    const isPolled = this.#isPolled(node, connection);
    const position = this.#point?.position;
    if (position === undefined) {
      if (this.#state === "waiting") return waitStep;
      if (analysis !== undefined && this.#isFasterOnPrimary(analysis, node, now)) return "faster";
      if (this.#fence.isDenied(node)) {
        // An older snapshot would report an outdated xmax.
        const mayQuery = !keepsSnapshot && !primaryLink.inSegment && !primaryLink.lost;
        return mayQuery && now >= this.#retryAt ? positionStep : "stale";
      }
      return isPolled && this.#fence.isBehind(node, now) ? "stale" : waitStep;
    }
    if ((this.#point?.number ?? 0) < this.#numberMin) return "stale";
    // A pending statement on another node may commit, or show later commits.
    if (!responses.empty && !responses.isOnlyPendingOn(link)) return waitStep;
    // A transaction is not routed again once it has a snapshot node, so a guess is not enough.
    const isGuess = keepsSnapshot && (ports.leases?.isFree(node) || ports.leases?.isWaiting);
    if (connection === undefined || isGuess) return acquireStep;
    const { serverId, openedAt } = connection;
    if (this.#fence.positions.hasReplayed(serverId, openedAt, position)) {
      if (this.#deps.scope === "session") this.#reader = { serverId, readAt: now };
      return "fresh";
    }
    if (isPolled) return this.#fence.isBehind(node, now) ? "stale" : waitStep;
    // A query on the connection would take the snapshot before the position is known.
    return this.#state === "checked" || keepsSnapshot || now < this.#retryAt ? "stale" : checkStep;
  }

  get #mayHaveUncommittedWrites(): boolean {
    const { primaryLink, transaction } = this.#session;
    if (transaction.status === "I" || transaction.readOnlyTransaction) return false;
    if (transaction.block.isMovable) return false;
    return transaction.wroteData || transaction.snapshotNode === primaryLink.id;
  }

  /** Another server, or this one after a restart, may be behind what the session has read. */
  #followReader({ serverId, openedAt }: ServerConnection): void {
    const reader = this.#reader;
    if (reader === undefined || (reader.serverId === serverId && openedAt <= reader.readAt)) return;
    this.#reader = undefined;
    this.invalidate();
  }

  #isPolled(node: NodeId, connection: ServerConnection | undefined): boolean {
    if (this.#fence.isDenied(node)) return false;
    const polled = this.#fence.polledServer(node);
    return connection === undefined || polled === undefined || polled === connection.serverId;
  }

  /** A busy primary responds more slowly, so its reads then move to the standbys. */
  #isFasterOnPrimary(analysis: StatementAnalysis, node: NodeId, now: number): boolean {
    const { ports, primaryLink, router } = this.#session;
    const { cluster, rules, session } = router;
    if (this.#deps.scope === "session" || session.status !== "I") return false;
    if (cluster.nodes[primaryOf(cluster)]?.weight === 0) return false;
    if (ports.leases?.wouldWait?.(primaryLink.id) === true) return false;
    return (
      this.#fence.isFasterOnPrimary(analysis, node, now) &&
      redirectOf(session, cluster, rules) === undefined
    );
  }

  lacksPrimary(analysis: StatementAnalysis, cluster: ClusterState): boolean {
    const { primaryLink, responses } = this.#session;
    const { primary, nodes } = cluster;
    // After a lost connection the statement waits for the primary.
    if (primary !== undefined && (responses.links[primary] || primaryLink.lost)) return false;
    if (this.#deps.scope !== "strict" || nodes.length === 1) return false;
    const substitute = nodes[primary === undefined ? primaryOf(cluster) : primaryLink.id];
    if (substitute?.serverRole === "primary" && !substitute.isSuperseded) return false;
    return (
      mayTakeSnapshot(analysis) && analysis.statement.kind !== "pgpool" && !readsNothing(analysis)
    );
  }

  // ---------------------------------------------------------------- steps

  run({ step }: FenceStep, protocol: Protocol): void {
    const session = this.#session;
    const { nodes, ports, responses } = session;
    const link = this.#node === undefined ? undefined : responses.links[this.#node];
    if (!responses.empty) session.waitDrained();
    else if (step === "reject")
      ports.soon(() => this.#session.rejections.waitingAndResume(noPrimary));
    else if (link === undefined || this.#steps >= STEPS_MAX) {
      this.#state = "expired";
      ports.soon(() => session.resume());
    } else if (step === "wait") this.#wait(link.id);
    else if (step === "position") this.#queryPrimary(protocol);
    else if (nodes.mayFollow(link)) {
      this.#steps++;
      if (step === "acquire") ports.soon(() => session.resume());
      else this.#checkConnection(link, protocol);
    }
  }

  #wait(node: NodeId): void {
    if (this.#state === "waiting") return;
    const fence = this.#fence;
    const connection = this.#deps.connectionTo(node);
    const openedAt = this.#isPolled(node, connection) ? (connection?.openedAt ?? 0) : undefined;
    const point = this.#point ?? fence.nextPoint;
    const startedAt = fence.clock();
    this.#point = point;
    this.#state = "waiting";
    this.#steps++;
    const onDone = (hasPassed: boolean) => {
      this.#deps.recordWait(node, fence.clock() - startedAt, hasPassed);
      if (this.#point === point) {
        if (hasPassed) this.#state = "passed";
        else if (fence.isDenied(node)) this.invalidate();
        else this.#state = "expired";
      }
      this.#session.handler.onFenceDone();
    };
    fence.wait(node, { point, openedAt, startedAt, onDone });
  }

  retry(node: NodeId): void {
    const stale = this.#stale;
    const connection = this.#deps.connectionTo(node);
    if (stale === undefined || !this.#isPolled(node, connection)) return;
    // A new point, since a standby that has only reached the read's old one is still behind.
    const point = this.#fence.nextPoint;
    const onDone = (hasPassed: boolean) => {
      if (!hasPassed || this.#stale !== stale) return;
      this.#stale = undefined;
      this.#point = point;
      this.#state = "passed";
      this.#session.handler.onFenceDone({ isRerouted: true });
    };
    const [openedAt, startedAt] = [connection?.openedAt ?? 0, this.#fence.clock()];
    this.#fence.wait(node, { point, openedAt, startedAt, onDone });
  }

  #queryPrimary(protocol: Protocol): void {
    const { nodes, primaryLink } = this.#session;
    if (!nodes.mayFollow(primaryLink)) return;
    this.#steps++;
    this.#state = "querying";
    const onRow = (row?: readonly (string | null)[]) => {
      if (this.#state !== "querying") return;
      const position = parsePrimaryPosition(row);
      this.#point = { position, receivedAt: this.#fence.clock(), number: this.#numberMin };
      this.#state = position === undefined ? "expired" : "passed";
    };
    this.#session.internalQueries.row(primaryLink, primaryPositionSql, protocol, onRow, () =>
      this.#onQueryFailed(),
    );
  }

  #checkConnection(link: NodeLink, protocol: Protocol): void {
    const { clock, positions } = this.#fence;
    const [serverId, sentAt] = [this.#deps.connectionTo(link.id)?.serverId, clock()];
    this.#state = "checked";
    const onRow = (row?: readonly (string | null)[]) =>
      positions.record(serverId, parseReplayPosition(row), sentAt);
    this.#session.internalQueries.row(link, replayPositionSql, protocol, onRow, () =>
      this.#onQueryFailed(),
    );
  }

  #onQueryFailed(): void {
    this.#retryAt = this.#fence.clock() + DENIED_RETRY_MS;
    this.#state = "expired";
  }

  // ---------------------------------------------------------------- events

  onClientData(): void {
    this.#timed = undefined;
    // While the primary is down, `global` accepts its last position if the session has seen nothing newer.
    if (this.#deps.scope === "global") this.#discardPoint();
    else if (this.#deps.scope === "strict") this.invalidate();
  }

  onNodeData(node: NodeId, chunk: Uint8Array): void {
    const isPrimary = node === this.#session.primaryLink.id;
    if (isPrimary && this.#state === "querying") return;
    const isReady = chunk[chunk.length - 6] === BACKEND.ReadyForQuery;
    // The last message of a server that shuts down shows no commit.
    if (chunk[0] === BACKEND.ErrorResponse && !isReady) return;
    if (isPrimary || node !== this.#node) this.invalidate();
    if (this.#timed === undefined || !isReady) return;
    this.#fence.recordRead(this.#timed, node, this.#fence.clock() - this.#sentAt);
    this.#timed = undefined;
  }

  /** The cached result may be newer than the standby. */
  onCacheHit(): void {
    this.#steps = 0;
    this.#timed = undefined;
    this.invalidate();
  }

  onCancel(): void {
    if (!this.hasWaited || !this.#session.responses.empty) return;
    this.#steps = 0;
    this.invalidate();
    this.#session.rejections.waitingAndResume(canceled);
  }

  invalidate(): void {
    this.#numberMin = this.#fence.nextPoint.number;
    this.#discardPoint();
  }

  #discardPoint(): void {
    this.#point = this.#stale = undefined;
    this.#state = "new";
  }
}

const readsNothing = ({ cache, indirectTempAccess }: StatementAnalysis): boolean =>
  cache.isForceCacheable &&
  cache.reads.length === 0 &&
  cache.functions.length === 0 &&
  indirectTempAccess === "nothing";

const canceled = toErrorResponse(new CanceledWhileWaiting("a standby to replay WAL"));

const noPrimary = toErrorResponse(
  new NotAccepting("no primary server is available", {
    detail: "With read_consistency = strict, a standby alone cannot show that its data is current.",
    hint: "Connect again later.",
  }),
  "ERROR",
);
