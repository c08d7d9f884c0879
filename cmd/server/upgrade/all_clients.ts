/**
 * Applies admin commands to the clients of this process, and to those that older processes still
 * serve after `pgpool upgrade`.
 */

import type { NodeId } from "../../../core/base/state.ts";
import { withTimeoutOr } from "../../../core/base/timer.ts";
import type { Drained } from "../../../core/failover/transitions/control.ts";
import type { DatabaseAction } from "../../../core/reports/console/command.ts";
import type { StatementBlock } from "../../../core/reports/console/statement_blocks.ts";
import type { ClientService } from "../../../proxy/engine/client_service.ts";
import type { Change, Channel } from "./handover.ts";
import type { Predecessor } from "./predecessor.ts";

/** Added to the old process's timeout when waiting for its response. */
const RESPONSE_GRACE_MS = 2000;
const neverAborted = new AbortController().signal;

export class AllClients {
  readonly local: ClientService;
  readonly predecessor: Predecessor | undefined;
  /** The connection to the new process, when this one is being replaced. */
  successor: Channel | undefined;

  constructor(local: ClientService, predecessor: Predecessor | undefined) {
    this.local = local;
    this.predecessor = predecessor;
    if (predecessor === undefined) return;
    predecessor.onChange = (change) => this.propagate(change, "older");
    for (const database of predecessor.disabled) void local.act("disable", database, neverAborted);
    void predecessor.exited.then(local.beginExternalWrites());
  }

  /** All processes have the same databases paused, so the local error is representative. */
  async act(
    action: DatabaseAction,
    database: string | undefined,
    signal = neverAborted,
  ): Promise<void> {
    await Promise.all([
      this.local.act(action, database, signal),
      this.predecessor?.command({ kind: "act", action, database }, signal),
    ]);
    // Other processes report no errors.
    if (action === "wait_close") signal.throwIfAborted();
  }

  /** Ends one pause. `resume` would also end the pauses of individual databases. */
  undoPause(database: string | undefined): void {
    const hasNamedPauses = database === undefined && this.local.gate.pausedByName.length > 0;
    this.act(hasNamedPauses ? "withdraw_pause" : "resume", database).catch(() => {});
  }

  /** The database need not be paused. */
  resume(database: string | undefined): void {
    this.act("resume", database).catch(() => {});
  }

  async setBlocks(blocks: readonly StatementBlock[]): Promise<void> {
    await Promise.all([this.local.setBlocks(blocks), this.predecessor?.setBlocks(blocks)]);
  }

  async drain(nodes: readonly NodeId[], timeoutMs: number): Promise<Drained> {
    const controller = new AbortController();
    const older = this.predecessor?.command({ kind: "drain", nodes, timeoutMs }, controller.signal);
    const [local, isOlderEmpty = true] = await Promise.all([
      this.local.drain(nodes, timeoutMs),
      older && withTimeoutOr(older, timeoutMs + RESPONSE_GRACE_MS, false),
    ]);
    const release = () => {
      local.release();
      controller.abort();
    };
    return { empty: local.empty && isOlderEmpty, release };
  }

  /** Notifies the other processes of a change made by a client. */
  propagate(change: Change, origin: "older" | "here" | "newer"): void {
    if (origin !== "older") this.predecessor?.send(change);
    if (origin !== "newer") this.successor?.send(change);
    if (origin === "here") return;
    if (change.kind === "kept") this.local.invalidatePools(change.facts);
    else this.local.onExternalDdl(change.database);
  }

  async untilEmpty(): Promise<void> {
    await this.local.untilEmpty();
    await this.predecessor?.exited;
  }

  terminateAll(): void {
    this.local.terminateAll();
    this.predecessor?.send({ kind: "stop", mode: "fast" });
  }
}
