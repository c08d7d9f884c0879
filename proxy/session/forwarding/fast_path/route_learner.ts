/** Learns the routes of a client's stateless requests, so that `FastPath` can handle repeats. */

import type { NodeId } from "../../../../core/base/state.ts";
import { isDiverted } from "../../../../core/reports/view/route_reasons.ts";
import { mayUseOwnPid } from "../../../../core/sql/rewrite/own_pid.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { NO_TRANSACTION, type Stage, stageAfterBegin } from "../../../routing/stage.ts";
import { syncMessage } from "../../protocol/internal_messages.ts";
import type { RouteDependencies } from "../../router/route_cache.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { SessionNodes } from "../dispatch/nodes.ts";
import type { SessionCore } from "../session_core.ts";
import { FastPath } from "./fast_path.ts";
import type { SharedFastPathCache } from "./fast_path_cache.ts";
import { CACHED_REQUEST_SIZE_MAX, FastPathRequest } from "./fast_path_cache.ts";
import { FastPathRoutes } from "./fast_path_routes.ts";
import type { FastPathSessionContext } from "./fast_path_session.ts";
import { FastPathSession, needsEachRequest } from "./fast_path_session.ts";
import { PipelinedBegin } from "./pipelined_begin.ts";
import type { RequestSender, StatelessRequest } from "./stateless_request.ts";

export type RouteLearnerContext = Pick<SessionCore, "ports" | "router" | "stream" | "responses"> &
  FastPathSessionContext & {
    readonly commonRequests: SharedFastPathCache;
    /** Offers the client's next request to the fast path first. */
    useFastPath(fastPath: FastPath): void;
    readonly nodes: SessionNodes;
  };

/** `chunkCount` is that of the client's stream when the request was read. */
type PendingRequest = {
  readonly request: StatelessRequest;
  readonly dependencies: RouteDependencies;
  readonly chunkCount: number;
};

/** A BEGIN in the first `size` bytes, followed by one request. */
type PendingBegin = PendingRequest & { readonly bytes: Uint8Array; readonly size: number };

export class RouteLearner {
  readonly #session: RouteLearnerContext;
  readonly #sender: RequestSender;
  #fastPath: FastPath | undefined;
  /** The fast path is created on the second request, since many clients send only one. */
  #hasSent = false;
  /** The last request sent, if its route depends on the response. */
  #pending: (PendingRequest & { readonly cached: FastPathRequest }) | undefined;
  #pipelined: PendingBegin | undefined;

  constructor(session: RouteLearnerContext, sender: RequestSender) {
    this.#session = session;
    this.#sender = sender;
  }

  /** Called for a request sent on the general path. `bytes` are the client's original messages. */
  sent(request: StatelessRequest, bytes: Uint8Array): void {
    const session = this.#session;
    const { analysis, link, reason, stage, next } = this.#withoutFence(request);
    const { chunkCount, isReadingLast } = session.stream;
    const isFirst = !this.#hasSent;
    this.#hasSent = true;
    const entry = this.#sharedOf(request, bytes);
    if (isFirst || needsEachRequest(session)) return;
    // The fast path handles only whole transactions, so the BEGIN must be cached.
    if (stage !== NO_TRANSACTION && this.#fastPath?.routes.hasBegin !== true) return;
    const dependencies =
      stage === NO_TRANSACTION
        ? session.router.stateless.dependenciesOf(analysis, link.id)
        : request.dependencies;
    const cached = dependencies && (entry ?? this.#bindOf(request, bytes));
    if (dependencies !== undefined && cached !== undefined) {
      if (next !== undefined)
        this.#lazyFastPath.routes.store(cached, { link, reason, stage, next, dependencies });
      else if (isReadingLast) this.#pending = { request, cached, dependencies, chunkCount };
    }
    this.resume();
  }

  /** A diverted read teaches the route to its standby, since the fast path checks the fence itself. */
  #withoutFence(request: StatelessRequest): StatelessRequest {
    const { responses, router } = this.#session;
    if (router.fence === undefined || !isDiverted(request.reason) || request.next === undefined)
      return request;
    const link = responses.links[router.loadBalanceNode ?? -1];
    return link ? { ...request, link, reason: "load_balanced" } : request;
  }

  /** Called for a BEGIN in the first `size` bytes, followed by one request. It has a `next` if it is deferred. */
  onPipelinedBegin(request: StatelessRequest, bytes: Uint8Array, size: number): void {
    const { router, stream } = this.#session;
    const dependencies = router.stateless.dependenciesOf(request.analysis, request.link.id);
    const isFirst = !this.#hasSent;
    this.#hasSent = true;
    if (isFirst || dependencies === undefined || !stream.isReadingLast) return;
    if (needsEachRequest(this.#session)) return;
    const { chunkCount } = stream;
    this.#pipelined = { request, dependencies, chunkCount, bytes: new Uint8Array(bytes), size };
  }

  /** Whether a route still needs the stage after its response. */
  get awaitsResponse(): boolean {
    return this.#pending !== undefined || this.#pipelined !== undefined;
  }

  /**
   * Completes the pending route with stage `next`. Returns false if anything else happened since
   * the request was read.
   */
  onResponse(next: Stage): boolean {
    const [pending, pipelined] = [this.#pending, this.#pipelined];
    this.#pending = this.#pipelined = undefined;
    if (pipelined !== undefined && this.#isLast(pipelined))
      this.#learnPipelinedBegin(pipelined, next);
    else if (pending !== undefined && this.#isLast(pending)) {
      const { request, cached, dependencies } = pending;
      const { link, reason, stage } = request;
      this.#lazyFastPath.routes.store(cached, { link, reason, stage, next, dependencies });
    } else return false;
    return true;
  }

  /** Enables the fast path for the next request. */
  resume(): void {
    if (this.#fastPath !== undefined) this.#session.useFastPath(this.#fastPath);
  }

  /** Whether no other request followed. An error or session change invalidates the dependencies. */
  #isLast({ chunkCount, dependencies }: PendingRequest): boolean {
    const { router, stream } = this.#session;
    return (
      chunkCount === stream.chunkCount && dependencies === router.stateless.currentDependencies
    );
  }

  /** Caches routes for the BEGIN and the statement after it. */
  #learnPipelinedBegin(
    { request: begin, bytes, size, dependencies }: PendingBegin,
    next: Stage,
  ): void {
    if (next === NO_TRANSACTION) return;
    const place = begin.next === undefined ? "primary" : "nowhere";
    const stage = stageAfterBegin(this.#session.router.session, place);
    const rest = bytes.subarray(size);
    const request = this.#sender.lastRun(rest, stage);
    if (request?.dependencies !== dependencies) return;
    const { link, reason } = request;
    const cached = this.#sharedOf(request, rest) ?? this.#bindOf(request, rest);
    const pipelined = this.#pipelinedBeginOf(begin, bytes, size);
    const { routes } = this.#lazyFastPath;
    if (!cached || !pipelined || !routes.store(cached, { link, reason, stage, next, dependencies }))
      return;
    routes.store(pipelined.cached, {
      link: begin.link,
      reason: begin.reason,
      stage: NO_TRANSACTION,
      next: stage,
      dependencies,
    });
  }

  /** Finds or creates the entry for the BEGIN in the first `size` bytes. */
  #pipelinedBeginOf({ sql, analysis, batch }: StatelessRequest, bytes: Uint8Array, size: number) {
    const { router } = this.#session;
    const { routes } = this.#lazyFastPath;
    const named = batch?.request.parse === undefined ? batch?.statement : undefined;
    const found = routes.findPipelinedBegin(bytes);
    if (found !== undefined && found.cached.named === named) return found;
    const form = batch ?? router.patternOf(sql);
    if (form === undefined || (named !== undefined && this.#mayBeLost(named))) return undefined;
    const request = Buffer.concat([bytes.subarray(0, size), ...(batch ? [syncMessage] : [])]);
    const cached = new FastPathRequest(request, analysis, form, router.encoding);
    const boundary = cached.beginOf(request);
    const pipelined = boundary && new PipelinedBegin(cached, boundary, request, size);
    if (pipelined !== undefined) routes.addPipelinedBegin(pipelined, bytes);
    return pipelined;
  }

  /**
   * Tries to queue the request on the fast path until a connection is acquired, which is cheaper
   * than reading it again.
   */
  tryQueue(request: StatelessRequest, bytes: Uint8Array): boolean {
    const { nodes, responses, router, stream } = this.#session;
    const { analysis, link, reason, stage, next } = request;
    if (!nodes.isPooled || link.connection !== "open" || !stream.isReadingLast) return false;
    if (stage !== NO_TRANSACTION || next !== NO_TRANSACTION) return false;
    if (needsEachRequest(this.#session)) return false;
    const dependencies = router.stateless.dependenciesOf(analysis, link.id);
    const cached = dependencies && (this.#sharedOf(request, bytes) ?? this.#bindOf(request, bytes));
    if (dependencies === undefined || cached === undefined) return false;
    const fastPath = this.#lazyFastPath;
    const route = fastPath.routes.store(cached, { link, reason, stage, next, dependencies });
    if (route === undefined) return false;
    fastPath.queue(cached, route, bytes);
    responses.enterSteadyState();
    this.#session.useFastPath(fastPath);
    return true;
  }

  switchReadNode(from: NodeId, to: NodeId): void {
    this.#fastPath?.routes.switchReadNode(from, to);
  }

  /** Frees the learned routes. The fast path must not be active. */
  clear(): void {
    this.#fastPath = this.#pending = this.#pipelined = undefined;
    this.#hasSent = false;
  }

  get #lazyFastPath(): FastPath {
    const { commonRequests, ports, responses, router } = this.#session;
    if (this.#fastPath !== undefined) return this.#fastPath;
    const routes = new FastPathRoutes(commonRequests, responses);
    this.#fastPath = new FastPath({
      host: new FastPathSession(this.#session, this.#sender, routes),
      routes,
      client: ports.client,
      tracker: ports.tracker,
      policies: ports.policies,
      implicitCode: ports.leases?.state.implicitCode,
      fence: router.fence,
    });
    return this.#fastPath;
  }

  /** Finds or creates the pattern of a Query, or of a request with a Parse. */
  #sharedOf(
    { sql, analysis, batch }: StatelessRequest,
    bytes: Uint8Array,
  ): FastPathRequest | undefined {
    if (bytes[0] === FRONTEND.Bind || bytes.length > CACHED_REQUEST_SIZE_MAX) return undefined;
    const { commonRequests, router } = this.#session;
    const { encoding } = router;
    const found = commonRequests.find(bytes);
    if (found !== undefined) return found.matchesEncoding(encoding) ? found : undefined;
    const form = commonRequests.shouldAdd(bytes, sql)
      ? (batch ?? router.patternOf(sql))
      : undefined;
    // `OwnPid` must see the statement, which it rewrites differently for each client.
    if (form === undefined || mayUseOwnPid(sql)) return undefined;
    const cached = new FastPathRequest(bytes, analysis, form, encoding);
    commonRequests.add(cached, bytes);
    // A literal with a backslash does not match its own placeholder.
    return cached.matches(bytes) ? cached : undefined;
  }

  /** Finds or creates the pattern of a request that starts with a Bind. */
  #bindOf({ batch }: StatelessRequest, bytes: Uint8Array): FastPathRequest | undefined {
    if (batch === undefined || batch.request.parse || bytes.length > CACHED_REQUEST_SIZE_MAX)
      return undefined;
    const { statement } = batch;
    // The server-side name for a first execution is about to change.
    if (statement.usesFirst || this.#mayBeLost(statement)) return undefined;
    const { routes } = this.#lazyFastPath;
    const found = routes.find(bytes);
    if (found?.named === statement) return found;
    const cached = new FastPathRequest(
      bytes,
      statement.analysis,
      batch,
      this.#session.router.encoding,
    );
    routes.addBind(cached, bytes);
    return cached;
  }

  /**
   * Other fast-path requests replace the unnamed statement, and released connections retain only
   * shared statements.
   */
  #mayBeLost({ name, shared, analysis }: Prepared): boolean {
    const { leases } = this.#session.ports;
    if (name === "") return true;
    return shared === undefined && leases !== undefined && leases.isDedicated?.(analysis) !== true;
  }
}
