/**
 * Keeps a disconnected client's slot until its statements end. A server does not notice a closed
 * socket before that, so clients that time out and retry would exceed num_init_children.
 */
import type { Log } from "../../../core/base/ports.ts";
import { type ClusterState, isLive } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { Backend } from "../../server/backend.ts";
import { type CancelDeps, cancelOn } from "../../server/cancel_keys.ts";

export interface AbandonDeps extends CancelDeps {
  readonly state: ClusterState;
  readonly config: Config;
  readonly process: {
    readonly isClosing: boolean;
    readonly slots: { readonly waitingCount: number };
    readonly clients: { readonly unreservedSlots: number };
  };
}

/** With reserved_connections a login is rejected instead of waiting, so a slot must be free before. */
const isSlotNeeded = ({ config, process: { slots, clients } }: AbandonDeps): boolean =>
  slots.waitingCount > 0 || (config.reserved_connections > 0 && clients.unreservedSlots <= 0);

type Cancellation = {
  readonly cancelAt: number;
  /** Whether to cancel sooner if a login needs the slot. */
  readonly yieldsSlot: boolean;
};

export class AbandonedStatements {
  readonly #running: Set<Backend>;
  readonly #cancelAt: number;
  readonly #yieldsSlot: boolean;
  readonly #onEnded: () => void;

  constructor(
    backends: readonly Backend[],
    { cancelAt, yieldsSlot }: Cancellation,
    onEnded: () => void,
  ) {
    this.#running = new Set(backends);
    this.#cancelAt = cancelAt;
    this.#yieldsSlot = yieldsSlot;
    this.#onEnded = onEnded;
    for (const backend of backends) backend.terminate(() => this.#close(backend));
  }

  /** Called once a second. */
  tick(now: number, deps: AbandonDeps, log: Log): void {
    const mustCancel = now >= this.#cancelAt || (this.#yieldsSlot && isSlotNeeded(deps));
    const { state } = deps;
    const { isClosing } = deps.process;
    for (const backend of this.#running) {
      const node = state.nodes[backend.node];
      // A failed server may never close the connection.
      if (isClosing || backend.isRetired || !node || !isLive(node)) this.#close(backend);
      else if (mustCancel) void cancelOn(backend, deps, log);
    }
  }

  closeAll(): void {
    for (const backend of this.#running) this.#close(backend);
  }

  #close(backend: Backend): void {
    backend.close();
    if (this.#running.delete(backend) && this.#running.size === 0) this.#onEnded();
  }
}
