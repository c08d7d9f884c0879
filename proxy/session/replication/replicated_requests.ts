/**
 * The request handler for native replication and snapshot isolation, where pgpool replicates
 * statements. Each message starts a script (see `ReplicaGroup`) and the next waits for it, so all
 * nodes run statements in the same order.
 */

import { ProtocolViolation } from "../../../core/base/errors.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { copyOfChunk } from "../../transport/garbage.ts";
import type { Expected } from "../handler/client_stream.ts";
import { runInOwnGuard } from "../handler/guarded.ts";
import { OtherSessions } from "../handler/other_sessions.ts";
import { OwnAnswers } from "../handler/own_answers.ts";
import type { Observer, ReplicationPorts, SessionPorts } from "../handler/ports.ts";
import type { HandledSession, RequestHandler, SessionOptions } from "../handler/request_handler.ts";
import type { ByteSink } from "../protocol/due_response.ts";
import { mayLastInPart } from "../protocol/effects.ts";
import { fieldOf } from "../protocol/server_frames.ts";
import type { SessionRouter } from "../routing/router.ts";
import { ClientNames } from "../statements/client_names.ts";
import type { StatementText } from "../statements/statement_ahead.ts";
import type { StatementRegistry } from "../statements/statement_registry.ts";
import { Destinations } from "./destinations.ts";
import {
  hasRequestAt,
  hasSegmentAt,
  type ReplicatedStatement,
} from "./extended/segment_messages.ts";
import { Segments } from "./extended/segments.ts";
import type { SegmentsHost } from "./extended/segments_host.ts";
import { PlainStatements } from "./fast_path/plain_statements.ts";
import { GroupEnds } from "./group_ends.ts";
import { LastCommit } from "./last_commit.ts";
import { NodeWait } from "./node_wait.ts";
import { Replica } from "./replica.ts";
import { ReplicaGroup } from "./replica_group.ts";
import { ReplicaLosses } from "./replica_losses.ts";
import { type NodeQuery, ReplicatedQueries } from "./replicated_queries.ts";
import { ScriptRunner } from "./script_runner.ts";
import { type Script, syncAll } from "./scripts.ts";
import { ToldClient } from "./told_client.ts";
import { UnitRuns } from "./unit_runs.ts";

export class ReplicatedRequests implements RequestHandler, SegmentsHost {
  readonly client: HandledSession;
  readonly ports: SessionPorts;
  readonly replication: ReplicationPorts;
  readonly router: SessionRouter;
  readonly group: ReplicaGroup;
  readonly ends: GroupEnds;
  readonly lastCommit: LastCommit = new LastCommit(this);
  readonly runs: UnitRuns;
  readonly names: ClientNames<ReplicatedStatement, Replica>;
  readonly own: OwnAnswers;
  readonly destinations: Destinations;
  readonly wait: NodeWait;
  readonly others: OtherSessions;
  readonly #told: ToldClient;
  readonly #losses: ReplicaLosses;
  readonly #scripts: ScriptRunner;
  readonly #segments: Segments;
  readonly #queries: ReplicatedQueries;
  readonly #plain: PlainStatements;
  readonly keepsMessages = true;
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
    this.ends = new GroupEnds(this, this.group);
    this.runs = new UnitRuns(this, this.group, this.ends);
    // Only this handler parses statements in the session.
    this.names = new ClientNames(router.statements as StatementRegistry<ReplicatedStatement>);
    this.destinations = new Destinations(this, this.group, this.names.portals);
    this.own = new OwnAnswers({
      ports,
      router,
      names: this.names,
      targetsOf: (_, { nodes, main }) => ({ nodes, main }),
    });
    this.#told = new ToldClient(this, this.group, options.parameters);
    this.#losses = new ReplicaLosses(this);
    this.#scripts = new ScriptRunner(this, this.#losses);
    this.#segments = new Segments(this);
    this.#queries = new ReplicatedQueries(this, this.#segments);
    this.#plain = new PlainStatements(this);
    this.wait = new NodeWait(this.group, this.#plain);
    for (const { id, sink } of options.nodes) this.group.links[id] = new Replica(id, sink);
    this.group.changed();
    router.requests = this;
    this.names.statements.places = this.#segments.copies;
  }

  get mustKeepNode(): boolean {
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
    if (internal || turn.isTaking || this.lastCommit.isDue) return true;
    return this.#scripts.hasScript || this.#plain.isRunning;
  }

  get observer(): Observer | undefined {
    return this.#told.observer;
  }
  set observer(observer: Observer | undefined) {
    // Every reload sets the observer, which invalidates the fast path's cached routes.
    this.#plain.stop();
    this.#told.observer = observer;
  }

  get expects(): Expected {
    if (this.#violation !== undefined) return "nothing";
    if (this.#scripts.hasScript) return this.#scripts.pause === "client" ? "data" : "nothing";
    if (this.#plain.isRunning) return "nothing";
    return this.discarding ? "sync" : "request";
  }

  /** Sends the queued messages. */
  flush(): void {
    for (const replica of this.group.members) {
      if (!replica.flush()) this.client.stream.pauseForNodes();
    }
  }

  // ---------------------------------------------------------------- the client's messages

  repeats(chunk: Uint8Array): boolean {
    return this.#plain.repeats(chunk);
  }

  query(bytes: Uint8Array, at: number, end: number): boolean {
    // Avoid a subarray: the first view of an array makes the runtime move its bytes.
    const raw = end - at === bytes.length ? bytes : bytes.subarray(at, end);
    if (hasSegmentAt(bytes, end))
      return this.#start(this.#queries.queryBeforeSegment(raw), bytes, end);
    if (this.#plain.start(raw, hasRequestAt(bytes, end))) return true;
    return this.#start(this.#queries.query(raw), bytes, end);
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
    this.runs.copyIn.pass(bytes.subarray(at, end));
  }

  copyEnd(bytes: Uint8Array, at: number, end: number): void {
    this.runs.copyIn.end(bytes.subarray(at, end));
    this.#run();
  }

  misplaced(type: number): boolean {
    this.runs.copyIn.misplaced(type);
    this.#run();
    return false;
  }

  terminate(): boolean {
    if (this.#scripts.hasScript) return this.client.leftInCopy();
    // The connections will be reused, so no response may be pending.
    if (this.group.turn.isTaking) return !this.#start(this.group.turn.taken());
    this.client.finish({ kind: "terminate" });
    return true;
  }

  // ---------------------------------------------------------------- fast path

  get isSteady(): boolean {
    const { backend_clustering_mode, num_init_children } = this.replication.settings();
    if (backend_clustering_mode !== "native_replication" || num_init_children === 1) return false;
    if (this.router.transaction.serializable.isPossible) return false; // see `CommitCoordinator.endTransaction`
    if (this.discarding || this.group.internal || this.#segments.isPending) return false;
    if (this.group.hasUnchecked) return false;
    if (
      this.#losses.areJudged ||
      this.group.cancels.areUnderWay ||
      this.#segments.copies.hasLeftovers
    )
      return false;
    return this.observer === undefined && !this.hasNews;
  }

  takeOver(query: NodeQuery, sent: readonly Replica[], seconds: number): void {
    this.#runScript(this.#queries.run(query, sent));
    this.runs.abandoned.mainBegins(seconds);
  }

  noteLastStatements(): void {
    this.#plain.notes.noteLastStatements();
  }

  forgetRequests(): void {
    this.#plain.known.forget();
  }

  // ---------------------------------------------------------------- scripts

  get isFollowed(): boolean {
    return this.#scripts.isFollowed;
  }

  get nextStatement(): StatementText | undefined {
    return this.#scripts.nextStatement;
  }

  forgetNextRequest(): void {
    this.#scripts.forgetNextRequest();
  }

  followCommit(): void {
    this.#segments.batch.followCommit();
  }

  #start(script: Script, received?: Uint8Array, nextAt = 0): true {
    this.others.statementBegins();
    this.#runScript(script, received, nextAt);
    return true;
  }

  #runScript(script: Script, received?: Uint8Array, nextAt = 0): void {
    this.#plain.notes.catchUp();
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
  #proceed(): void {
    if (this.#scripts.isStepping || this.client.ended) return;
    this.group.turn.heard();
    this.#run();
    const violation = this.#violation;
    if (violation !== undefined && !this.#isAnswering) {
      this.#violation = undefined;
      this.violation(violation);
    }
    if (this.expects !== "nothing") this.client.answered();
    this.flush();
  }

  wake(): void {
    runInOwnGuard(this.ports, () => this.#proceed());
  }

  // ---------------------------------------------------------------- client output

  toClient(bytes: Uint8Array): void {
    this.#told.toClient(bytes);
  }

  aside(frame: Uint8Array): void {
    this.toClient(frame);
  }

  ready(last?: Uint8Array): void {
    if (!this.lastCommit.defersReady(last)) this.#told.ready(last);
  }

  get isClientFull(): boolean {
    return this.#told.isFull;
  }

  get isClientGone(): boolean {
    return this.#told.isGone;
  }

  get hasNews(): boolean {
    return this.#told.hasNews;
  }

  clientDrained(): void {
    this.#told.drained();
    if (this.#scripts.pause === "reader") this.#proceed();
  }

  // ---------------------------------------------------------------- the nodes

  fromNode(link: Replica, chunk: Uint8Array): void {
    if (link.lost) return;
    this.wait.ticks = 0;
    this.others.noteOwnChunk();
    if (this.#plain.hears(link, chunk)) {
      if (this.#plain.isRunning || this.client.ended) return;
      this.#dropRetired();
      this.client.answered();
      return;
    }
    this.#plain.notes.catchUp();
    try {
      link.receive(copyOfChunk(chunk), this.#told);
    } catch (error) {
      if (!(error instanceof ProtocolViolation)) throw error;
      this.nodeLost(link, "invalid message length from backend");
      return;
    }
    this.#proceed();
  }

  nodeLost(link: Replica, message: string): void {
    this.#plain.stop();
    this.#losses.lost(link, message);
    this.#told.followMain();
    this.#proceed();
  }

  retire(link: Replica): void {
    this.#plain.notes.catchUp();
    this.#losses.retire(link);
    this.#proceed();
  }

  verdict(link: Replica, isAlive: boolean): void {
    if (!isAlive) return;
    this.#losses.isAlive(link);
    this.#proceed();
  }

  nodesChanged(): void {
    this.#plain.notes.catchUp();
    this.#proceed();
  }

  adopt(id: NodeId, sink: ByteSink): Replica {
    const link = new Replica(id, sink);
    this.group.links[id] = link;
    this.group.changed();
    this.router.regained(id);
    return link;
  }

  noteCancel(sending: Promise<unknown> | undefined): void {
    this.group.cancels.ofClient++;
    if (this.group.turn.giveUpSnapshot()) this.#proceed();
    if (sending === undefined) return;
    this.#plain.stop();
    this.group.cancels.waitFor(sending);
  }

  tick(): void {
    this.#plain.tick();
    this.wait.tick();
    this.runs.abandoned.tick();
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
  noteSent(facts: StatementFacts, sql: string, isParsed = true): void {
    this.router.noteSent(facts);
    this.ports.notes.statement(sql);
    if (isParsed && facts.reason === "unparsable") this.ports.notes.unparsable(sql);
  }

  /** Called when a statement's response is complete. */
  noteDone(facts: StatementFacts, failed: boolean, replicas: readonly Replica[]): void {
    const { router, group } = this;
    router.noteReady(router.transaction.told);
    if (failed) {
      router.noteError("primary", group.inTransaction);
      if (!group.inTransaction) router.noteOver();
      if (mayLastInPart(facts, group.inTransaction)) router.noteDoneInPart(facts);
      return;
    }
    this.names.sqlDone(facts);
    router.noteDone(
      facts,
      replicas.map(({ id }) => id),
    );
    this.client.noteLeft(facts);
  }

  queryDone(facts: StatementFacts, failed: boolean, replicas: readonly Replica[]): void {
    this.noteDone(facts, failed, replicas);
    if (!failed) this.group.noteRead(facts, replicas);
    if (this.group.inTransaction) return;
    this.router.noteReady("I"); // its DDL is committed
    this.names.queryEnded();
  }

  // ---------------------------------------------------------------- termination

  violation(message: string): void {
    this.client.violation(message);
  }

  /** Considers only messages before the current one. */
  get #isAnswering(): boolean {
    if (this.#scripts.hasScript && !this.#scripts.isStepping)
      return this.#scripts.pause !== "client";
    return this.group.members.some(({ rests }) => !rests);
  }

  /** Work started on some nodes must finish on all, even after the client disconnects. */
  leave(error: Uint8Array | undefined): boolean {
    if (this.#told.isGone) return this.#scripts.isStepping; // a script that runs now cannot continue
    this.#plain.stop();
    if (error !== undefined && fieldOf(error, "C") === "08P01" && this.#isAnswering) {
      this.#violation ??= fieldOf(error, "M");
      return false;
    }
    if (error !== undefined) this.toClient(error);
    const { progress, members } = this.group;
    for (const replica of progress === "others_run" ? [] : members) {
      if (replica.isCancellable) void this.replication.cancel(replica);
    }
    if (progress === "free" || this.#scripts.isStepping || this.#scripts.pause === "client") {
      if (!this.lastCommit.isDue) return true;
      // Abandon the script, but let the main node finish its commit.
      this.#scripts.replace(this.lastCommit.hear());
    }
    this.#told.isGone = true;
    this.group.abandon();
    this.clientDrained();
    return false;
  }

  finished(): void {
    this.#plain.notes.catchUp();
    this.#told.isGone = true;
    this.group.turn.leave();
  }
}
