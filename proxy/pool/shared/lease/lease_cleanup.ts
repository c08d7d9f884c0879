/** The internal queries that precede a release: inspection, LISTEN handover and reset. */

import type { NodeId } from "../../../../core/base/state.ts";
import type { ClientHost, ClientState } from "../../../isolation/client_state.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { reasonOf } from "../../../server/connection.ts";
import type { Session } from "../../../session/session.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { Listener } from "../listen/listener.ts";
import type { Lease } from "./lease.ts";

export interface ReleasingClient {
  readonly host: ClientHost;
  readonly state: ClientState;
  readonly nodesInUse: readonly NodeId[];
  /** Resets and releases a retained connection, if the client has sent Terminate. */
  tryReset(lease: Lease): boolean;
  /** Called for an idle connection. Defined if its channels should be shared now. */
  listenerToShare(lease: Lease, server: ServerConnection): Listener | undefined;
}

/** The settings on a connection that the client keeps are known, so other connections can get them. */
export function reportKeptSettings(
  client: ReleasingClient,
  { router }: Session,
  { node }: Lease,
): void {
  const isOnly = client.nodesInUse.every((id) => id === node);
  if (isOnly && client.state.canReplaySettingsOf(node)) router.onSettingsCopied();
}

/** `adopted`: it has become a shared LISTEN connection. */
type Outcome = "keep" | "release" | "adopted";

/** One cleanup of one connection. The lease buffers the session's messages until it ends. */
export class LeaseCleanup {
  readonly #client: ReleasingClient;
  readonly #session: Session;
  readonly #lease: Lease;
  readonly #link: NodeLink;
  readonly #server: ServerConnection;
  readonly #unsolicited: Uint8Array[] = [];
  /** Defined if the client's channels should be shared. */
  #listener: Listener | undefined;
  #readsState = false;

  constructor(
    client: ReleasingClient,
    session: Session,
    lease: Lease,
    link: NodeLink,
    server: ServerConnection,
  ) {
    this.#client = client;
    this.#session = session;
    this.#lease = lease;
    this.#link = link;
    this.#server = server;
  }

  inspect(): void {
    this.#session.guardAsync(this.#run(true));
  }

  deallocate(): void {
    this.#session.guardAsync(this.#run(false));
  }

  shareChannels(listener: Listener): void {
    this.#listener = listener;
    this.#session.guardAsync(this.#run(this.#server.state.hasParameterDrift));
  }

  async #run(mustInspect: boolean): Promise<void> {
    this.#lease.status.phase = "cleaning";
    this.#server.backend.unsolicited = this.#unsolicited;
    this.#readsState = mustInspect || this.#listener !== undefined;
    if (this.#readsState) this.#session.onInternalQuery(this.#link);
    const outcome = await this.#clean(mustInspect).catch((error) => this.#onFailed(error));
    this.#lease.status.phase = "idle";
    this.#finish(outcome);
  }

  // ---------------------------------------------------------------- queries

  async #clean(mustInspect: boolean): Promise<Outcome> {
    const client = this.#client;
    const { node } = this.#lease;
    if (mustInspect) {
      const isPrimary = client.host.activeSession?.primaryLink.id === node;
      await client.state.inspect(node, this.#server.state, isPrimary);
      // Buffered messages may refer to a statement that only this connection has.
      if (this.#lease.status.hasUnsent) client.state.requireInspection(node);
      // The client may have reset startup parameters in a way that its SQL does not show.
      if (isPrimary && this.#mustKeep)
        await this.#server.state.applySettings(client.state.settings);
      this.#listener ??= client.listenerToShare(this.#lease, this.#server);
    }
    const channels = this.#listener && (await this.#listener.readChannels(this.#server));
    // `Listener.share` must follow synchronously, while `canShare` still holds.
    if (channels !== undefined && this.#listener?.canShare(this.#server))
      client.state.unpinChannels(node);
    if (this.#mustKeep || client.state.needsInspection(node)) return "keep";
    return await this.#reset(channels);
  }

  get #mustKeep(): boolean {
    const { node } = this.#lease;
    return this.#client.state.isPinned(node) || this.#client.state.retains(node);
  }

  /** Removes the client's channels, session user and prepared statements. */
  async #reset(channels: readonly string[] | undefined): Promise<Outcome> {
    const server = this.#server;
    if (this.#session.released(this.#link)) server.state.requireDeallocate();
    if (channels?.length && (await this.#listener?.share(server, channels)) === "adopted")
      return "adopted";
    // Other settings are reset for the next client, but it may be impossible to restore the user.
    if (server.backend.hasUserChanged) await server.state.resetSettings();
    if (server.state.needsDeallocate) this.#client.state.countReset(this.#lease.node);
    await server.state.deallocateAll();
    return "release";
  }

  #onFailed(error: unknown): Outcome {
    const { host, state } = this.#client;
    const message = `could not reset a connection to DB node ${this.#lease.node}`;
    host.log.write(state.hasUnreadableSettings ? "DEBUG1" : "LOG", message, {
      detail: reasonOf(error),
    });
    this.#server.markOutdated(); // its state is unknown
    if (this.#mustKeep) {
      this.#session.router.onSettingsPinned();
      return "keep";
    }
    this.#session.released(this.#link);
    return "release";
  }

  // ---------------------------------------------------------------- outcome

  #finish(outcome: Outcome): void {
    if (outcome === "adopted") {
      this.#lease.detach();
      this.#resumeSession();
      return;
    }
    this.#server.backend.unsolicited = undefined;
    // The server may be closing the connection, or be in the middle of a message.
    if (outcome === "release" && this.#unsolicited.length > 0) this.#server.markOutdated();
    if (this.#lease.status.isClosed) this.#releaseClosedLease(outcome);
    else if (outcome === "keep") this.#returnToClient();
    else {
      this.#lease.release();
      this.#resumeSession();
    }
  }

  /**
   * Either the client disconnected and its session state must not leak, or the node was detached
   * and that state is lost.
   */
  #releaseClosedLease(outcome: Outcome): void {
    const client = this.#client;
    const lease = this.#lease;
    if (this.#unsolicited.length === 0 && client.tryReset(lease)) return;
    if (outcome === "keep") this.#server.markOutdated();
    client.state.onConnectionLost(lease.node);
    lease.release();
  }

  #returnToClient(): void {
    if (this.#session.primaryLink === this.#link)
      this.#client.state.sendChangedParameters(this.#session, this.#server.state);
    if (this.#readsState && !this.#server.isOutdated)
      reportKeptSettings(this.#client, this.#session, this.#lease);
    if (this.#lease.status.server !== undefined)
      this.#lease.attach(this.#server, this.#unsolicited);
    this.#client.host.activeSession?.nodesChanged();
  }

  #resumeSession(): void {
    if (this.#readsState && this.#client.nodesInUse.length === 0)
      this.#session.router.onSettingsReplayable();
    this.#listener?.scheduleFlush();
    this.#client.host.activeSession?.nodesChanged();
  }
}
