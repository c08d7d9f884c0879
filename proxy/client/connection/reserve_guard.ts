/**
 * Keeps a transaction block from stalling on a connection of the stall reserve. Local settings do not
 * show whether a block will stall, so the pool is asked again at its first other statement. If that
 * may not use the reserve, the block is rolled back and returns to its place in the queue.
 *
 * It stands before the session of a client whose block has acquired a connection during a stall.
 */
import { FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import type { ServerConnection } from "../../pool/shared/connections/server_connection.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { Lease } from "../../pool/shared/lease/lease.ts";
import type { ByteSink } from "../../session/protocol/pending_response.ts";
import type { Session } from "../../session/session.ts";
import { endOfMessage, peekStatement } from "../../session/statements/peek_statement.ts";
import { BlockOpening } from "../../transactions/block_opening.ts";
import { BlockReplay, type ReplayHost } from "../../transactions/block_replay.ts";
import { type FilteredClient, SessionFilter } from "./session_filter.ts";

interface GuardedClient extends FilteredClient {
  readonly monitors: { readonly afterReserveGuard: ByteSink };
}

/** A block that has run only its opening, and the connection that has it. */
export type OpenedBlock = {
  readonly opening: BlockOpening;
  readonly lease: Lease;
  readonly server: ServerConnection;
};

/** Undefined unless the request that has waited for the connection makes local settings. */
export function openedBlockOf(
  session: Session,
  lease: Lease,
  server: ServerConnection,
): OpenedBlock | undefined {
  const [request, more] = session.stream.unhandled;
  if (request === undefined || more !== undefined) return undefined;
  const analysis = firstAnalysisOf(session, request);
  const opening = new BlockOpening({ isOnPrimary: lease.node === session.primaryLink.id });
  return analysis && opening.tryAdd(request, analysis) ? { opening, lease, server } : undefined;
}

export class ReserveGuard extends SessionFilter<GuardedClient> implements ReplayHost {
  readonly replay = new BlockReplay(this);
  readonly #leases: ClientLeases;
  readonly #gate: { readonly isAnyPaused: boolean };
  #block: OpenedBlock | undefined;

  constructor(client: GuardedClient, leases: ClientLeases, gate: { isAnyPaused: boolean }) {
    super(client);
    this.#leases = leases;
    this.#gate = gate;
  }

  watch(block: OpenedBlock): void {
    this.#unwatch();
    this.#block = block;
    block.lease.opening = block.opening;
  }

  #unwatch(): void {
    if (this.#block !== undefined) this.#block.lease.opening = undefined;
    this.#block = undefined;
  }

  fromClient(chunk: Uint8Array): void {
    if (this.replay.tryBuffer(chunk)) return;
    if (this.#block !== undefined) this.#inspect(this.#block, chunk);
    if (!this.replay.isRunning) this.toSession(chunk);
  }

  /** Separate, since a closure would make its caller allocate on every request. */
  #inspect(block: OpenedBlock, chunk: Uint8Array): void {
    this.client.session.run(() => this.#beforeRequest(block, chunk));
  }

  #beforeRequest({ opening, lease, server }: OpenedBlock, request: Uint8Array): void {
    const { session } = this.client;
    const isIdle = lease.server === server && isIdleInBlock(session);
    const analysis = isIdle ? firstAnalysisOf(session, request) : undefined;
    if (analysis !== undefined && opening.tryAdd(request, analysis)) return;
    this.#unwatch();
    if (analysis === undefined || analysis.statement.kind === "transaction") return;

    const { stalls } = lease.pool;
    const kind = session.router.kindOf(analysis);
    if (stalls.tryContinue(server, lease, kind)) return;
    const { requests, hasTakenSnapshot } = opening;
    if (requests === undefined || !this.#mayReplayBefore(request)) return;
    if (!session.requests.refreshClientSink()) return;
    const beforeRollback = () => {
      stalls.keepPlace(server, lease);
      lease.nextStatement = kind;
    };
    const onEnd = () => {
      lease.nextStatement = undefined;
    };
    this.replay.start({ requests, hasTakenSnapshot, beforeRollback, onEnd }, request);
  }

  #mayReplayBefore(request: Uint8Array): boolean {
    const { listener, state } = this.#leases;
    // A replay would hide notifications, and begin a transaction despite PAUSE.
    if (listener !== undefined || state.pinReason || this.#gate.isAnyPaused) return false;
    // It also destroys the unnamed statement.
    const [type] = request;
    if (type === FRONTEND.Query || (type === FRONTEND.Parse && request[HEADER_SIZE] === 0))
      return true;
    return this.client.session.router.statements.parsed("") === undefined;
  }

  // ---------------------------------------------------------------- in place of the session

  get busy(): boolean {
    return this.replay.isRunning || this.client.session.busy;
  }

  get inTransaction(): boolean {
    return this.replay.isRunning || this.client.session.inTransaction;
  }

  // ---------------------------------------------------------------- in place of the socket

  send(bytes: Uint8Array): boolean {
    return this.replay.fromSession(bytes);
  }

  // ---------------------------------------------------------------- ReplayHost

  toSession(bytes: Uint8Array): void {
    this.client.session.fromClient(bytes);
  }

  toClient(bytes: Uint8Array): boolean {
    return this.client.monitors.afterReserveGuard.send(bytes);
  }
}

function isIdleInBlock({ busy, stream, requests, router }: Session): boolean {
  if (busy || stream.hasUnhandled || stream.isMidMessage) return false;
  if (requests.expects !== "request" || requests.segmentState !== "closed") return false;
  return router.transaction.reportedStatus === "T";
}

function firstAnalysisOf({ router }: Session, bytes: Uint8Array) {
  const isComplete = bytes.length > HEADER_SIZE && endOfMessage(bytes, 0) <= bytes.length;
  return isComplete ? peekStatement(router, bytes, 0)?.analysis : undefined;
}
