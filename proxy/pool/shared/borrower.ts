/** What a pool knows about those that wait for its connections or hold them. */
import type { ConnectionRequest } from "./connections/connection_choice.ts";
import type { ServerConnection } from "./connections/server_connection.ts";
import type { QueuePosition } from "./queue/queue_position.ts";
import type { Waiter } from "./queue/wait_queue.ts";

/** The statement that waits for a connection, or runs on it. */
export interface BorrowerStatement {
  /** Undefined if there is none. */
  readonly queryId: string | undefined;
  readonly isOnlyBegin: boolean;
  /** Whether max_waiting_clients applies: `refused` would fail only this statement. */
  canReject(): boolean;
  /**
   * Whether it can be canceled and sent again without the client noticing. Undefined until the model
   * of the catalogs is current.
   */
  readonly isEvictable: boolean | undefined;
  /** Call before it can be canceled. `done` resolves to whether it was. */
  evict(done: Promise<boolean>): void;
}

/** A lease or an internal query that needs a connection. */
export interface Borrower extends Waiter, ConnectionRequest {
  /** Without one, each wait begins at the end of the queue. */
  readonly position?: QueuePosition;
  /** Undefined if it runs no client's statements. */
  readonly statement?: BorrowerStatement;
  /** Whether session state keeps it from releasing its connection. */
  readonly isPinned?: boolean;
  /** It acquires for a login or a reconnection, not for a statement. */
  readonly isInternal?: boolean;
  /** It acquires for no client, so its wait is not reported and does not open the reserve. */
  readonly isBackground?: boolean;
  /** It gets a released connection first, because it would otherwise open an extra one. */
  readonly hasPriority?: boolean;
  /** Leaves the queue. The session defers the BEGIN if it can, and otherwise waits again. */
  retryBegin?(): void;
  onGranted(server: ServerConnection): void;
  refused(error: Error): void;
}
