/**
 * Waits until a standby has every commit of the primary, before a script promotes it. The script leaves the
 * old primary writable, so this also verifies that writes have stopped. It needs no privileges.
 */

import { BackendRefused } from "../../../core/auth/client.ts";
import type { NodeId } from "../../../core/base/state.ts";
import {
  CATCH_UP_TIMEOUT_MS,
  type CatchUpRequest,
  isIdleBetween,
  lagMessage,
  type WalMarker,
} from "../../../core/failover/promotion/catch_up.ts";
import type { SwitchoverNodes } from "../../../core/failover/promotion/switchover.ts";
import { parseLsn } from "../../../core/failover/servers/lsn.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import {
  classifyFailure,
  type ProbeDeps,
  reasonOf,
  sleep,
  withBackend,
} from "../../server/connection.ts";
import { srCheckLogin } from "../health/probes.ts";
import { promotionLogin } from "./promotion_queries.ts";

const QUERY_TIMEOUT_MS = 3000;
const POLL_MS = 20;
const READ_ONLY_SQL_TRANSACTION = "25006";
/** How long the primary must be free of writes. */
const IDLE_MS = 200;
/** A round that began later could time out on a standby that has no lag. */
const LAST_ROUND_MS = 1500;

export class CatchUp {
  readonly #deps: ProbeDeps;
  readonly #signal: AbortSignal;

  constructor(deps: ProbeDeps, signal: AbortSignal) {
    this.#deps = deps;
    this.#signal = signal;
  }

  /** Does not affect clients. Returns the reason for a refusal, if any. */
  check(request: CatchUpRequest): Promise<string | undefined> {
    return this.#failureOf(request, async () => {
      await this.#awaitMarker(request, performance.now() + CATCH_UP_TIMEOUT_MS);
    });
  }

  /** Like `check`, for all commits. pgpool must have stopped using the primary. */
  complete(request: CatchUpRequest): Promise<string | undefined> {
    const { from } = request;
    return this.#failureOf(request, async () => {
      const deadline = performance.now() + CATCH_UP_TIMEOUT_MS;
      await this.#terminateWriters(from);
      do {
        const idle = sleep(IDLE_MS, this.#signal);
        const marker = await this.#awaitMarker(request, deadline);
        await idle;
        if (marker === undefined || isIdleBetween(marker, await this.#on(from, writeMarker)))
          return;
      } while (performance.now() < deadline - LAST_ROUND_MS);
      throw new Error(`node ${from} still receives writes that do not pass through this pgpool`);
    });
  }

  /** Throws unless the target replays a new marker in time. Undefined if it is already promoted. */
  async #awaitMarker(nodes: SwitchoverNodes, deadline: number): Promise<WalMarker | undefined> {
    const { from, to } = nodes;
    // Read before the marker is written, so a standby of this primary cannot be past it.
    let replayed = await this.#on(to, queryReplayLsn);
    if (replayed === undefined) return undefined;
    const marker = await this.#on(from, writeMarker);
    if (replayed > marker.lsn) throw new Error(`node ${to} does not replicate from node ${from}`);
    const poll = async (target: Backend) => {
      for (;;) {
        const lsn = await queryReplayLsn(target);
        if (lsn === undefined || lsn >= marker.lsn || performance.now() >= deadline) return lsn;
        await sleep(POLL_MS, this.#signal);
      }
    };
    replayed = await this.#on(to, poll, CATCH_UP_TIMEOUT_MS + QUERY_TIMEOUT_MS);
    if (replayed === undefined) throw new Error(`node ${to} was promoted meanwhile`);
    if (replayed >= marker.lsn) return marker;
    throw new Error(lagMessage(nodes, marker.lsn - replayed, CATCH_UP_TIMEOUT_MS));
  }

  /** A statement keeps running after pgpool closes its connection. On failure it must end by itself. */
  async #terminateWriters(node: NodeId): Promise<void> {
    const login = promotionLogin(this.#deps.config());
    const limit = { timeoutMs: QUERY_TIMEOUT_MS, signal: this.#signal };
    const terminate = (backend: Backend) => queryRows(backend, terminateWritersSql);
    await withBackend(this.#deps, node, login, limit, terminate).catch(() => {});
  }

  async #failureOf(request: CatchUpRequest, run: () => Promise<void>): Promise<string | undefined> {
    try {
      await run();
      return undefined;
    } catch (error) {
      const isExcused = request.allowsFailedPrimary && (await this.#hasFailed(request.from, error));
      return isExcused && !this.#signal.aborted ? undefined : reasonOf(error);
    }
  }

  async #hasFailed(node: NodeId, error: unknown): Promise<boolean> {
    if (error instanceof QueryFailed && error.node === node) {
      const { cause } = error;
      const isStandby = cause instanceof BackendRefused && cause.code === READ_ONLY_SQL_TRANSACTION;
      return isStandby || ["refused", "failing"].includes(classifyFailure(cause));
    }
    return await this.#on(node, writeMarker).then(
      () => false,
      (next: QueryFailed) => this.#hasFailed(node, next),
    );
  }

  async #on<T>(node: NodeId, run: (backend: Backend) => Promise<T>, timeoutMs = QUERY_TIMEOUT_MS) {
    const login = srCheckLogin(this.#deps.config());
    try {
      return await withBackend(this.#deps, node, login, { timeoutMs, signal: this.#signal }, run);
    } catch (error) {
      throw new QueryFailed(node, error);
    }
  }
}

class QueryFailed extends Error {
  readonly node: NodeId;

  constructor(node: NodeId, cause: unknown) {
    super(`could not read the WAL position of node ${node}: ${reasonOf(cause)}`, { cause });
    this.node = node;
  }
}

/** Undefined if the server is not in recovery. */
async function queryReplayLsn(backend: Backend): Promise<bigint | undefined> {
  const sql = "SELECT pg_catalog.pg_last_wal_replay_lsn() WHERE pg_catalog.pg_is_in_recovery()";
  const [row] = await queryRows(backend, sql);
  return parseLsn(row?.[0]);
}

/** A prepared transaction has no process, and is replicated. */
const hasWritersSql = `EXISTS (SELECT FROM pg_catalog.pg_locks
  WHERE locktype = 'transactionid' AND granted AND pid <> pg_catalog.pg_backend_pid())`;

/**
 * The flush position would miss asynchronous commits. The marker's own commit has the WAL flushed up to the
 * insert position. The order of the statements matters: see `WalMarker`.
 */
const markerSql = `SET synchronous_commit = local; SELECT pg_catalog.txid_current();
  SELECT ${hasWritersSql}; SELECT pg_catalog.pg_current_wal_insert_lsn()`;

async function writeMarker(backend: Backend): Promise<WalMarker> {
  const [xid, hasWriters, position] = (await queryRows(backend, markerSql)).map(([value]) => value);
  const lsn = parseLsn(position);
  if (xid === undefined || lsn === undefined) throw new Error("unexpected result");
  return { xid: BigInt(xid), lsn, hasWriters: hasWriters === "t" };
}

/** Skips commits that wait for a standby: terminating one would make it visible. */
const terminateWritersSql = `SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
  WHERE backend_type = 'client backend' AND backend_xid IS NOT NULL
    AND wait_event IS DISTINCT FROM 'SyncRep'`;
