/** `pgpool doctor --compare` reads every table and sequence on every node, without blocking writes. */
import { setTimeout as delay } from "node:timers/promises";
import { BackendRefused } from "../../core/auth/client.ts";
import { isUsed } from "../../core/config/schema.ts";
import {
  type Contents,
  describeDifferences,
  differingObjects,
  type ObjectSummary,
} from "../../core/failover/diagnosis/comparison.ts";
import type { Advice } from "../../core/failover/diagnosis/diagnosis.ts";
import type { Backend } from "../../proxy/server/backend.ts";
import { queryRows } from "../../proxy/server/backend_query.ts";
import {
  type InternalLogin,
  type ProbeDeps,
  reasonOf,
  withBackend,
} from "../../proxy/server/connection.ts";

/** Equal values must print alike on all nodes, and row security must not hide rows silently. */
const SETTINGS = `
  SET search_path = pg_catalog; SET client_encoding = 'UTF8'; SET TimeZone = 'UTC';
  SET DateStyle = 'ISO'; SET IntervalStyle = 'postgres'; SET extra_float_digits = 3;
  SET bytea_output = 'hex'; SET lc_monetary = 'C'; SET row_security = off;
  SET default_transaction_read_only = on; SET default_transaction_isolation = 'read committed';
  SET statement_timeout = 0; SET lock_timeout = '10s'`;

const DATABASES_QUERY = "SELECT datname FROM pg_database WHERE datallowconn ORDER BY 1";

/** pgpool_catalog.insert_lock contains OIDs, which differ between nodes. */
const RELATIONS_QUERY = `
  SELECT CASE relkind WHEN 'S' THEN 'sequence' WHEN 'm' THEN 'materialized view' ELSE 'table' END,
         format('%I.%I', nspname, relname)
  FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
  WHERE relkind IN ('r', 'm', 'S') AND relispopulated AND relpersistence <> 't'
    AND nspname NOT IN ('pg_catalog', 'information_schema', 'pgpool_catalog')
  ORDER BY 2`;

/** A sum of row hashes is independent of row order, and needs no sort. */
const tableQuery = (name: string) => `
  SELECT format('row count %s, checksum %s', count(*),
                left(md5(coalesce(sum(('x' || left(md5(ROW(t.*)::text), 16))::bit(64)::int8), 0)::text), 16))
  FROM ONLY ${name} t`;

const sequenceQuery = (name: string) =>
  `SELECT format('last_value %s, is_called %s', last_value, is_called) FROM ${name}`;

/** Lets a commit in progress reach all nodes. */
const RECHECK_DELAY_MS = 1000;

/** The result is empty only if everything was compared and matches. */
export async function compareNodes(
  deps: ProbeDeps,
  login: InternalLogin,
): Promise<readonly Advice[]> {
  const advice: Advice[] = [];
  const attempt = async (what: string, compare: () => Promise<void>) => {
    try {
      await compare();
    } catch (error) {
      advice.push({
        impact: "data",
        message: `could not compare ${what}: ${reasonOf(error)}`,
        fix: `Check that all nodes are running and that user "${login.user}" can connect to every database, or specify another user with -U.`,
      });
    }
  };
  await attempt("the nodes", async () => {
    const lists = await onEachNode(deps, login, (backend) => queryRows(backend, DATABASES_QUERY));
    for (const database of new Set([...lists.values()].flat().map(([name = ""]) => name))) {
      await attempt(`database "${database}"`, async () => {
        advice.push(...(await compareDatabase(deps, { ...login, database })));
      });
    }
  });
  return advice;
}

async function compareDatabase(deps: ProbeDeps, login: InternalLogin): Promise<readonly Advice[]> {
  const first = await onEachNode(deps, login, (backend) => readContents(backend));
  const suspects = differingObjects(first);
  if (suspects.size === 0) return [];
  await delay(RECHECK_DELAY_MS);
  const second = await onEachNode(deps, login, (backend) => readContents(backend, suspects));
  return describeDifferences(login.database, first, second);
}

async function onEachNode<T>(
  deps: ProbeDeps,
  login: InternalLogin,
  read: (backend: Backend) => Promise<T>,
): Promise<ReadonlyMap<number, T>> {
  const abort = new AbortController();
  const limit = { timeoutMs: 0, signal: abort.signal };
  const nodes = deps.config().backends.filter(isUsed);
  const results = nodes.map(({ id }) =>
    withBackend(deps, id, login, limit, async (backend) => {
      await queryRows(backend, SETTINGS);
      return [id, await read(backend)] as const;
    }).catch((error: unknown) => {
      throw new Error(`backend ${id}: ${reasonOf(error)}`, { cause: error });
    }),
  );
  return new Map(await Promise.all(results).finally(() => abort.abort()));
}

async function readContents(backend: Backend, only?: ReadonlySet<string>): Promise<Contents> {
  const contents = new Map<string, ObjectSummary>();
  for (const [kind, name = ""] of await queryRows(backend, RELATIONS_QUERY)) {
    const object = `${kind} ${name}`;
    if (only?.has(object) === false) continue;
    try {
      const sql = kind === "sequence" ? sequenceQuery(name) : tableQuery(name);
      const [row] = await queryRows(backend, sql);
      contents.set(object, row?.[0] ?? "");
    } catch (error) {
      if (!(error instanceof BackendRefused)) throw error;
      contents.set(object, { error: reasonOf(error) });
    }
  }
  return contents;
}
