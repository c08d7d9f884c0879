/** What the parts of a lease need from its client. */
import type { PgpoolError } from "../../../../core/base/errors.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { ClientHost, ClientState } from "../../../isolation/client_state.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { QueuePosition } from "../queue/queue_position.ts";
import type { LeaseStatus } from "./lease_status.ts";

export interface LeaseHost extends ClientHost {
  readonly conn: { readonly buffered: number };
  readonly monitors: {
    /** Measures the time that a statement waits for a connection. */
    readonly tracker?:
      | (ClientHost["monitors"]["tracker"] & { beginWait(): void; endWait(): void })
      | undefined;
    readonly timeouts?: { readonly settings: { readonly queryTimeoutMs: number } } | undefined;
  };
  readonly meter?: { recordAssignment(): void } | undefined;
  /** A statement could not acquire a connection although the server is up. */
  failed(error: PgpoolError): void;
}

/** See `Listener`. */
interface LeaseListener {
  readonly lease: { readonly status: LeaseStatus };
  readonly isShared: boolean;
  restore(server: ServerConnection): Promise<void>;
}

export interface LeaseClient {
  readonly host: LeaseHost;
  readonly state: ClientState;
  readonly position: QueuePosition;
  /** Whether any lease of the client waits for a connection. */
  readonly isWaiting: boolean;
  readonly listener: LeaseListener | undefined;
  queryIdOf(analysis: StatementAnalysis): string;
}
