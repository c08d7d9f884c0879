/** Forwards client socket events to the session, and buffers messages during a PAUSE or a move. */
import type { Log } from "../../../core/base/ports.ts";
import type { Gate } from "../../pool/gate.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { ConnHandler } from "../../transport/conn.ts";
import { logInternalError } from "../tracking/client_log.ts";
import { type PausedClient, PausedMessages } from "./paused_messages.ts";

interface InputDeps extends PausedClient {
  readonly engine: {
    readonly process: { readonly isClosing: boolean; readonly coarseNow: number };
    readonly gate: Gate;
    readonly clock: () => number;
  };
  readonly log: Log;
  readonly leases: ClientLeases | undefined;
  readonly idle: { onClientData(coarseNow: number): void };
  readonly monitors: { onClientData(): void };
  readonly lifecycle: { disconnectIfIdle(): boolean };
}

export class ClientInput implements ConnHandler {
  readonly #deps: InputDeps;
  /** Created at the first PAUSE or move. */
  pausedMessages: PausedMessages | undefined;

  constructor(deps: InputDeps) {
    this.#deps = deps;
  }

  onData(chunk: Uint8Array): void {
    const { engine, idle, monitors, lifecycle, meter, session } = this.#deps;
    idle.onClientData(engine.process.coarseNow);
    monitors.onClientData();
    try {
      // A busy client may never be idle at a tick.
      if (engine.process.isClosing && lifecycle.disconnectIfIdle()) return;
      const paused = engine.gate.isAnyPaused ? this.ensurePausedMessages() : this.pausedMessages;
      if (paused?.tryBuffer(chunk)) return;
      meter.fromClient(chunk);
    } catch (error) {
      session.fail(error);
    }
  }

  onDrain(): void {
    const { session, leases } = this.#deps;
    session.clientDrained();
    leases?.listener?.scheduleFlush();
  }

  /** A disconnecting client's queued statement must not run or delay other waiters. */
  onHangup(): void {
    const { session, leases } = this.#deps;
    if (this.isPaused || leases?.isWaiting)
      session.end({ kind: "broken", reason: "the client disconnected while waiting" });
  }

  onClose(error: Error | undefined): void {
    const { session, log } = this.#deps;
    logInternalError(log, error);
    session.end({ kind: "broken", reason: "the client closed the connection" });
  }

  ensurePausedMessages(): PausedMessages {
    const { gate, clock } = this.#deps.engine;
    this.pausedMessages ??= new PausedMessages(this.#deps, gate, clock);
    return this.pausedMessages;
  }

  /** Whether messages are blocked by PAUSE. */
  get isPaused(): boolean {
    return this.pausedMessages?.isEmpty === false;
  }

  get awaitsMove(): boolean {
    return this.pausedMessages?.awaitsMove !== undefined;
  }
}
