/** Which connection a lease has, and whether the session may use it. */
import type { ServerConnection } from "../connections/server_connection.ts";

type Phase =
  /** No acquire or release is in progress. */
  | "idle"
  /** In the pool's wait queue. */
  | "waiting"
  /** Checking the acquired connection or applying the client's settings. */
  | "configuring"
  /** Inspecting and removing session state, usually before release. */
  | "cleaning";

export class LeaseStatus {
  server: ServerConnection | undefined;
  phase: Phase = "idle";
  /** Not a phase: configuring and cleaning continue after the lease is closed. */
  isClosed = false;
  /** What the session has sent while no connection was ready. */
  unsent: Uint8Array[] | undefined;

  get isWaiting(): boolean {
    return this.phase === "waiting";
  }

  /** Whether internal queries are using the connection. */
  get isBusy(): boolean {
    return this.phase === "configuring" || this.phase === "cleaning";
  }

  get isCleaning(): boolean {
    return this.phase === "cleaning";
  }

  /** Whether the lease is open and neither holds nor awaits a connection. */
  get isFree(): boolean {
    return !this.isClosed && this.server === undefined && !this.isWaiting;
  }

  get hasUnsent(): boolean {
    return this.unsent !== undefined;
  }

  /** The connection, if the session may use it. */
  get readyServer(): ServerConnection | undefined {
    return this.isBusy ? undefined : this.server;
  }
}
