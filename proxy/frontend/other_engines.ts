/** The interface to engines in other worker processes. */
import type { LoginOrigin } from "../../core/auth/failed_logins.ts";
import type { NodeId } from "../../core/base/state.ts";

export interface OtherEngines {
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
