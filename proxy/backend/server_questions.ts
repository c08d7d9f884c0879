/**
 * Asks servers whether they take connections, and since when they run. Many sessions may want to know the
 * same at once, for example when a server has closed all its connections. They get the same answer.
 *
 * A server says the same when it shuts down as when an administrator terminates one session. If it takes
 * connections again before pgpool asks, only its start tells which it was.
 */
import type { NodeId } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import type { Backend, BackendAddress, BackendWorld } from "./backend.ts";
import { takesConnections } from "./backend_login.ts";
import { queryRows } from "./backend_query.ts";

const PROBE_TIMEOUT_MS = 5000;
/** How long a server may take to say when it was started. */
const START_WITHIN_MS = 5000;
/** A startup packet to find out whether a server answers. Any answer will do. */
const anyStartup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map([["user", "pgpool"]]),
});

/** Asks a question on a connection to this node, which the function provides. */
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

  /** Whether the server was started after this time. False when it does not say. */
  async isStartedSince(time: number, node: NodeId, askOn: AskOn): Promise<boolean> {
    const ask = () => within(START_WITHIN_MS, (signal) => askOn(signal, startOf));
    try {
      return (await askedOnce(this.#starts, node, ask)) > time;
    } catch {
      return false;
    }
  }
}

/** The answer to the question that is under way for this node, or else to a new one. */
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

/**
 * When the server of this connection was started, as a time of `performance.now()`. A slow answer makes it
 * earlier, but never later than it was.
 */
export async function startOf(backend: Backend): Promise<number> {
  const askedAt = performance.now();
  const [row] = await queryRows(backend, hasRunForSeconds, START_WITHIN_MS);
  return askedAt - 1000 * Number(row?.[0]);
}

export async function takesWrites(backend: Backend, limitMs?: number): Promise<boolean> {
  const [row] = await queryRows(backend, "SELECT pg_catalog.pg_is_in_recovery()", limitMs);
  return row?.[0] === "f";
}

/** Limits the time of some work, which must end when its signal is aborted. */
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
