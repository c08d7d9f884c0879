/**
 * Cancel keys and cancel requests. A server connection's key outlives its clients, so each client
 * gets a separate key. It is revoked at session end, or later if a statement is still running.
 */
import { timingSafeEqual } from "node:crypto";
import type { Log } from "../../core/base/ports.ts";
import type { Backend, BackendDeps } from "./backend.ts";
import type { CancelGuard } from "./cancel_guard.ts";

/** The key in BackendKeyData and CancelRequest. */
export type CancelKey = { readonly processId: number; readonly secretKey: Uint8Array };

/** A linked list, because processes on different servers may have the same pid. */
type IssuedKey<Holder> = {
  readonly key: CancelKey;
  /** It is unset when the key is revoked, since a Map may keep deleted entries in memory (see changing_set.ts). */
  holder: Holder | undefined;
  next: IssuedKey<Holder> | undefined;
};

/** What a key cancels. */
export interface Cancellable {
  cancel(log: Log): Promise<void>;
}

/** How long a key stays valid after its client disconnects mid-statement. */
const GRACE_PERIOD_MS = 10_000;

export class CancelKeys<Holder> {
  readonly #issued = new Map<number, IssuedKey<Holder>>();
  readonly #randomBytes: (count: number) => Uint8Array;

  constructor(randomBytes: (count: number) => Uint8Array) {
    this.#randomBytes = randomBytes;
  }

  /**
   * Creates a key with the given pid and a random secret of the length that the protocol version
   * requires.
   */
  issue({ processId, secretKey }: Pick<Backend, "processId" | "secretKey">, to: Holder): CancelKey {
    for (;;) {
      const key = { processId, secretKey: this.#randomBytes(secretKey.length) };
      if (secretKey.length > 0 && this.#find(key) !== undefined) continue;
      this.add(key, to);
      return key;
    }
  }

  add(key: CancelKey, holder: Holder): void {
    this.#issued.set(key.processId, { key, holder, next: this.#issued.get(key.processId) });
  }

  revoke(key: CancelKey): void {
    const { processId } = key;
    const first = this.#issued.get(processId);
    if (first?.key === key) {
      first.holder = undefined;
      if (first.next === undefined) this.#issued.delete(processId);
      else this.#issued.set(processId, first.next);
      return;
    }
    for (let each = first; each !== undefined; each = each.next) {
      if (each.next?.key !== key) continue;
      each.next.holder = undefined;
      each.next = each.next.next;
    }
  }

  transfer(key: CancelKey, holder: Holder): void {
    const issued = this.#find(key);
    if (issued !== undefined) issued.holder = holder;
  }

  /** Gives the key to another holder, and revokes it some seconds later. */
  revokeLater(key: CancelKey, holder: Holder): void {
    this.transfer(key, holder);
    setTimeout(() => this.revoke(key), GRACE_PERIOD_MS).unref();
  }

  holderOf(key: CancelKey): Holder | undefined {
    return this.#find(key)?.holder;
  }

  #find({ processId, secretKey }: CancelKey): IssuedKey<Holder> | undefined {
    let issued = this.#issued.get(processId);
    while (issued !== undefined && !areEqual(issued.key.secretKey, secretKey)) issued = issued.next;
    return issued;
  }
}

const areEqual = (left: Uint8Array, right: Uint8Array): boolean =>
  left.length === right.length && timingSafeEqual(left, right);

export const CANCEL_TIMEOUT_MS = 10_000;

export interface CancelDeps {
  readonly backendDeps: BackendDeps;
  readonly cancelGuard: Pick<CancelGuard, "checkFor">;
}

/** "withheld": the statement may be committing. See `CancelGuard`. */
export type CancelResult = "sent" | "withheld" | "failed";

/** Every cancel request to a server is sent here. Resolves when the server has received it, or cannot. */
export async function cancelOn(
  backend: Backend | undefined,
  { backendDeps, cancelGuard }: CancelDeps,
  log: Log,
): Promise<CancelResult> {
  if (backend === undefined) return "failed";
  const { node, processId, secretKey } = backend;
  log.write("LOG", `forwarding cancel request to backend ${node}`, {
    detail: `canceling backend pid: ${processId} keylen: ${secretKey.length}`,
  });
  const failure = `could not send cancel request to backend ${node}`;
  try {
    if (await backend.cancel(backendDeps, CANCEL_TIMEOUT_MS, cancelGuard.checkFor(node)))
      return "sent";
    const detail = `Process ${processId} may be waiting for a synchronous standby.`;
    log.write("LOG", failure, { detail });
    return "withheld";
  } catch (error) {
    log.write("LOG", failure, { detail: error instanceof Error ? error.message : String(error) });
    return "failed";
  }
}

/** Statements still running after their client disconnected. These connections are never reused. */
export const orphanedStatements = (
  backends: readonly Backend[],
  deps: CancelDeps,
): Cancellable => ({
  async cancel(log) {
    await Promise.all(backends.map((backend) => cancelOn(backend, deps, log)));
  },
});
