/**
 * Sends messages to the client in native replication. The client receives changed parameters and
 * notifications just before ReadyForQuery, as PostgreSQL sends them.
 */

import { BACKEND } from "../../../core/wire/codes.ts";
import { areEqual } from "../../../core/wire/compare.ts";
import { cstringEnd, readyWith, text } from "../../protocol/messages.ts";
import type { Observer } from "../handler/ports.ts";
import type { Exchange } from "./exchange.ts";
import type { Replica, ReplicaEvents } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { ReplicaGroupHost } from "./scripts.ts";

const none: readonly never[] = [];
const noBytes = new Uint8Array(0);

export class ClientOutput implements ReplicaEvents {
  readonly #host: ReplicaGroupHost;
  readonly #group: ReplicaGroup;
  observer: Observer | undefined;
  /** The client has disconnected. */
  isGone = false;
  #isFull = false;
  /** The ParameterStatus messages by name that the client has received. */
  readonly #sentParameters: Map<string, Uint8Array>;
  /** The parameters that have changed since the client's last ReadyForQuery. */
  readonly #parameters = new Map<string, Uint8Array>();
  /** The last ParameterStatus of each name from each node. */
  readonly #reported = new WeakMap<Replica, Map<string, Uint8Array>>();
  /** Notifications received during a statement or an internal COMMIT. */
  readonly #notifications: Uint8Array[] = [];

  constructor(
    host: ReplicaGroupHost,
    group: ReplicaGroup,
    parameters: ReadonlyMap<string, Uint8Array> | undefined,
  ) {
    this.#host = host;
    this.#group = group;
    this.#sentParameters = new Map(parameters);
  }

  toClient(bytes: Uint8Array): void {
    if (this.isGone || this.#host.ports.client.send(bytes)) return;
    this.#isFull = true;
    const { links, turn } = this.#group;
    // A client that reads slowly must not keep others from committing.
    for (const link of links) if (link !== undefined && !turn.needs(link)) link.sink.pause();
  }

  get isFull(): boolean {
    return this.#isFull;
  }

  drained(): void {
    if (!this.#isFull) return;
    this.#isFull = false;
    for (const link of this.#group.links) link?.sink.resume();
  }

  /** `last` is the message that has completed the statement, if the client has not received it. */
  ready(last: Uint8Array = noBytes): void {
    const ready = readyWith(this.#group.status);
    this.toClient(Buffer.concat([last, ...this.beforeReady(), ready]));
  }

  /** Whether something must come before the next ReadyForQuery. */
  get hasAsyncMessages(): boolean {
    return this.#parameters.size > 0 || this.#notifications.length > 0;
  }

  beforeReady(): readonly Uint8Array[] {
    if (!this.hasAsyncMessages) return none;
    return [...this.#notifications.splice(0), ...this.#newParameters()];
  }

  /** Omits settings reverted by the rollback of an internal transaction. */
  #newParameters(): readonly Uint8Array[] {
    const changed = [...this.#parameters].filter(([name, frame]) => {
      const old = this.#sentParameters.get(name);
      return old === undefined || !areEqual(old, frame);
    });
    for (const [name, frame] of changed) this.#sentParameters.set(name, frame);
    this.#parameters.clear();
    return changed.map(([, frame]) => frame);
  }

  // ---------------------------------------------------------------- node events

  clientStatus(): number {
    return this.#group.status;
  }

  onError(replica: Replica, frame: Uint8Array): void {
    this.#host.ports.recorder.onError(replica, frame, false);
  }

  onFatal(replica: Replica, frame: Uint8Array): void {
    this.#host.ports.recorder.onFatal?.(replica, frame);
  }

  onFrame(replica: Replica, type: number): void {
    this.observer?.fromNode(replica.id, type);
  }

  onAsyncMessage(replica: Replica, frame: Uint8Array, exchange: Exchange | undefined): void {
    const { ports } = this.#host;
    const type = frame[0];
    if (type === BACKEND.ParameterStatus) {
      ports.servers.parameterStatus(replica, frame);
      if (exchange) exchange.hasChangedParameter = true;
      const reported = this.#reported.get(replica) ?? new Map<string, Uint8Array>();
      reported.set(text(frame, 5, cstringEnd(frame, 5, frame.length)), frame.slice());
      this.#reported.set(replica, reported);
    }
    const forwardsNow = exchange === undefined || exchange.forwardMode === "all";
    // An error undoes the transaction's settings. The client gets this node's ReadyForQuery before the main node has failed.
    const isReverted =
      type === BACKEND.ParameterStatus && forwardsNow && exchange?.error !== undefined;
    if (replica !== this.#group.main && !isReverted) return;
    if (type === BACKEND.ParameterStatus) {
      this.#recordParameter(frame.slice());
      if (forwardsNow) for (const each of this.beforeReady()) this.toClient(each);
    } else if (type === BACKEND.NotificationResponse) {
      this.#notifications.push(frame.slice());
      if (forwardsNow) for (const each of this.#notifications.splice(0)) this.toClient(each);
    } else this.toClient(frame);
  }

  /** A new main node may have reported parameters that the lost one had not reported yet. */
  followMain(): void {
    const { main } = this.#group;
    const reported = main && this.#reported.get(main);
    for (const frame of reported?.values() ?? none) this.#recordParameter(frame);
  }

  #recordParameter(frame: Uint8Array): void {
    this.#parameters.set(this.#host.router.onParameterStatus(frame), frame);
  }
}
