/**
 * The shared LISTEN connections of one pool. There is one per client encoding, since
 * the server converts notifications. Also counts the listeners that keep their own connection.
 */
import { type ClusterState, isLive } from "../../../../core/base/state.ts";
import type { Config } from "../../../../core/config/schema.ts";
import { encodingIn } from "../../../session/router/sql_decoder.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import { ListenConnection, type ListenPool } from "./listen_connection.ts";

export const clientEncodingOf = ({ backend }: ServerConnection): string =>
  encodingIn(backend.parameters.get("client_encoding"));

interface DedicatedListener {
  readonly isDedicated: boolean;
}

export class ListenConnections {
  readonly #all = new Set<ListenConnection>();
  readonly #dedicated = new Set<DedicatedListener>();
  readonly #pool: ListenPool;

  constructor(pool: ListenPool) {
    this.#pool = pool;
  }

  get size(): number {
    return this.#all.size;
  }

  /** Shared and dedicated connections. */
  get totalCount(): number {
    return this.#dedicated
      .values()
      .reduce((sum, each) => sum + Number(each.isDedicated), this.size);
  }

  addDedicated(listener: DedicatedListener): void {
    this.#dedicated.add(listener);
  }

  /** The connection that can take over the channels of `server`. */
  find(server: ServerConnection): ListenConnection | undefined {
    const encoding = clientEncodingOf(server);
    return [...this.#all].find((each) => each.encoding === encoding);
  }

  /** Turns a listener's own connection into a shared one. */
  adopt(server: ServerConnection): ListenConnection {
    const connection = new ListenConnection(this.#pool, server, clientEncodingOf(server), () => {
      this.#all.delete(connection);
    });
    this.#all.add(connection);
    return connection;
  }

  /** Closes connections to servers that no longer receive the writes. */
  publish({ nodes, primary }: ClusterState): void {
    for (const connection of this.#all) {
      const { node: id, isRetired } = connection.server.backend;
      const node = nodes[id];
      if (isRetired) connection.fail("the server was replaced");
      else if (node === undefined || !isLive(node)) connection.fail("the node was detached");
      else if ((primary ?? id) !== id) connection.fail(`DB node ${primary} is now the primary`);
    }
  }

  /** Called once a second. */
  tick(state: ClusterState, config: Config): void {
    for (const each of this.#dedicated) if (!each.isDedicated) this.#dedicated.delete(each);
    if (this.#all.size === 0) return;
    this.publish(state);
    for (const connection of this.#all)
      connection.tick(config.server_check_delay * 1000, config.server_check_query);
  }
}
