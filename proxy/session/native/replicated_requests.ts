/**
 * The request handler for native replication and snapshot isolation, where pgpool replicates
 * statements. Each message starts a script (see `ReplicaGroup`) and the next waits for it, so all
 * nodes run statements in the same order.
 */

import { ProtocolViolation } from "../../../core/base/errors.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { mayPartlyPersist } from "../../protocol/effects.ts";
import type { ByteSink } from "../../protocol/pending_response.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import type { StatementText } from "../../protocol/statement_text.ts";
import { copyOfChunk } from "../../transport/garbage.ts";
import type { Expected } from "../handler/client_stream.ts";
import { runIsolated } from "../handler/guarded.ts";
import { InternalResponses } from "../handler/internal_responses.ts";
import { OtherSessions } from "../handler/other_sessions.ts";
import type { Observer, ReplicationPorts, SessionPorts } from "../handler/ports.ts";
import type {
  ClientMessages,
  HandledSession,
  Releasable,
  RequestHandler,
  SegmentState,
  SessionOptions,
} from "../handler/request_handler.ts";
import type { SessionRouter } from "../router/router.ts";
import { ClientNames } from "../statements/client_names.ts";
import type { StatementRegistry } from "../statements/statement_registry.ts";
import { ClientOutput } from "./client_output.ts";
import { CommitCoordinator } from "./commit_coordinator.ts";
import { Destinations } from "./destinations.ts";
import {
  hasRequestAt,
  hasSegmentAt,
  type ReplicatedStatement,
} from "./extended/segment_messages.ts";
import { Segments } from "./extended/segments.ts";
import type { SegmentsHost } from "./extended/segments_host.ts";
import { ReplicationFastPath } from "./fast_path/replication_fast_path.ts";
import { LastCommit } from "./last_commit.ts";
import { NodeWait } from "./node_wait.ts";
import { Replica } from "./replica.ts";
import { ReplicaGroup } from "./replica_group.ts";
import { ReplicaLosses } from "./replica_losses.ts";
import { type NodeQuery, ReplicatedQueries } from "./replicated_queries.ts";
import { RequestExecutor } from "./request_executor.ts";
import { ScriptRunner } from "./script_runner.ts";
import { type Script, syncAll } from "./scripts.ts";

export class ReplicatedRequests implements RequestHandler, ClientMessages, SegmentsHost {
  readonly messages = this;
  readonly client: HandledSession;
  readonly ports: SessionPorts;
  readonly replication: ReplicationPorts;
  readonly router: SessionRouter;
  readonly group: ReplicaGroup;
  readonly coordinator: CommitCoordinator;
  readonly lastCommit: LastCommit = new LastCommit(this);
  readonly executor: RequestExecutor;
  readonly names: ClientNames<ReplicatedStatement, Replica>;
  readonly internalResponses: InternalResponses;
  readonly destinations: Destinations;
  readonly wait: NodeWait;
  readonly others: OtherSessions;
  readonly #output: ClientOutput;
  readonly #losses: ReplicaLosses;
  readonly #scripts: ScriptRunner;
  readonly #segments: Segments;
  readonly #queries: ReplicatedQueries;
  readonly #fastPath: ReplicationFastPath;
  readonly retainsMessages = true;
  /** The segment has failed, so messages are ignored until Sync. */
  discarding = false;
  /**
   * A client protocol violation. The session is terminated once earlier messages have their
   * responses.
   */
  #violation: string | undefined;

  constructor(client: HandledSession, replication: ReplicationPorts, options: SessionOptions) {
    const { ports, router } = client;
    this.client = client;
    this.ports = ports;
    this.replication = replication;
    this.router = router;
    this.others = new OtherSessions(replication.chunks);
    this.group = new ReplicaGroup(this);
    this.coordinator = new CommitCoordinator(this, this.group);
    this.executor = new RequestExecutor(this, this.group, this.coordinator);
    // Only this handler parses statements in the session.
    this.names = new ClientNames(router.statements as StatementRegistry<ReplicatedStatement>);
    this.destinations = new Destinations(this, this.group, this.names.portals);
    this.internalResponses = new InternalResponses({
      ports,
      router,
      names: this.names,
      targetsOf: (_, { nodes }) => ({ nodes }),
    });
    this.#output = new ClientOutput(this, this.group, options.parameters);
    this.#losses = new ReplicaLosses(this);
    this.#scripts = new ScriptRunner(this, this.#losses);
    this.#segments = new Segments(this);
    this.#queries = new ReplicatedQueries(this, this.#segments);
    this.#fastPath = new ReplicationFastPath(this);
    this.wait = new NodeWait(this.group, this.#fastPath);
    for (const { id, sink } of options.nodes) this.group.links[id] = new Replica(id, sink);
    this.group.updateMembers();
    router.requests = this;
    this.names.statements.locator = this.#segments.copies;
  }

  get isBoundToNode(): boolean {
    return this.busy || this.group.inTransaction;
  }

  get links(): readonly (Replica | undefined)[] {
    return this.group.links;
  }

  get primaryLink(): Replica {
    const link = this.group.main ?? this.links.find((each) => each !== undefined);
    if (link === undefined) throw new Error("no connection to any node");
    return link;
  }

  get busy(): boolean {
    const { internal, turn } = this.group;
    if (internal || turn.isTakingSnapshot || this.lastCommit.isPending) return true;
    return this.#scripts.hasScript || this.#fastPath.isRunning;
  }

  get isClientWaiting(): boolean {
    return this.busy || this.client.stream.isBusy;
  }

  get inTransaction(): boolean {
    return this.router.transaction.isOpen;
  }

  /** Every exchange with a node ends with ReadyForQuery. */
  get segmentState(): SegmentState {
    return "closed";
  }

  get observer(): Observer | undefined {
    return this.#output.observer;
  }
  set observer(observer: Observer | undefined) {
    // Every reload sets the observer, which invalidates the fast path's cached routes.
    this.#fastPath.stop();
    this.#output.observer = observer;
  }

  get expects(): Expected {
    if (this.#violation !== undefined) return "nothing";
    if (this.#scripts.hasScript) return this.#scripts.pause === "client" ? "data" : "nothing";
    if (this.#fastPath.isRunning) return "nothing";
    return this.discarding ? "sync" : "request";
  }

  /** Sends the queued messages. */
  flush(): void {
    for (const replica of this.group.members) {
      if (!replica.flush()) this.client.stream.pauseForNodes();
    }
  }

  // ---------------------------------------------------------------- the client's messages

  fromClient(chunk: Uint8Array): void {
    this.client.stream.receive(chunk);
  }

  tryFastPath(chunk: Uint8Array): boolean {
    return this.#fastPath.tryCached(chunk);
  }

  query(bytes: Uint8Array, at: number, end: number): boolean {
    // Avoid a subarray: the first view of an array makes the runtime move its bytes.
    const raw = end - at === bytes.length ? bytes : bytes.subarray(at, end);
    if (hasSegmentAt(bytes, end))
      return this.#start(this.#queries.queryBeforeSegment(raw), bytes, end);
    if (this.#fastPath.start(raw, hasRequestAt(bytes, end))) return true;
    return this.#start(this.#queries.query(raw), bytes, end);
  }

  rejectStatement(message: Uint8Array, error: Uint8Array): boolean {
    const [type] = message;
    if (type === FRONTEND.Query) return this.#start(this.#queries.reject(error));
    const replacesUnnamed = type === FRONTEND.Parse && message[5] === 0;
    return this.#start(this.#segments.rejectStatement(error, replacesUnnamed));
  }

  functionCall(bytes: Uint8Array, at: number, end: number): boolean {
    return this.#start(this.#queries.functionCall(bytes.subarray(at, end)));
  }

  parse(bytes: Uint8Array, at: number, end: number): boolean {
    return this.#start(this.#segments.parse(bytes.subarray(at, end)), bytes, at);
  }

  bind(bytes: Uint8Array, at: number, end: number): boolean {
    return this.#start(this.#segments.bind(bytes.subarray(at, end)), bytes, at);
  }

  describe(bytes: Uint8Array, at: number, end: number): boolean {
    return this.#start(this.#segments.describe(bytes.subarray(at, end)));
  }

  execute(bytes: Uint8Array, at: number, end: number): boolean {
    return this.#start(this.#segments.execute(bytes.subarray(at, end)));
  }

  close(bytes: Uint8Array, at: number, end: number): boolean {
    return this.#start(this.#segments.close(bytes.subarray(at, end)), bytes, at);
  }

  /** PostgreSQL ignores Flush and Sync in copy-in mode. */
  flushMessage(): boolean {
    return this.#scripts.hasScript || this.#start(this.#segments.runPending());
  }

  sync(bytes: Uint8Array, _: number, end: number): boolean {
    if (this.#scripts.hasScript) return true;
    return this.#start(this.#segments.sync(hasSegmentAt(bytes, end)), bytes, end);
  }

  copyData(bytes: Uint8Array, at: number, end: number): void {
    this.executor.copyIn.forward(bytes.subarray(at, end));
  }

  copyEnd(bytes: Uint8Array, at: number, end: number): void {
    this.executor.copyIn.end(bytes.subarray(at, end));
    this.#run();
  }

  unexpectedInCopy(type: number): boolean {
    this.executor.copyIn.misplaced(type);
    this.#run();
    return false;
  }

  terminate(): boolean {
    if (this.#scripts.hasScript) return this.client.abortCopy();
    // The connections will be reused, so no response may be pending.
    if (this.group.turn.isTakingSnapshot) return !this.#start(this.group.turn.waitForSnapshots());
    this.client.finish({ kind: "terminate" });
    return true;
  }

  // ---------------------------------------------------------------- fast path

  get allowsFastPath(): boolean {
    const { backend_clustering_mode, num_init_children } = this.replication.settings();
    if (backend_clustering_mode !== "native_replication" || num_init_children === 1) return false;
    if (this.router.transaction.serializable.isPossible) return false; // see `CommitCoordinator.endTransaction`
    if (this.discarding || this.group.internal || this.#segments.isPending) return false;
    if (this.group.hasUnchecked) return false;
    if (
      this.#losses.hasSuspects ||
      this.group.cancels.areInFlight ||
      this.#segments.copies.hasPendingCloses
    )
      return false;
    return this.observer === undefined && !this.hasAsyncMessages;
  }

  takeOver(query: NodeQuery, sent: readonly Replica[], seconds: number): void {
    this.#runScript(this.#queries.run(query, sent));
    this.executor.abandoned.onMainStart(seconds);
  }

  /** Links and transaction status never lag here, and scripts apply `DeferredState` themselves. */
  catchUp(): void {}

  recordLastStatements(): void {
    this.#fastPath.deferredState.recordLastStatements();
  }

  /** `ClientOutput` does not cache the sink, and sends only whole messages. */
  refreshClientSink(): boolean {
    return true;
  }

  clearRequestCache(): void {
    this.#fastPath.cached.clear();
  }

  // ---------------------------------------------------------------- scripts

  get hasNextRequest(): boolean {
    return this.#scripts.hasNextRequest;
  }

  get nextStatement(): StatementText | undefined {
    return this.#scripts.nextStatement;
  }

  clearNextRequest(): void {
    this.#scripts.clearNextRequest();
  }

  followCommit(): void {
    this.#segments.batch.followCommit();
  }

  #start(script: Script, received?: Uint8Array, nextAt = 0): true {
    this.others.onStatementStart();
    this.#runScript(script, received, nextAt);
    return true;
  }

  #runScript(script: Script, received?: Uint8Array, nextAt = 0): void {
    this.#fastPath.deferredState.apply();
    this.#scripts.set(script, received, nextAt);
    this.#run();
  }

  /** Continues the current script until it must wait. */
  #run(): void {
    if (this.#scripts.isStepping) return;
    this.#scripts.run();
    this.#dropRetired();
  }

  #dropRetired(): void {
    if (!this.busy && !this.group.inTransaction) this.#losses.dropRetired();
  }

  /** Continues the current script, and then reads the client's next messages. */
  #resume(): void {
    if (this.#scripts.isStepping || this.client.ended) return;
    this.group.turn.onResponse();
    this.#run();
    const violation = this.#violation;
    if (violation !== undefined && !this.#hasPendingResponses) {
      this.#violation = undefined;
      this.violation(violation);
    }
    if (this.expects !== "nothing") this.client.onIdle();
    this.flush();
  }

  wake(): void {
    runIsolated(this.ports, () => this.#resume());
  }

  // ---------------------------------------------------------------- client output

  toClient(bytes: Uint8Array): void {
    this.#output.toClient(bytes);
  }

  sendAsync(frame: Uint8Array): void {
    this.toClient(frame);
  }

  ready(last?: Uint8Array): void {
    if (!this.lastCommit.defersReady(last)) this.#output.ready(last);
  }

  get isClientFull(): boolean {
    return this.#output.isFull;
  }

  get isClientGone(): boolean {
    return this.#output.isGone;
  }

  get hasAsyncMessages(): boolean {
    return this.#output.hasAsyncMessages;
  }

  clientDrained(): void {
    this.#output.drained();
    if (this.#scripts.pause === "reader") this.#resume();
  }

  // ---------------------------------------------------------------- the nodes

  fromNode(link: Replica, chunk: Uint8Array): void {
    if (link.lost || this.client.ended) return;
    this.wait.ticks = 0;
    this.others.onChunk();
    if (this.#fastPath.receive(link, chunk)) {
      if (this.#fastPath.isRunning || this.client.ended) return;
      this.#dropRetired();
      this.client.onIdle();
      return;
    }
    this.#fastPath.deferredState.apply();
    try {
      link.receive(copyOfChunk(chunk), this.#output);
    } catch (error) {
      if (!(error instanceof ProtocolViolation)) throw error;
      this.nodeLost(link, "invalid message length from backend");
      return;
    }
    this.#resume();
  }

  nodeLost(link: Replica, message: string): void {
    this.#fastPath.stop();
    this.#losses.onLost(link, message);
    this.#output.followMain();
    this.#resume();
  }

  retire(link: Replica): void {
    this.#fastPath.deferredState.apply();
    this.#losses.retire(link);
    this.#resume();
  }

  onShutdownChecked(link: Replica, isAlive: boolean): void {
    if (!isAlive) return;
    this.#losses.onNodeAlive(link);
    this.#resume();
  }

  nodesChanged(): void {
    this.#fastPath.deferredState.apply();
    this.#resume();
  }

  adopt(id: NodeId, sink: ByteSink): Replica {
    const link = new Replica(id, sink);
    this.group.links[id] = link;
    this.group.updateMembers();
    this.router.onNodeReconnected(id);
    return link;
  }

  onCancel(sending: Promise<unknown> | undefined): void {
    this.group.cancels.clientCount++;
    if (this.group.turn.cancelSnapshotWait()) this.#resume();
    if (sending === undefined) return;
    this.#fastPath.stop();
    this.group.cancels.waitFor(sending);
  }

  tick(): void {
    this.#fastPath.tick();
    this.wait.tick();
    this.executor.abandoned.tick();
  }

  get mayHaveIdleNodes(): boolean {
    return true;
  }

  dependsOn(): boolean {
    return true;
  }

  syncIdle(replicas: readonly Replica[]): boolean {
    if (this.discarding || this.#segments.isPending) return false;
    this.#start(syncAll(replicas));
    this.flush();
    return true;
  }

  // ---------------------------------------------------------------- state tracking

  /** `isParsed`: pgpool tried to parse the SQL. */
  onSent(analysis: StatementAnalysis, sql: string, isParsed = true): void {
    this.router.onSent(analysis);
    this.ports.recorder.statement(sql);
    if (isParsed && analysis.reason === "unparsable") this.ports.recorder.unparsable(sql);
  }

  /** Called when a statement's response is complete. */
  onDone(analysis: StatementAnalysis, failed: boolean, replicas: readonly Replica[]): void {
    const { router, group } = this;
    router.onReady(router.transaction.reportedStatus);
    if (failed) {
      router.onError(group.inTransaction);
      if (!group.inTransaction) router.onTransactionOver();
      if (mayPartlyPersist(analysis, group.inTransaction)) router.onPartialSuccess(analysis);
      return;
    }
    this.names.onSqlDone(analysis);
    router.onDone(
      analysis,
      replicas.map(({ id }) => id),
    );
    this.client.recordState(analysis);
  }

  onQueryDone(analysis: StatementAnalysis, failed: boolean, replicas: readonly Replica[]): void {
    this.onDone(analysis, failed, replicas);
    if (!failed) this.group.recordRead(analysis, replicas);
    if (this.group.inTransaction) return;
    this.router.onReady("I"); // its DDL is committed
    this.names.queryEnded();
  }

  // ---------------------------------------------------------------- termination

  violation(message: string): void {
    this.client.protocolViolation(message);
  }

  /** Considers only messages before the current one. */
  get #hasPendingResponses(): boolean {
    if (this.#scripts.hasScript && !this.#scripts.isStepping)
      return this.#scripts.pause !== "client";
    return this.group.members.some(({ isDrained }) => !isDrained);
  }

  /** Work started on some nodes must finish on all, even after the client disconnects. */
  prepareToEnd(error: Uint8Array | undefined): boolean {
    if (this.#output.isGone) return this.#scripts.isStepping; // a script that runs now cannot continue
    this.#fastPath.stop();
    if (error !== undefined && fieldOf(error, "C") === "08P01" && this.#hasPendingResponses) {
      this.#violation ??= fieldOf(error, "M");
      return false;
    }
    if (error !== undefined) this.toClient(error);
    const { progress, members } = this.group;
    for (const replica of progress === "others_run" ? [] : members) {
      if (replica.isCancellable) void this.replication.cancel(replica);
    }
    if (progress === "free" || this.#scripts.isStepping || this.#scripts.pause === "client") {
      if (!this.lastCommit.isPending) return true;
      // Abandon the script, but let the main node finish its commit.
      this.#scripts.replace(this.lastCommit.wait());
    }
    this.#output.isGone = true;
    this.group.markRollbackOnly();
    this.clientDrained();
    return false;
  }

  finished(): void {
    this.#fastPath.deferredState.apply();
    this.#output.isGone = true;
    this.group.turn.release();
  }

  // ---------------------------------------------------------------- unused in these modes

  // Messages are retained whole, never streamed or forwarded unparsed.
  begin(): void {}
  skipped(): void {}
  forwardRest(): void {}
  received(): boolean {
    return false;
  }
  canStream(): boolean {
    return false;
  }
  beginStreaming(): boolean {
    return false;
  }

  // The session keeps its connections, so it never waits for one or replays settings.
  onInternalQuery(): void {}
  rejectWaiting(): boolean {
    return false;
  }
  connectionAcquired(): boolean {
    return false;
  }
  released(): boolean {
    return true;
  }
  lacksSettings(): boolean {
    return false;
  }
  get releasable(): Releasable {
    return "unknown";
  }
  get settingStatements(): undefined {
    return undefined;
  }

  get usesQueryCache(): boolean {
    return false;
  }
}
