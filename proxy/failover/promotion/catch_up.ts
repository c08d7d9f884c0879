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
  type PrimarySample,
  writesMessage,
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
/** Raised for WAL functions during recovery. */
const NOT_IN_PREREQUISITE_STATE = "55000";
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
      await this.#awaitReplay(request, performance.now() + CATCH_UP_TIMEOUT_MS);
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
        const first = await this.#awaitReplay(request, deadline);
        if (first === undefined) return;
        await idle;
        if (isIdleBetween(first, await this.#on(from, samplePrimary))) return;
      } while (performance.now() < deadline - LAST_ROUND_MS);
      throw new Error(writesMessage(from, await this.#on(from, queryWriters)));
    });
  }

  /** Returns a sample that the target has replayed, or throws. Undefined if it is already promoted. */
  async #awaitReplay(nodes: SwitchoverNodes, deadline: number): Promise<PrimarySample | undefined> {
    const { from, to } = nodes;
    // Read first, so that a standby of this primary cannot be past the sample.
    const start = await this.#on(to, queryReplayLsn);
    if (start === undefined) return undefined;
    const current = await this.#on(from, samplePrimary);
    if (start > current.lsn) throw new Error(`node ${to} does not replicate from node ${from}`);
    // Needless WAL could take the other standbys past the point of the promotion.
    if (start === current.lsn) return current;
    const sample = await this.#on(from, sampleAndFlush);
    const poll = async (target: Backend) => {
      for (;;) {
        const lsn = await queryReplayLsn(target);
        if (lsn === undefined || lsn > sample.lsn || performance.now() >= deadline) return lsn;
        await sleep(POLL_MS, this.#signal);
      }
    };
    const replayed = await this.#on(to, poll, CATCH_UP_TIMEOUT_MS + QUERY_TIMEOUT_MS);
    if (replayed === undefined) throw new Error(`node ${to} was promoted meanwhile`);
    if (replayed >= sample.lsn) return sample;
    throw new Error(lagMessage(nodes, sample.lsn - replayed, CATCH_UP_TIMEOUT_MS));
  }

  /** Ends the transactions of direct clients, if permitted. Each pgpool cancels its own statements. */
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
      const isStandby = cause instanceof BackendRefused && cause.code === NOT_IN_PREREQUISITE_STATE;
      return isStandby || ["refused", "failing"].includes(classifyFailure(cause));
    }
    return await this.#on(node, samplePrimary).then(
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

/** Uses only the columns that every user can read. */
async function queryWriters(backend: Backend): Promise<readonly string[]> {
  const sql = `SELECT pid, usename, application_name FROM pg_catalog.pg_stat_activity
    WHERE backend_xid IS NOT NULL ORDER BY pid LIMIT 5`;
  return (await queryRows(backend, sql)).map(
    ([pid, user = "", application = ""]) =>
      `process ${pid} (user "${user}", application "${application}")`,
  );
}

/** The statements must run in this order. The flush position would miss asynchronous commits. */
async function sampleWith(backend: Backend, nextXidSql: string): Promise<PrimarySample> {
  const sql = `SET synchronous_commit = local; SELECT ${nextXidSql}; SELECT ${hasWritersSql};
    SELECT pg_catalog.pg_current_wal_insert_lsn()`;
  const [nextXid, hasWriters, position] = (await queryRows(backend, sql)).map(([value]) => value);
  const lsn = parseLsn(position);
  if (nextXid === undefined || lsn === undefined) throw new Error("unexpected result");
  return { nextXid: BigInt(nextXid), hasWriters: hasWriters === "t", lsn };
}

const samplePrimary = (backend: Backend): Promise<PrimarySample> =>
  sampleWith(backend, "pg_catalog.txid_snapshot_xmax(pg_catalog.txid_current_snapshot())");

/** Commits an empty transaction. Without it, WAL up to the insert position may stay unsent for 15 s. */
const sampleAndFlush = (backend: Backend): Promise<PrimarySample> =>
  sampleWith(backend, "pg_catalog.txid_current() + 1");

/** Skips commits that wait for a standby: terminating one would make it visible. */
const terminateWritersSql = `SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
  WHERE backend_type = 'client backend' AND backend_xid IS NOT NULL
    AND wait_event IS DISTINCT FROM 'SyncRep'`;
