/**
 * Probes whether servers accept connections and when they started. Concurrent callers share one
 * probe, as when a server has closed all its connections.
 *
 * A shutdown and pg_terminate_backend() send the same error. After a quick restart only the start
 * time distinguishes them.
 */
import type { NodeId } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import type { Backend, BackendAddress, BackendWorld } from "./backend.ts";
import { takesConnections } from "./backend_login.ts";
import { queryRows } from "./backend_query.ts";

const PROBE_TIMEOUT_MS = 5000;
const START_WITHIN_MS = 5000;
/** Any response to this packet shows that the server is reachable. */
const anyStartup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map([["user", "pgpool"]]),
});

/** Provides a connection to the node and runs `query` on it. */
export type AskOn = (
  signal: AbortSignal,
  question: (backend: Backend) => Promise<number>,
) => Promise<number>;

interface Servers {
  readonly backendWorld: BackendWorld;
  addressOf(node: NodeId): BackendAddress;
}

export class ServerQuestions {
  readonly #servers: Servers;
  readonly #connections = new Map<NodeId, Promise<boolean>>();
  readonly #starts = new Map<NodeId, Promise<number>>();

  constructor(servers: Servers) {
    this.#servers = servers;
  }

  takesConnections(node: NodeId, startup = anyStartup): Promise<boolean> {
    const { backendWorld } = this.#servers;
    return askedOnce(this.#connections, node, () =>
      takesConnections(backendWorld, this.#servers.addressOf(node), startup, PROBE_TIMEOUT_MS),
    );
  }

  /** False if the start time is unavailable. */
  async isStartedSince(time: number, node: NodeId, askOn: AskOn): Promise<boolean> {
    const ask = () => within(START_WITHIN_MS, (signal) => askOn(signal, startOf));
    try {
      return (await askedOnce(this.#starts, node, ask)) > time;
    } catch {
      return false;
    }
  }
}

/** Joins the node's in-flight probe, or starts one. */
function askedOnce<T>(
  underWay: Map<NodeId, Promise<T>>,
  node: NodeId,
  ask: () => Promise<T>,
): Promise<T> {
  let answer = underWay.get(node);
  if (answer === undefined) {
    answer = ask().finally(() => underWay.delete(node));
    underWay.set(node, answer);
  }
  return answer;
}

const hasRunForSeconds = `SELECT extract(epoch FROM
  pg_catalog.clock_timestamp() OPERATOR(pg_catalog.-) pg_catalog.pg_postmaster_start_time())`;

/** The server's start time as a `performance.now()` timestamp. Latency can only make it earlier. */
export async function startOf(backend: Backend): Promise<number> {
  const askedAt = performance.now();
  const [row] = await queryRows(backend, hasRunForSeconds, START_WITHIN_MS);
  return askedAt - 1000 * Number(row?.[0]);
}

export async function takesWrites(backend: Backend, limitMs?: number): Promise<boolean> {
  const [row] = await queryRows(backend, "SELECT pg_catalog.pg_is_in_recovery()", limitMs);
  return row?.[0] === "f";
}

/** `work` must stop when its signal is aborted. */
export async function within<T>(
  limitMs: number,
  work: (signal: AbortSignal) => Promise<T>,
  outer?: AbortSignal,
): Promise<T> {
  const late = new AbortController();
  const timer = setTimeout(
    () => late.abort(new Error(`no answer in ${limitMs} ms`)),
    clampDelay(limitMs),
  );
  try {
    return await work(outer === undefined ? late.signal : AbortSignal.any([outer, late.signal]));
  } finally {
    clearTimeout(timer);
  }
}
