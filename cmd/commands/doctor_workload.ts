/** The part of `pgpool doctor` that reads the running pgpool's statistics and checks the catalogs. */

import { printableLine } from "../../core/base/printable.ts";
import { isUsed } from "../../core/config/schema.ts";
import type { Advice } from "../../core/failover/diagnosis/diagnosis.ts";
import {
  type CheckedFunction,
  type FunctionUsage,
  functionsToCheck,
  workloadAdvice,
} from "../../core/reports/advice/workload.ts";
import { type Workload, workloadSchema } from "../../core/reports/view/workload.ts";
import type { Backend } from "../../proxy/server/backend.ts";
import { queryRows } from "../../proxy/server/backend_query.ts";
import {
  type InternalLogin,
  type ProbeDeps,
  reasonOf,
  withBackend,
} from "../../proxy/server/connection.ts";
import { privilegeAdvice } from "./doctor_privileges.ts";

const LOOKUP_TIMEOUT_MS = 10_000;

export type WorkloadResult = Workload | "other_version";

/** By node, the number of processes that wait for a lock. Infinite if the server is full. */
export type LockWaiterCounts = ReadonlyMap<number, number>;

export async function readWorkload(pgpool: Backend): Promise<WorkloadResult> {
  const [row] = await queryRows(pgpool, "SHOW pool_workload");
  return workloadSchema.safeParse(JSON.parse(row?.[0] ?? "null")).data ?? "other_version";
}

export async function analyzeWorkload(
  workload: WorkloadResult,
  deps: ProbeDeps,
  login: InternalLogin,
  lockWaiters: LockWaiterCounts,
): Promise<readonly Advice[]> {
  if (workload === "other_version") {
    const message = "the workload was not analyzed: the running pgpool is another version";
    return [{ impact: "note", message, fix: 'Run "pgpool upgrade", or restart it.' }];
  }
  const candidates = functionsToCheck(workload);
  const checked: CheckedFunction[] = [];
  const ofCatalogs: Advice[] = [];
  for (const database of new Set(
    [...candidates, ...workload.logins].map((each) => each.database),
  )) {
    const functions = candidates.filter((each) => each.database === database);
    const users = workload.logins.flatMap((each) => (each.database === database ? each.user : []));
    try {
      await inDatabase(deps, { ...login, database }, async (server) => {
        ofCatalogs.push(...(await privilegeAdvice(server, database, users)));
        checked.push(...(await checkFunctions(server, functions)));
      });
    } catch (error) {
      const message = `could not read the catalogs of database "${database}": ${reasonOf(error)}`;
      const fix = "Specify a user who can connect to it with -U.";
      ofCatalogs.push({ impact: "note", message: printableLine(message), fix });
    }
  }
  // A lock has its own advice, and a larger pool would not help.
  const pools = workload.summary.pools.filter(
    ({ node_id, size }) => node_id === null || (lockWaiters.get(node_id) ?? 0) < size / 2,
  );
  const summary = { ...workload.summary, pools };
  return [...workloadAdvice({ ...workload, summary }, login.user, checked), ...ofCatalogs];
}

/** Omits built-in and extension functions, which users should not alter. */
const VOLATILE_QUERY = `
  SELECT p.oid::regprocedure::text
  FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
  WHERE $1::text IN (p.proname::text, n.nspname || '.' || p.proname)
    AND p.provolatile = 'v' AND p.oid >= 16384
    AND NOT EXISTS (SELECT FROM pg_depend
                    WHERE classid = 'pg_proc'::regclass AND objid = p.oid AND deptype = 'e')
  ORDER BY 1`;

async function checkFunctions(
  server: Backend,
  functions: readonly FunctionUsage[],
): Promise<readonly CheckedFunction[]> {
  const checked: CheckedFunction[] = [];
  for (const usage of functions) {
    const rows = await queryRows(server, VOLATILE_QUERY, undefined, [usage.name]);
    checked.push({ ...usage, signatures: rows.flatMap(([signature]) => signature ?? []) });
  }
  return checked;
}

/** Uses the first server that responds, since standbys have the same catalogs. */
async function inDatabase(
  deps: ProbeDeps,
  login: InternalLogin,
  work: (server: Backend) => Promise<void>,
): Promise<void> {
  const check = async (server: Backend) => {
    // Qualifies the signatures, and excludes operators that the database owner defined.
    await queryRows(server, "SET search_path = pg_catalog");
    await work(server);
  };
  const limit = { timeoutMs: LOOKUP_TIMEOUT_MS, signal: new AbortController().signal };
  let failure: unknown;
  for (const { id } of deps.config().backends.filter(isUsed)) {
    try {
      return await withBackend(deps, id, login, limit, check);
    } catch (error) {
      failure = error;
    }
  }
  throw failure;
}
