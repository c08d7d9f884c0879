/**
 * Applies admin commands to the clients of this process, and to those that older processes still
 * serve after `pgpool upgrade`.
 */
import type { DatabaseAction } from "../../../core/admin/console_command.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Drained } from "../../../core/cluster/control.ts";
import type { ClientService } from "../../../proxy/engine/client_service.ts";
import { requirePaused } from "../../../proxy/engine/database_actions.ts";
import { inTimeOr } from "../../../proxy/util/in_time.ts";
import type { Change, Channel } from "./handover.ts";
import type { Predecessor } from "./predecessor.ts";

/** Added to the old process's timeout when waiting for its response. */
const ANSWER_WITHIN_MS = 2000;
const never = new AbortController().signal;

export class AllClients {
  readonly own: ClientService;
  readonly predecessor: Predecessor | undefined;
  /** The connection to the new process, when this one is being replaced. */
  successor: Channel | undefined;

  constructor(own: ClientService, predecessor: Predecessor | undefined) {
    this.own = own;
    this.predecessor = predecessor;
    if (predecessor === undefined) return;
    predecessor.onChange = (change) => this.changed(change, "older");
    for (const database of predecessor.disabled) void own.act("disable", database, never);
    void predecessor.gone.then(own.doubtWrites());
  }

  /** All processes have the same databases paused, so the local error is representative. */
  async act(action: DatabaseAction, database: string | undefined, signal = never): Promise<void> {
    const { gate } = this.own;
    const isPausing = action === "pause" && !gate.isPaused(database);
    const takeBack = () => this.#takeBack(database);
    if (isPausing) {
      signal.throwIfAborted();
      signal.addEventListener("abort", takeBack);
    }
    await Promise.all([
      this.own.act(action, database, signal),
      this.predecessor?.order({ kind: "act", action, database }, signal),
    ]).finally(() => signal.removeEventListener("abort", takeBack));
    // Other processes report no errors.
    if (isPausing || action === "wait_close") signal.throwIfAborted();
    if (isPausing) requirePaused(gate, database);
  }

  /** For a cancelled PAUSE. Older versions support only `resume`. */
  #takeBack(database: string | undefined): void {
    const leavesSome = database === undefined && this.own.gate.pausedByName.length > 0;
    this.act(leavesSome ? "withdraw_pause" : "resume", database).catch(() => {});
  }

  /** The database need not be paused. */
  resume(database: string | undefined): void {
    this.act("resume", database).catch(() => {});
  }

  async drain(nodes: readonly NodeId[], timeoutMs: number): Promise<Drained> {
    const hold = new AbortController();
    const older = this.predecessor?.order({ kind: "drain", nodes, timeoutMs }, hold.signal);
    const [own, isOlderEmpty = true] = await Promise.all([
      this.own.drain(nodes, timeoutMs),
      older && inTimeOr(older, timeoutMs + ANSWER_WITHIN_MS, false),
    ]);
    const release = () => {
      own.release();
      hold.abort();
    };
    return { empty: own.empty && isOlderEmpty, release };
  }

  /** Notifies the other processes of a change made by a client. */
  changed(change: Change, where: "older" | "here" | "newer"): void {
    if (where !== "older") this.predecessor?.send(change);
    if (where !== "newer") this.successor?.send(change);
    if (where === "here") return;
    if (change.kind === "kept") this.own.adjustKept(change.facts);
    else this.own.redefinedElsewhere(change.database);
  }

  async untilEmpty(): Promise<void> {
    await this.own.untilEmpty();
    await this.predecessor?.gone;
  }

  terminateAll(): void {
    this.own.terminateAll();
    this.predecessor?.send({ kind: "stop", mode: "fast" });
  }
}
