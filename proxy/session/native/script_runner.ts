/** Runs a session's scripts one at a time, and resumes them when their wait ends. */

import { ProtocolViolation } from "../../../core/base/errors.ts";
import type { StatementText } from "../../protocol/statement_text.ts";
import { peekStatement } from "../statements/peek_statement.ts";
import type { Destinations } from "./destinations.ts";
import { hasRequestAt } from "./extended/segment_messages.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { ReplicaLosses } from "./replica_losses.ts";
import type { Pause, ReplicaGroupHost, Script } from "./scripts.ts";

interface Session extends ReplicaGroupHost {
  readonly group: ReplicaGroup;
  readonly destinations: Destinations;
}

export class ScriptRunner {
  readonly #session: Session;
  readonly #losses: ReplicaLosses;
  #script: Script | undefined;
  #pause: Pause | undefined;
  #isStepping = false;
  /**
   * The client's chunk while a script runs, and the offset of the request that could be pipelined
   * after a commit.
   */
  #received: Uint8Array | undefined;
  #nextAt = 0;

  constructor(session: Session, losses: ReplicaLosses) {
    this.#session = session;
    this.#losses = losses;
  }

  /** Whether a script has begun and has not ended. */
  get hasScript(): boolean {
    return this.#script !== undefined;
  }

  /** What the script waits for. */
  get pause(): Pause | undefined {
    return this.#pause;
  }

  /** Whether the script is on the call stack. */
  get isStepping(): boolean {
    return this.#isStepping;
  }

  /** Whether the client's next request has been received. */
  get hasNextRequest(): boolean {
    return this.#received !== undefined && hasRequestAt(this.#received, this.#nextAt);
  }

  get nextStatement(): StatementText | undefined {
    return this.#received && this.hasNextRequest
      ? peekStatement(this.#session.router, this.#received, this.#nextAt)
      : undefined;
  }

  clearNextRequest(): void {
    this.#received = undefined;
  }

  /** The script begins at the next `run`. */
  set(script: Script, received: Uint8Array | undefined, nextAt: number): void {
    this.#script = script;
    this.#received = received;
    this.#nextAt = nextAt;
  }

  /** Abandons the current script. The new one starts once the nodes have responded. */
  replace(script: Script): void {
    this.#script = script;
    this.#pause = "responses";
  }

  /** Continues the script until it must wait. It must not be called from within the script. */
  run(): void {
    this.#isStepping = true;
    while (this.#script !== undefined && !this.#mustWait()) {
      const script = this.#script;
      const pause = this.#step(script);
      if (this.#session.client.ended) break;
      if (this.#script !== script) continue; // see `replace`
      this.#pause = pause;
      if (pause === undefined) this.#script = this.#received = undefined;
      if (pause === "client") break;
    }
    this.#isStepping = false;
  }

  /** Returns what the script waits for; undefined when it has ended. */
  #step(script: Script): Pause | undefined {
    try {
      return script.next().value ?? undefined;
    } catch (error) {
      if (!(error instanceof ProtocolViolation)) throw error;
      this.#session.client.protocolViolation(error.message);
      return undefined;
    }
  }

  #mustWait(): boolean {
    const session = this.#session;
    const { group } = session;
    // The nodes would differ after a write that pgpool could not parse.
    const { parserReloading } = session.router.rewriter;
    if (parserReloading !== undefined && this.#pause !== "client" && !group.isTakingOver) {
      void parserReloading.then(() => session.wake());
      return true;
    }
    // Commit nothing while a disconnected node may stay in the cluster and miss it.
    if (this.#losses.hasSuspects && this.#pause !== "client") return true;
    switch (this.#pause) {
      case undefined:
      case "client":
        return false;
      case "responses":
        return group.cancels.areInFlight || group.members.some(({ isDrained }) => !isDrained);
      case "reader":
        return session.isClientFull;
      case "turn":
        return group.turn.isAwaited;
      case "columns":
        return session.destinations.currentColumns.isAwaited;
    }
  }
}
