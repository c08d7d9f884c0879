/**
 * Probes whether servers accept connections and when they started. Concurrent callers share one
 * probe, as when a server has closed all its connections.
 *
 * A shutdown and pg_terminate_backend() send the same error. After a quick restart only the start
 * time distinguishes them.
 */
import type { NodeId } from "../../core/base/state.ts";
import { withTimeout } from "../../core/base/timer.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import type { Backend, BackendAddress, BackendDeps } from "./backend.ts";
import { acceptsConnections } from "./backend_login.ts";
import { queryRows } from "./backend_query.ts";

const PROBE_TIMEOUT_MS = 5000;
const START_TIME_TIMEOUT_MS = 5000;
/** Any response to this packet shows that the server is reachable. */
const probeStartup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map([["user", "pgpool"]]),
});

/** Provides a connection to the node and runs `query` on it. */
export type QueryRunner = (
  signal: AbortSignal,
  query: (backend: Backend) => Promise<number>,
) => Promise<number>;

interface Servers {
  readonly backendDeps: BackendDeps;
  addressOf(node: NodeId): BackendAddress;
}

export class ServerProbes {
  readonly #servers: Servers;
  readonly #connections = new Map<NodeId, Promise<boolean>>();
  readonly #starts = new Map<NodeId, Promise<number>>();

  constructor(servers: Servers) {
    this.#servers = servers;
  }

  acceptsConnections(node: NodeId, startup = probeStartup): Promise<boolean> {
    const { backendDeps } = this.#servers;
    return singleFlight(this.#connections, node, () =>
      acceptsConnections(backendDeps, this.#servers.addressOf(node), startup, PROBE_TIMEOUT_MS),
    );
  }

  /** False if the start time is unavailable. */
  async isStartedSince(time: number, node: NodeId, runQuery: QueryRunner): Promise<boolean> {
    const probe = () =>
      withTimeout(START_TIME_TIMEOUT_MS, (signal) => runQuery(signal, startTimeOf));
    try {
      return (await singleFlight(this.#starts, node, probe)) > time;
    } catch {
      return false;
    }
  }
}

/** Joins the node's in-flight probe, or starts one. */
export function singleFlight<T>(
  inFlight: Map<NodeId, Promise<T>>,
  node: NodeId,
  probe: () => Promise<T>,
): Promise<T> {
  let result = inFlight.get(node);
  if (result === undefined) {
    result = probe().finally(() => inFlight.delete(node));
    inFlight.set(node, result);
  }
  return result;
}

const uptimeSql = `SELECT extract(epoch FROM
  pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) pg_catalog.pg_postmaster_start_time())`;

/** The server's start time as a `performance.now()` timestamp. Latency can only make it earlier. */
export async function startTimeOf(backend: Backend): Promise<number> {
  const sentAt = performance.now();
  const [row] = await queryRows(backend, uptimeSql, START_TIME_TIMEOUT_MS);
  return sentAt - 1000 * Number(row?.[0]);
}

export async function acceptsWrites(backend: Backend, timeoutMs?: number): Promise<boolean> {
  const [row] = await queryRows(backend, "SELECT pg_catalog.pg_is_in_recovery()", timeoutMs);
  return row?.[0] === "f";
}
