/** A `Backend` that delegates to the server connection currently leased to the client. */
import {
  Backend,
  type BackendDeps,
  type CancelCheck,
  type LoginResponse,
} from "../../../server/backend.ts";
import type { ReportedParameters } from "../../../server/reported_parameters.ts";
import type { Lease } from "./lease.ts";

const noTarget = { kind: "unix", path: "" } as const;

interface ClientParameters {
  /** The ParameterStatus messages that the client has received last. */
  readonly reported: ReportedParameters;
}

export class LeasedBackend extends Backend {
  readonly lease: Lease;
  readonly #client: ClientParameters;

  constructor(
    lease: Lease,
    loginResponse: LoginResponse,
    demand: Backend["demand"],
    client: ClientParameters,
  ) {
    super({ node: lease.node, conn: lease, target: noTarget, demand, loginResponse });
    this.lease = lease;
    this.#client = client;
  }

  /** 0 while no connection is acquired. */
  override get processId(): number {
    return this.lease.status.server?.backend.processId ?? 0;
  }

  /** Only for a lost connection. */
  override get openedAt(): number {
    return this.lease.lost?.openedAt ?? 0;
  }

  get #reported(): ReportedParameters {
    return this.lease.status.server?.state.reported ?? this.#client.reported;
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

  override get newest(): object {
    return this.lease.pool.connections.newest ?? this.lease;
  }

  override get next(): Backend | undefined {
    const { lease } = this;
    return (
      lease.status.server ??
      lease.borrower.currvalPin.server ??
      lease.pool.connections.peek(lease.borrower)
    )?.backend;
  }

  override get serverId(): string | undefined {
    return this.next?.serverId;
  }

  override recordParameter(frame: Uint8Array): void {
    this.lease.status.server?.backend.recordParameter(frame);
  }

  override get closed(): boolean {
    return this.lease.status.isClosed;
  }

  override async cancel(
    deps: BackendDeps,
    timeoutMs: number,
    check?: CancelCheck,
  ): Promise<boolean> {
    this.lease.setup.onCancel();
    return (await this.lease.status.server?.backend.cancel(deps, timeoutMs, check)) ?? true;
  }

  override markClosed(): void {}

  override close(): void {
    this.lease.end();
  }
}
