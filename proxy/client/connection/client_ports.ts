/** Implements `SessionPorts`, through which a session reaches its client's parts and the engine. */

import { clampDelay } from "../../../core/base/timer.ts";
import type { AdminResponse } from "../../../core/reports/show/response.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { SignalFunction } from "../../../core/sql/analysis/signal_calls.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { OwnPid } from "../../protocol/own_pid.ts";
import type { ByteSink, NodeLink } from "../../protocol/pending_response.ts";
import type { Role } from "../../server/login_identity.ts";
import { needsWarnings } from "../../server/warning_level.ts";
import type {
  CallTracker,
  ServerEvents,
  SessionEnd,
  SessionPorts,
  StatementEvents,
} from "../../session/handler/ports.ts";
import type { Session } from "../../session/session.ts";
import type { StatementPolicies } from "../../session/statements/statement_policies.ts";
import type { StatementSharing } from "../../session/statements/statement_sharing.ts";
import type { EngineServices } from "../engine_services.ts";
import { roleDigest, serverDigest } from "../signals/other_engines.ts";
import { PeerDirectory, type PeerEngine } from "../signals/peer_signals.ts";
import type { ClientMonitors } from "./client_monitors.ts";

interface PortsClient {
  readonly leases: ClientLeases | undefined;
  readonly recorder: StatementEvents;
  readonly monitors: Pick<ClientMonitors, "sink" | "tracker">;
  // These three are created after the ports, so they are read on use.
  readonly session: Pick<Session, "run" | "guard">;
  readonly servers: ServerEvents;
  readonly input: { readonly isPaused: boolean };
  logError(error: unknown): void;
  ended(end: SessionEnd): void;
}

export interface PortsEngine<Client> extends EngineServices {
  readonly process: EngineServices["process"] &
    PeerEngine & {
      /** Handles SHOW pool_* and PGPOOL commands. */
      answer(client: Client, analysis: StatementAnalysis): AdminResponse;
    };
}

/** A class, because closures would take a quarter of an idle client's memory. */
export class ClientPorts<Client extends PortsClient> implements SessionPorts {
  readonly #owner: Client;
  readonly #engine: PortsEngine<Client>;
  readonly #monitors: PortsClient["monitors"];
  readonly leases: ClientLeases | undefined;
  readonly recorder: StatementEvents;
  readonly ownPid: OwnPid | undefined;

  constructor(owner: Client, engine: PortsEngine<Client>, ownPid: OwnPid | undefined) {
    this.#owner = owner;
    this.#engine = engine;
    this.#monitors = owner.monitors;
    this.leases = owner.leases;
    this.recorder = owner.recorder;
    this.ownPid = ownPid;
  }

  get client(): ByteSink {
    return this.#monitors.sink;
  }

  get tracker(): CallTracker | undefined {
    return this.#monitors.tracker;
  }

  get servers(): ServerEvents {
    return this.#owner.servers;
  }

  get isPaused(): boolean {
    return this.#owner.input.isPaused;
  }

  get statements(): StatementSharing | undefined {
    return this.leases?.state.statements;
  }

  get policies(): StatementPolicies {
    return this.#engine.process.policies;
  }

  get needsWarnings(): boolean {
    return needsWarnings(this.#engine.config, this.#engine.server);
  }

  soon(task: () => void): void {
    queueMicrotask(() => this.#owner.session.run(task));
  }

  later(task: () => void, afterMs: number): void {
    setTimeout(() => this.#owner.session.guard(task), clampDelay(afterMs));
  }

  executeCommand(_sql: string, analysis: StatementAnalysis): AdminResponse {
    return this.#engine.process.answer(this.#owner, analysis);
  }

  async onMismatch(links: readonly NodeLink[], why: string): Promise<boolean> {
    const ids = links.map(({ id }) => id);
    return (await this.#engine.control.disagreed(ids, why)).kind === "done";
  }

  roleOfClient(pid: number): Promise<Role | undefined> {
    const server = serverDigest(this.#engine.server);
    return new PeerDirectory(this.#engine.process).roleOfClient({ pid, server });
  }

  signalClient(pid: number, role: Role, signal: SignalFunction): Promise<boolean> {
    const server = serverDigest(this.#engine.server);
    return new PeerDirectory(this.#engine.process).signalClient(
      { pid, server },
      roleDigest(role),
      signal,
    );
  }

  logError(error: unknown): void {
    this.#owner.logError(error);
  }

  ended(end: SessionEnd): void {
    this.#owner.ended(end);
  }
}
