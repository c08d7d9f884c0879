/** Listening sockets, and a queue for clients that connect during startup. */

import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { Config } from "../../../core/config/schema.ts";
import type {
  AcceptedSocket,
  Conn,
  ListenAddress,
  Listener,
  RawSockets,
  SharedSocket,
  Transport,
} from "../../../proxy/transport/conn.ts";
import { listenAddresses, openListeners } from "../../../proxy/transport/listener.ts";
import { groupId } from "../../cli/account.ts";

const IN_USE_HINT = "Stop the process that uses this port, or choose another with -c port=NUMBER.";

/** Operations on a queued client. */
type ClientOps<Client> = {
  readonly [action in "pause" | "resume" | "destroy"]: (client: Client) => void;
};

export const connOps: ClientOps<Conn> = {
  pause: (conn) => conn.pause(),
  resume: (conn) => conn.resume(),
  destroy: (conn) => conn.destroy(),
};

/** Queues new clients until the server is ready. */
class AcceptQueue<Client> {
  readonly #ops: ClientOps<Client>;
  #waiting: Client[] = [];
  #accept: ((client: Client) => void) | undefined;
  #closed = false;

  constructor(ops: ClientOps<Client>) {
    this.#ops = ops;
  }

  readonly add = (client: Client): void => {
    if (this.#accept !== undefined) this.#accept(client);
    else if (this.#closed) this.#ops.destroy(client);
    else {
      this.#ops.pause(client);
      this.#waiting.push(client);
    }
  };

  /** Passes queued and future clients to `accept`. */
  serve(accept: (client: Client) => void): void {
    this.#accept = accept;
    for (const client of this.#waiting.splice(0)) {
      accept(client);
      this.#ops.resume(client);
    }
  }

  /**
   * Disconnects queued clients. After `serve`, new clients still go to `accept`, which rejects
   * them.
   */
  close(): void {
    this.#closed = true;
    for (const client of this.#waiting.splice(0)) this.#ops.destroy(client);
  }
}

type Listen<Client> = (add: (client: Client) => void) => Promise<readonly Listener[]>;

/** The listening sockets for SQL or for PCP. */
export class ListenSockets<Client = Conn> {
  readonly clients: AcceptQueue<Client>;
  readonly #listen: Listen<Client>;
  readonly #ops: ClientOps<Client>;
  #listeners: readonly Listener[] = [];

  constructor(listen: Listen<Client>, ops: ClientOps<Client>) {
    this.clients = new AcceptQueue(ops);
    this.#listen = listen;
    this.#ops = ops;
  }

  async open(): Promise<void> {
    if (this.#listeners.length === 0) this.#listeners = await this.#listen(this.clients.add);
  }

  /** Opens the sockets and closes them again. A client that connects in that moment is disconnected. */
  async checkAddresses(): Promise<void> {
    await closeAll(await this.#listen(this.#ops.destroy));
  }

  async close(): Promise<void> {
    this.clients.close();
    const listeners = this.#listeners;
    this.#listeners = [];
    await closeAll(listeners);
  }

  /** Leaves the Unix sockets open. */
  async closeTcp(): Promise<void> {
    const tcp = this.#listeners.filter(({ port }) => port !== undefined);
    this.#listeners = this.#listeners.filter(({ port }) => port === undefined);
    await closeAll(tcp);
  }

  /** The sockets to pass to another process. Undefined if any cannot be shared. */
  get shared(): readonly SharedSocket[] | undefined {
    const all = this.#listeners.map(({ handover }) => handover?.sockets);
    return all.includes(undefined) ? undefined : all.flatMap((sockets) => sockets ?? []);
  }

  /** The sockets stay open for the process that shares them. */
  async stopAccepting(): Promise<void> {
    const listeners = this.#listeners;
    this.#listeners = [];
    await Promise.all(listeners.map(({ handover }) => handover?.stopAccepting()));
  }
}

async function closeAll(listeners: readonly Listener[]): Promise<void> {
  await Promise.all(listeners.map((listener) => listener.close()));
}

export type SqlSockets = ListenSockets<Conn> | ListenSockets<AcceptedSocket>;

/** @throws ConfigError when the group in unix_socket_group does not exist */
export function sqlSocketsOf(
  transport: Transport,
  config: Config,
  log: Log,
  activated: readonly SharedSocket[],
): SqlSockets {
  if (activated.length > 0) return activatedSqlSockets(transport, activated, log);
  // Not in `addressesOf`: a socket of `pgpool check` would take clients from a running server.
  const addresses = addressesOf(config).map((address) =>
    address.kind === "tcp" ? { ...address, reusePort: config.so_reuseport } : address,
  );
  const { raw } = transport;
  if (raw === undefined)
    return new ListenSockets(
      (add) => openListeners(transport, addresses, add, log, IN_USE_HINT),
      connOps,
    );
  return new ListenSockets(
    (add) => openListeners(raw, addresses, add, log, IN_USE_HINT),
    rawOps(raw),
  );
}

/** Nothing is read from a socket before it is opened. */
const rawOps = ({ close }: RawSockets): ClientOps<AcceptedSocket> => ({
  pause() {},
  resume() {},
  destroy: close,
});

/** As in PgBouncer, the sockets of the service manager replace the configured addresses. */
function activatedSqlSockets(
  { raw }: Transport,
  sockets: readonly SharedSocket[],
  log: Log,
): SqlSockets {
  if (raw === undefined) throw new ConfigError("socket activation requires transport = kernel");
  log.write("LOG", "using the sockets of the service manager instead of the configured addresses");
  return new ListenSockets(
    async (add) => sockets.map((socket) => raw.listenActivated(socket, add)),
    rawOps(raw),
  );
}

/** The addresses for SQL. @throws ConfigError when the group in unix_socket_group does not exist */
export function addressesOf(config: Config): readonly ListenAddress[] {
  const name = config.unix_socket_group;
  if (name === "") return listenAddresses(config);
  const group = groupId(name);
  if (group === undefined) throw new ConfigError(`unix_socket_group "${name}" does not exist`);
  return listenAddresses(config, group);
}
