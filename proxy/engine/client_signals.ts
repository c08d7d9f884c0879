/** Carries out pg_cancel_backend() and pg_terminate_backend() for a client in any worker. */
import type { SignalFunction } from "../../core/sql/analysis/signal_calls.ts";
import { adminShutdown, type Client } from "../client/connection/client.ts";
import {
  type ClientAddress,
  type ClientDirectory,
  roleDigest,
  serverDigest,
} from "../client/signals/other_engines.ts";
import { cancelOn } from "../server/cancel_keys.ts";
import type { Role } from "../server/login_identity.ts";

type LocalClients = { readonly inSession: Iterable<Client> };
type Engine = { readonly others: ClientDirectory | undefined };

export class ClientSignals implements ClientDirectory {
  readonly #clients: LocalClients;
  readonly #engine: Engine;

  constructor(clients: LocalClients, engine: Engine) {
    this.#clients = clients;
    this.#engine = engine;
  }

  async roleOfClient(address: ClientAddress): Promise<Role | undefined> {
    const client = this.#find(address);
    return client ? roleOf(client) : await this.#engine.others?.roleOfClient(address);
  }

  async signalClient(
    address: ClientAddress,
    role: string,
    signal: SignalFunction,
  ): Promise<boolean> {
    const client = this.#find(address);
    if (client === undefined)
      return (await this.#engine.others?.signalClient(address, role, signal)) === true;
    if (roleDigest(roleOf(client)) !== role) return false;
    await (signal === "pg_cancel_backend"
      ? client.cancellation.cancel(client.cluster.log)
      : terminate(client));
    return true;
  }

  /** A role of another server may have the same name, so its clients are not visible. */
  #find({ pid, server }: ClientAddress): Client | undefined {
    for (const client of this.#clients.inSession)
      if (client.source.pid === pid && serverDigest(client.cluster.server) === server)
        return client.activeSession && client;
    return undefined;
  }
}

const roleOf = ({ leases, request }: Client): Role => leases?.pools.role ?? request.user;

/** A server would not notice the closed connection until the statement has ended, and committed. */
async function terminate(client: Client): Promise<void> {
  const { cluster } = client;
  const cancels = client.servers
    .runningBackends()
    .map((backend) => cancelOn(backend, cluster, cluster.log));
  client.terminate(adminShutdown());
  await Promise.all(cancels);
}
