/**
 * Runs the health checks of all nodes independently. Each has a state machine (core/failover/health/health.ts), a
 * timer and at most one connection, so a node that hangs delays only its own next check.
 */
import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { HealthCheckView } from "../../../core/failover/health/health.ts";
import {
  type HealthEffect,
  type HealthEvent,
  type HealthInput,
  type HealthState,
  initialHealth,
  markUnreachable,
  scheduleNow,
  stepHealth,
  wakeAt,
} from "../../../core/failover/health/health.ts";

export type ProbeResult =
  | { readonly kind: "succeeded"; readonly warning?: string }
  | { readonly kind: "resource_error"; readonly why: string }
  | { readonly kind: "failed"; readonly why: string; readonly timedOut: boolean };

export type HealthPorts = {
  /** Returns undefined for an unknown node. */
  readonly inputOf: (node: NodeId) => Omit<HealthInput, "now"> | undefined;
  readonly clock: () => number;
  /** Starts a one-shot timer and returns its cancel function. */
  readonly after: (ms: number, wake: () => void) => () => void;
  readonly log: Log;
  /** Makes one connection attempt. A `timeoutMs` of 0 disables the timeout. */
  readonly attempt: (node: NodeId, timeoutMs: number, signal: AbortSignal) => Promise<ProbeResult>;
  /** Called with true when a check has failed all retries, and with false once that is outdated. */
  readonly setUnhealthy: (node: NodeId, isUnhealthy: boolean) => void;
  readonly detach: (node: NodeId, why: string, switchover: boolean) => void;
  readonly attach: (node: NodeId, restore: boolean) => void;
};

export class HealthChecks {
  readonly #ports: HealthPorts;
  readonly #stop = new AbortController();
  readonly #checks = new Map<NodeId, NodeCheck>();

  constructor(ports: HealthPorts) {
    this.#ports = ports;
  }

  /**
   * Starts checking these nodes, immediately where health checks are enabled. Called after a reload
   * or an attach.
   */
  check(nodes: readonly NodeId[]): void {
    if (this.#stop.signal.aborted) return;
    for (const node of nodes) {
      let check = this.#checks.get(node);
      if (check === undefined) {
        check = new NodeCheck(node, this.#ports, this.#stop.signal);
        this.#checks.set(node, check);
      }
      check.checkNow();
    }
  }

  /** A client's connection to the node has failed. */
  markUnreachable(node: NodeId): void {
    this.#checks.get(node)?.markUnreachable();
  }

  /** Undefined for a node that is not checked. */
  statsOf(node: NodeId): HealthCheckView | undefined {
    return this.#checks.get(node)?.state.stats;
  }

  /** Result of the last check; undefined if checks are disabled. */
  isReachable(node: NodeId): boolean | undefined {
    return this.#checks.get(node)?.state.isReachable;
  }

  stop(): void {
    this.#stop.abort(new Error("stopping"));
    for (const check of this.#checks.values()) check.stop();
  }
}

class NodeCheck {
  readonly #node: NodeId;
  readonly #ports: HealthPorts;
  readonly #signal: AbortSignal;
  #cancel: (() => void) | undefined;
  #lastWarning: string | undefined;
  state: HealthState = initialHealth;

  constructor(node: NodeId, ports: HealthPorts, signal: AbortSignal) {
    this.#node = node;
    this.#ports = ports;
    this.#signal = signal;
  }

  checkNow(): void {
    this.state = scheduleNow(this.state);
    this.#step({ kind: "tick" });
  }

  markUnreachable(): void {
    this.state = markUnreachable(this.state);
  }

  stop(): void {
    this.#cancel?.();
  }

  #step(event: HealthEvent): void {
    if (this.#signal.aborted) return;
    const input = this.#ports.inputOf(this.#node);
    if (input === undefined) return;
    const now = this.#ports.clock();
    const [state, effects] = stepHealth(this.state, event, { ...input, now });
    const hasFailed = state.stats.fail > this.state.stats.fail;
    this.state = state;
    if (hasFailed || state.isReachable !== false) this.#ports.setUnhealthy(this.#node, hasFailed);
    for (const effect of effects) this.#applyEffect(effect);
    this.#cancel?.();
    const at = wakeAt(this.state);
    if (at === undefined) return;
    const delayMs = Math.max(0, at - now);
    this.#cancel = this.#ports.after(delayMs, () => this.#step({ kind: "tick" }));
  }

  #applyEffect(effect: HealthEffect): void {
    const { log, detach, attach } = this.#ports;
    switch (effect.kind) {
      case "log":
        log.write(effect.severity, effect.message, { detail: effect.detail });
        break;
      case "try":
        void this.#probe(effect.timeoutMs);
        break;
      case "detach":
        detach(this.#node, effect.why, effect.switchover);
        break;
      case "attach":
        attach(this.#node, effect.restore);
        break;
    }
  }

  async #probe(timeoutMs: number): Promise<void> {
    const result = await this.#ports.attempt(this.#node, timeoutMs, this.#signal);
    if (result.kind === "succeeded") this.#warnLoginFailure(result.warning);
    this.#step(result);
  }

  /** Logs once that the server is up but rejects the login. */
  #warnLoginFailure(warning: string | undefined): void {
    if (warning !== undefined && warning !== this.#lastWarning) {
      const message = `health check of node ${this.#node} could not log in, but the server is reachable`;
      this.#ports.log.write("WARNING", message, { detail: warning });
    }
    this.#lastWarning = warning;
  }
}
