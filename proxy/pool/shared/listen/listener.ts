/**
 * A client that has run LISTEN. Its channels move to a `ListenConnection` while it is idle, and
 * back to its own connection before its next statement. So PostgreSQL itself runs every LISTEN,
 * UNLISTEN and DISCARD ALL, and rolls them back. A listener with many channels is _dedicated_
 * instead: it stays pinned, because a handover costs one LISTEN per channel.
 */
import { BackendRefused } from "../../../../core/auth/client.ts";
import type { PgpoolError } from "../../../../core/base/errors.ts";
import type { Log } from "../../../../core/base/ports.ts";
import { isLive } from "../../../../core/base/state.ts";
import type { ClientState } from "../../../isolation/client_state.ts";
import { queryRows } from "../../../server/backend_query.ts";
import { reasonOf } from "../../../server/connection.ts";
import { fromHex } from "../../../server/internal_sql.ts";
import type { Session } from "../../../session/session.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { Lease } from "../lease/lease.ts";
import type { ServerPool } from "../server_pool.ts";
import type { UserPools } from "../user_pools.ts";
import type { ListenConnection, Subscriber } from "./listen_connection.ts";
import { clientEncodingOf } from "./listen_connections.ts";
import { channelsSql, MARKER_CHANNEL, NotificationsLost } from "./notifications.ts";

/** Saves two handovers between consecutive statements. Does not apply while other clients wait. */
const IDLE_DELAY_MS = 50;
/** Up to this many channels, round trips dominate the cost of a handover. */
const SHARED_CHANNELS_MAX = 32;
const QUERY_TIMEOUT_MS = 10_000;
/** Avoids filling the server log if the channels cannot be read. */
const RETRY_DELAY_MS = 10_000;
/** A larger queue pauses the shared connection. */
const QUEUE_SIZE_MAX = 16 * 1024 * 1024;
/** Approximate memory per queued notification, besides its bytes. */
const ENTRY_OVERHEAD = 100;

interface ListeningClient {
  readonly host: {
    readonly log: Log;
    readonly conn: { readonly buffered: number };
    readonly activeSession: Session | undefined;
    terminate(error: PgpoolError): void;
  };
  readonly pools: UserPools;
  readonly state: ClientState;
  /** Releases idle connections. */
  onResponse(): void;
}

export class Listener implements Subscriber {
  readonly lease: Lease;
  readonly #client: ListeningClient;
  readonly #pool: ServerPool;
  /** Undefined while the channels are on the client's own connection. */
  #connection: ListenConnection | undefined;
  /** The `acquireId` of the dedicated connection, so that any release ends the dedication. */
  #dedicatedId: number | undefined;
  #queue: Uint8Array[] = [];
  #queueSize = 0;
  #isFlushScheduled = false;
  #isRestoring = false;
  #idleTimer: ReturnType<typeof setTimeout> | undefined;
  #isIdleDelayOver = false;
  #retryAt = 0;
  #hasLoggedPin = false;

  constructor(client: ListeningClient, lease: Lease) {
    this.#client = client;
    this.lease = lease;
    this.#pool = lease.pool;
  }

  get isShared(): boolean {
    return this.#connection !== undefined;
  }

  get isDedicated(): boolean {
    return (
      this.#dedicatedId !== undefined && this.#dedicatedId === this.lease.status.server?.acquireId
    );
  }

  /** kept_connection_timeout exempts a pin that pgpool chose, up to the end of its handover. */
  get isExemptFromTimeout(): boolean {
    const { node, status } = this.lease;
    if (!this.#client.state.isPinnedOnlyByChannels(node)) return false;
    return this.isDedicated || status.isCleaning;
  }

  /** Ends the dedication if other clients or a drain need the connection. Returns `isDedicated`. */
  #renewDedication(): boolean {
    if (!this.isDedicated) return false;
    const pool = this.#pool;
    const node = this.#client.pools.engine.state.nodes[this.lease.node];
    if (
      node === undefined ||
      !isLive(node) ||
      pool.waiters.hasLongWait ||
      pool.capacity.exceedsListenQuota
    )
      this.#dedicatedId = undefined;
    return this.isDedicated;
  }

  #tryDedicate({ acquireId }: ServerConnection): boolean {
    this.#dedicatedId = acquireId;
    this.#pool.listenConnections.addDedicated(this);
    if (!this.#renewDedication()) return false;
    this.#logPin(`It listens on more than ${SHARED_CHANNELS_MAX} channels.`);
    return true;
  }

  // ---------------------------------------------------------------- handover

  /**
   * Called when the connection is idle and pinned only by LISTEN. Returns whether to share the
   * channels now.
   */
  onIdle(server: ServerConnection): boolean {
    clearTimeout(this.#idleTimer);
    const wasDedicated = this.isDedicated;
    if (this.#renewDedication() || !this.canShare(server)) return false;
    if (wasDedicated || this.#isIdleDelayOver || this.lease.borrower.isAwaited) return true;
    this.#idleTimer = setTimeout(() => {
      this.#isIdleDelayOver = true;
      this.#client.onResponse();
      this.#isIdleDelayOver = false;
    }, IDLE_DELAY_MS);
    return false;
  }

  canShare(server: ServerConnection): boolean {
    // Buffered messages may refer to a statement that only this connection has.
    if (this.lease.status.isClosed || this.lease.status.hasUnsent || this.#pool.now < this.#retryAt)
      return false;
    // On its own connection, a slow reader delays no other listener.
    if (this.#client.host.conn.buffered > 0 && !this.lease.borrower.isAwaited) return false;
    const { listenConnections } = this.#pool;
    if (listenConnections.find(server) || this.#pool.capacity.mayAddListenConnection) return true;
    this.#logPin("A shared LISTEN connection would leave no connection for statements.");
    return false;
  }

  /** Undefined if the client must stay pinned. */
  async readChannels(server: ServerConnection): Promise<readonly string[] | undefined> {
    try {
      const rows = await queryRows(server.backend, channelsSql, QUERY_TIMEOUT_MS);
      if (rows.length > SHARED_CHANNELS_MAX && this.#tryDedicate(server)) return undefined;
      const channels = rows.map(([name = ""]) => fromHex(name));
      if (!channels.includes(MARKER_CHANNEL)) return channels;
      this.#logPin(`Channel "${MARKER_CHANNEL}" is reserved.`);
    } catch (error) {
      if (!(error instanceof BackendRefused)) this.#failHandover(server, error);
      this.#logPin(`Its channels could not be read: ${reasonOf(error)}.`);
    }
    this.#retryAt = this.#pool.now + RETRY_DELAY_MS;
    return undefined;
  }

  #logPin(detail: string): void {
    if (this.#hasLoggedPin) return;
    this.#hasLoggedPin = true;
    const message = `session is pinned to DB node ${this.lease.node}: LISTEN`;
    this.#client.host.log.write("LOG", message, { detail });
  }

  /** Requires `canShare`. `adopted`: `server` is now the shared connection. */
  async share(server: ServerConnection, channels: readonly string[]): Promise<"moved" | "adopted"> {
    const { listenConnections } = this.#pool;
    this.#connection = listenConnections.find(server);
    if (this.#connection === undefined) {
      this.#connection = listenConnections.adopt(server);
      this.#connection.subscribe(this, channels, true);
      return "adopted";
    }
    try {
      const earlier = await this.#connection.moveFrom(server, this, channels);
      for (const frame of [...earlier, ...this.#takeQueue()]) this.onNotification(frame);
      return "moved";
    } catch (error) {
      this.#failHandover(server, error);
    }
  }

  /** Moves the channels to an acquired connection. Leaves their messages in `Backend.unsolicited`. */
  async restore(server: ServerConnection): Promise<void> {
    const connection = this.#connection;
    if (connection === undefined) return;
    try {
      if (clientEncodingOf(server) !== connection.encoding)
        throw new Error("client_encoding was changed on another server");
      this.#isRestoring = true;
      this.scheduleFlush();
      const later = await connection.moveTo(server, this);
      if (this.lease.status.isClosed) throw new Error("the node is no longer in use");
      const { backend } = server;
      backend.unsolicited = [...this.#takeQueue(), ...later, ...(backend.unsolicited ?? [])];
    } catch (error) {
      this.#failHandover(server, error);
    } finally {
      this.#isRestoring = false;
    }
    this.#connection = undefined;
    this.#client.state.pinChannels(this.lease.node);
    this.#client.host.activeSession?.requests.catchUp(); // the route was chosen without the pin
  }

  #failHandover(server: ServerConnection, error: unknown): never {
    server.markOutdated();
    const detail = `The channels could not be moved to another connection: ${reasonOf(error)}.`;
    this.onLost(new NotificationsLost(detail));
    throw error;
  }

  // ---------------------------------------------------------------- delivery

  get hasBacklog(): boolean {
    return this.#queue.length > 0;
  }

  get #isFull(): boolean {
    return this.#queueSize > QUEUE_SIZE_MAX;
  }

  onNotification(frame: Uint8Array): void {
    this.#queue.push(frame);
    this.#queueSize += frame.length + ENTRY_OVERHEAD;
    if (this.#isFull) this.#connection?.backpressure.onFull(this);
    this.scheduleFlush();
  }

  /** Deferred, so that a burst takes one write and the session is not reentered. */
  scheduleFlush(): void {
    if (this.#isFlushScheduled || this.#queue.length === 0) return;
    this.#isFlushScheduled = true;
    queueMicrotask(() => {
      this.#isFlushScheduled = false;
      this.#flush();
    });
  }

  get #canDeliver(): boolean {
    const { activeSession: session, conn } = this.#client.host;
    if (session === undefined || conn.buffered > 0) return false;
    // The client's statement waits for a marker, which cannot arrive while the queue is full.
    if (this.#isRestoring) return this.#isFull && !this.lease.status.isClosed;
    return this.lease.status.isFree && !session.busy && !session.inTransaction;
  }

  #flush(): void {
    if (!this.hasBacklog || !this.#canDeliver) return;
    // Delivered as data from the primary, so that read_consistency covers the notifying commit.
    this.lease.handler.onData(Buffer.concat(this.#takeQueue()));
  }

  #takeQueue(): readonly Uint8Array[] {
    const queue = this.#queue;
    this.#queue = [];
    this.#queueSize = 0;
    this.#connection?.backpressure.onDrain(this);
    return queue;
  }

  /** Called once a second. */
  tick({ primaryLink }: Session): void {
    const { node, status } = this.lease;
    if (this.isShared && (status.isClosed || primaryLink.id !== node))
      this.onLost(new NotificationsLost(`The session no longer uses DB node ${node} as primary.`));
  }

  onLost(error: NotificationsLost): void {
    this.#flush();
    this.end();
    this.#client.host.terminate(error);
  }

  end(): void {
    clearTimeout(this.#idleTimer);
    this.#connection?.unsubscribe(this);
    this.#takeQueue();
  }
}
