/** The interface to engines in other worker processes. */

import type { LoginOrigin } from "../../../core/auth/failed_logins.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { SignalFunction } from "../../../core/sql/analysis/signal_calls.ts";
import { digestOf } from "../../../core/wire/peer_signals.ts";
import type { LimitShares } from "../../pool/shared/limit_shares.ts";
import type { Role } from "../../server/login_identity.ts";

/** A client of a shared pool. `server` is a `serverDigest`. */
export type ClientAddress = { readonly pid: number; readonly server: string };

/** Tells standalone servers from each other, and from the cluster of pgpool.conf. */
export const serverDigest = (server: { readonly key: string } | undefined): string =>
  digestOf(server?.key ?? "");

export const roleDigest = (role: Role): string => digestOf(JSON.stringify(role));

/** Finds and signals clients by the process ID of their login. */
export interface ClientDirectory {
  /** The role as which the client is logged in to the servers; undefined if there is no such client. */
  roleOfClient(address: ClientAddress): Promise<Role | undefined>;
  /**
   * `role` is the `roleDigest` for which the caller has checked the privileges. Resolves to false if
   * there is no such client with that role.
   */
  signalClient(address: ClientAddress, role: string, signal: SignalFunction): Promise<boolean>;
}

export interface OtherEngines extends ClientDirectory {
  /** This engine's shares of the connection limits. */
  readonly shares: LimitShares;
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
