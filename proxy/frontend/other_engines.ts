/** The messages of an engine to those in other worker processes. */
import type { LoginOrigin } from "../../core/auth/failed_logins.ts";
import type { NodeId } from "../../core/base/state.ts";

export interface OtherEngines {
  /** The node with the server process of this id, if it serves one of their connections. */
  nodeOfPid(pid: number): NodeId | undefined;
  loginEnded(origin: LoginOrigin, isRight: boolean): void;
  /** Gets a free slot from one of them. False when none has one to spare. */
  findSlot(): Promise<boolean>;
  /** Gets a place of max_client_conn from one of them. False when all are in use. */
  findSharedPlace(): Promise<boolean>;
  /** Whether clients that stay connected have long used all of their slots. */
  areSlotsHeldForGood(): Promise<boolean>;
  /** The number of clients or waiting clients has changed. */
  loadChanged(): void;
  /** Is called once a second. */
  tick(): void;
}
