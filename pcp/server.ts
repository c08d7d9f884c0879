/**
 * The PCP server. At the connection limit it evicts an unauthenticated connection, so that
 * operators cannot be locked out.
 */

import type { Log } from "../core/base/ports.ts";
import type { Config } from "../core/config/schema.ts";
import type { PcpConn } from "./services.ts";
import { type PcpDeps, PcpSession } from "./session.ts";

const SESSIONS_MAX = 128;

export class PcpServer {
  readonly #deps: PcpDeps;
  readonly #log: Log;
  readonly #logsSessions: () => boolean;
  /** Oldest first. */
  readonly #sessions = new Set<PcpSession>();
  #lastId = 0;

  constructor(
    deps: PcpDeps,
    options: {
      readonly log: Log;
      /** log_pcp_processes */
      readonly logsSessions: () => boolean;
    },
  ) {
    this.#deps = deps;
    this.#log = options.log;
    this.#logsSessions = options.logsSessions;
  }

  accept(conn: PcpConn): void {
    const number = ++this.#lastId;
    const log = this.#log.as({
      processName: "PCP WORKER",
      applicationName: "pcp_child",
      pid: number,
    });
    const session = new PcpSession(conn, this.#deps, {
      log,
      onClose: () => {
        this.#sessions.delete(session);
        if (this.#logsSessions()) {
          this.#log.write("LOG", `PCP process with pid: ${number} exit with SUCCESS.`);
        }
      },
    });
    this.#sessions.add(session);
    if (this.#logsSessions()) {
      this.#log.write("LOG", `forked new pcp worker, pid=${number} socket=${number}`);
    }
    if (this.#sessions.size > SESSIONS_MAX) this.#evict(session);
  }

  /** Closes the oldest unauthenticated connection, which may be the new one. */
  #evict(latest: PcpSession): void {
    const oldest = [...this.#sessions].find((session) => !session.loggedIn) ?? latest;
    oldest.refuse("too many PCP connections");
    this.#sessions.delete(oldest);
  }

  close(): void {
    for (const session of this.#sessions) session.close();
  }
}

/** An address where PCP listens: TCP, or a Unix socket in one of the directories. */
type PcpAddress =
  | { readonly kind: "tcp"; readonly host: string; readonly port: number; readonly backlog: number }
  | { readonly kind: "unix"; readonly path: string; readonly mode: number };

/** If the backlog overflows, a client retries only after a second. */
const BACKLOG = 128;
const SOCKET_MODE = 0o777;

export function pcpAddresses(
  params: Pick<Config, "pcp_listen_addresses" | "pcp_port" | "pcp_socket_dir">,
): readonly PcpAddress[] {
  const { pcp_port: port } = params;
  const hosts = params.pcp_listen_addresses.map((host): PcpAddress => {
    return { kind: "tcp", host, port, backlog: BACKLOG };
  });
  const sockets = params.pcp_socket_dir.map((dir): PcpAddress => {
    return { kind: "unix", path: `${dir}/.s.PGSQL.${port}`, mode: SOCKET_MODE };
  });
  return [...hosts, ...sockets];
}
