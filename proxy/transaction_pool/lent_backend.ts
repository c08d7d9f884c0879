/** A `Backend` that delegates to the server connection currently leased to the client. */
import { Backend, type BackendWorld, type Greeting } from "../backend/backend.ts";
import type { Lease } from "./lease.ts";
import type { Reported } from "./reported.ts";

const nowhere = { kind: "unix", path: "" } as const;

interface ToldOfSettings {
  /** The ParameterStatus messages that the client has received last. */
  readonly told: Reported;
}

export class LentBackend extends Backend {
  readonly lease: Lease;
  readonly #client: ToldOfSettings;

  constructor(lease: Lease, greeting: Greeting, demand: Backend["demand"], client: ToldOfSettings) {
    super({ node: lease.node, conn: lease, target: nowhere, demand, greeting });
    this.lease = lease;
    this.#client = client;
  }

  /** 0 while no connection is acquired. */
  override get processId(): number {
    return this.lease.server?.backend.processId ?? 0;
  }

  /** Only for a lost connection. */
  override get openedAt(): number {
    return this.lease.lostOpenedAt;
  }

  get #reported(): Reported {
    return this.lease.server?.reported ?? this.#client.told;
  }

  override get parameters(): ReadonlyMap<string, Uint8Array> {
    return this.#reported.frames;
  }

  override get parameterStatuses(): Uint8Array {
    return this.#reported.bytes;
  }

  override get standardStrings(): boolean {
    return this.#reported.standardStrings;
  }

  override get youngest(): object {
    return this.lease.youngest;
  }

  override get serverId(): string | undefined {
    return this.lease.next?.backend.serverId;
  }

  override rememberParameter(frame: Uint8Array): void {
    this.lease.server?.backend.rememberParameter(frame);
  }

  override get closed(): boolean {
    return this.lease.closed;
  }

  override async cancel(world: BackendWorld, timeoutMs: number): Promise<void> {
    this.lease.noteCancel();
    await this.lease.server?.backend.cancel(world, timeoutMs);
  }

  override markClosed(): void {}

  override close(): void {
    this.lease.end();
  }
}
