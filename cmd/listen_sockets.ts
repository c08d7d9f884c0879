/** The sockets at which the server listens, and the clients that connect before it can serve them. */
import type { Config } from "../core/config/schema.ts";
import { ConfigError } from "../core/errors.ts";
import { listenAddresses } from "../proxy/listener.ts";
import type { Conn, ListenAddress, Listener, SharedSocket } from "../proxy/transport/conn.ts";
import { groupId } from "./account.ts";

/** New clients, who wait here until the server can serve them. */
class NewClients {
  #waiting: Conn[] = [];
  #accept: ((conn: Conn) => void) | undefined;
  #closed = false;

  readonly add = (conn: Conn): void => {
    if (this.#accept !== undefined) this.#accept(conn);
    else if (this.#closed) conn.destroy();
    else {
      conn.pause();
      this.#waiting.push(conn);
    }
  };

  /** `accept` gets those who wait, and from now on every new client. */
  serve(accept: (conn: Conn) => void): void {
    this.#accept = accept;
    for (const conn of this.#waiting.splice(0)) {
      accept(conn);
      conn.resume();
    }
  }

  /** Disconnects those who wait. After `serve` new clients still go to `accept`, which refuses them. */
  close(): void {
    this.#closed = true;
    for (const conn of this.#waiting.splice(0)) conn.destroy();
  }
}

/** The listening sockets for SQL or for PCP. */
export class ListenSockets {
  readonly clients = new NewClients();
  readonly #listen: (add: NewClients["add"]) => Promise<readonly Listener[]>;
  #listeners: readonly Listener[] = [];

  constructor(listen: (add: NewClients["add"]) => Promise<readonly Listener[]>) {
    this.#listen = listen;
  }

  async open(): Promise<void> {
    if (this.#listeners.length === 0) this.#listeners = await this.#listen(this.clients.add);
  }

  /** Opens the sockets and closes them again. A client that connects in that moment is disconnected. */
  async checkAddresses(): Promise<void> {
    await closeAll(await this.#listen((conn) => conn.destroy()));
  }

  async close(): Promise<void> {
    this.clients.close();
    const listeners = this.#listeners;
    this.#listeners = [];
    await closeAll(listeners);
  }

  /** The sockets for another process that listens too; undefined when one of them cannot be shared. */
  get shared(): readonly SharedSocket[] | undefined {
    const all = this.#listeners.map(({ sockets }) => sockets);
    return all.includes(undefined) ? undefined : all.flatMap((sockets) => sockets ?? []);
  }

  /** Accepts no more clients here. The sockets stay open for the process that shares them. */
  async leave(): Promise<void> {
    const listeners = this.#listeners;
    this.#listeners = [];
    await Promise.all(listeners.map((listener) => listener.leave?.()));
  }
}

async function closeAll(listeners: readonly Listener[]): Promise<void> {
  await Promise.all(listeners.map((listener) => listener.close()));
}

/** The addresses for SQL. @throws ConfigError when the group in unix_socket_group does not exist */
export function addressesOf(config: Config): readonly ListenAddress[] {
  const name = config.unix_socket_group;
  if (name === "") return listenAddresses(config);
  const group = groupId(name);
  if (group === undefined) throw new ConfigError(`unix_socket_group "${name}" does not exist`);
  return listenAddresses(config, group);
}
