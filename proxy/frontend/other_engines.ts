/** The interface to engines in other worker processes. */

import type { LoginOrigin } from "../../core/auth/failed_logins.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { SignalFunction } from "../../core/sql/analysis/signal_calls.ts";

/** A client of a shared pool. `server` is the key of a standalone server. */
export type ClientAddress = { readonly pid: number; readonly server: string | undefined };

/** Finds and signals clients by the process ID of their login. */
export interface ClientDirectory {
  /** The role as which the client is logged in to the servers; undefined if there is no such client. */
  roleOfClient(address: ClientAddress): Promise<string | undefined>;
  /** Checks no privileges. Resolves to false if there is no such client. */
  signalClient(address: ClientAddress, signal: SignalFunction): Promise<boolean>;
}

export interface OtherEngines extends ClientDirectory {
  /** The node on which this pid serves one of their connections. */
  nodeOfPid(pid: number): NodeId | undefined;
  loginEnded(origin: LoginOrigin, succeeded: boolean): void;
  /** Gets a free slot from one of them. False when none has one to spare. */
  findSlot(): Promise<boolean>;
  /** Borrows a max_client_conn slot. False if all are in use. */
  borrowClientSlot(): Promise<boolean>;
  /** Whether long-lived clients hold all their slots. */
  areAllSlotsLongLived(): Promise<boolean>;
  /** The number of clients or waiting clients has changed. */
  loadChanged(): void;
  /** Called once a second. */
  tick(): void;
}
