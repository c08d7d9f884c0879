/**
 * Closes idle connections while a server, a role or a database is at its connection limit. Asking the
 * server covers every competitor alike: peers, other workers, and programs that connect directly.
 */
import { BackendRefused } from "../../../../core/auth/client.ts";
import type { NodeId } from "../../../../core/base/state.ts";
import { idlestPool, isLastOfClients, type OwnedPool } from "./idle_eviction.ts";

/** Connections that are idle for less are in use. */
const MIN_IDLE_MS = 2000;
/** The part of a limit that is kept free. */
const HEADROOM = 0.1;
/** Checks are frequent above this part of a limit. */
const NEARLY_FULL = 0.8;
const NEARLY_FULL_INTERVAL_MS = 900;
const INTERVAL_MS = 15_000;
/** For a server that cannot run the check. */
const UNSUPPORTED_INTERVAL_MS = 600_000;

/**
 * The limits that are nearly reached. Only authenticated sessions have a role and a database, so
 * connections without credentials do not count. backend_type is hidden for other roles.
 */
export const USAGE_SQL = `WITH sessions AS (SELECT usesysid, datid FROM pg_stat_get_activity(NULL)
    WHERE usesysid IS NOT NULL AND datid IS NOT NULL
      AND coalesce(backend_type, 'client backend') = 'client backend')
  SELECT string_agg(concat_ws(' ', scope, id, allowed, used), ',') FROM (
    SELECT 'server', 0::oid, current_setting('max_connections')::int
        - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true)::int, 0), count(*) FROM sessions
    UNION ALL SELECT 'role', oid, rolconnlimit, count(*) FROM sessions JOIN pg_roles ON oid = usesysid
      WHERE rolconnlimit >= 0 AND NOT rolsuper GROUP BY 2, 3
    UNION ALL SELECT 'database', datid, datconnlimit, count(*) FROM sessions JOIN pg_database d ON d.oid = datid
      WHERE datconnlimit >= 0 GROUP BY 2, 3
  ) AS limits (scope, id, allowed, used) WHERE used >= allowed * ${NEARLY_FULL}`;

/** `id` is the OID of the role or database. */
type LimitUsage = {
  readonly scope: string;
  readonly id: string;
  readonly allowed: number;
  readonly used: number;
};

type HeadroomDeps = {
  clock(): number;
  /** The pools that may query this node. */
  poolsOn(node: NodeId): readonly OwnedPool[];
  /** Runs the query on an idle connection of one of them. Undefined if there is none. */
  query(node: NodeId, sql: string): Promise<string | BackendRefused | undefined>;
};

type Schedule = { readonly checkedAt: number; readonly intervalMs: number };

const unchecked: Schedule = { checkedAt: Number.NEGATIVE_INFINITY, intervalMs: INTERVAL_MS };

export class ServerHeadroom {
  readonly #deps: HeadroomDeps;
  readonly #schedules = new Map<NodeId, Schedule | "checking">();

  constructor(deps: HeadroomDeps) {
    this.#deps = deps;
  }

  /** Called once a second. */
  tick(node: NodeId): void {
    const schedule = this.#schedules.get(node) ?? unchecked;
    if (schedule === "checking" || !this.#isDue(node, schedule)) return;
    const checkedAt = this.#deps.clock();
    this.#schedules.set(node, "checking");
    void this.#check(node)
      .catch(() => NEARLY_FULL_INTERVAL_MS) // the pool has dropped the connection
      .then((intervalMs) => this.#schedules.set(node, { checkedAt, intervalMs }));
  }

  #isDue(node: NodeId, { checkedAt, intervalMs }: Schedule): boolean {
    const now = this.#deps.clock();
    let [openCount, hasIdle, hasGrown] = [0, false, false];
    for (const { pool } of this.#deps.poolsOn(node)) {
      openCount += pool.connections.openCount;
      hasIdle ||= now - (pool.closer.idleSince ?? now) >= MIN_IDLE_MS;
      hasGrown ||= (pool.connections.newest?.openedAt ?? checkedAt) > checkedAt;
    }
    if (openCount < 2 || !hasIdle) return false;
    return now - checkedAt >= intervalMs || (hasGrown && intervalMs === INTERVAL_MS);
  }

  /** Resolves to the interval until the next check. */
  async #check(node: NodeId): Promise<number> {
    const result = await this.#deps.query(node, USAGE_SQL);
    if (result instanceof BackendRefused)
      return /^(42|0A)/.test(result.code ?? "") ? UNSUPPORTED_INTERVAL_MS : INTERVAL_MS;
    if (!result) return INTERVAL_MS;
    const pools = this.#deps.poolsOn(node);
    for (const limit of parseUsage(result)) closeIdle(limit, pools, this.#deps.clock());
    return NEARLY_FULL_INTERVAL_MS;
  }
}

const parseUsage = (text: string): readonly LimitUsage[] =>
  text.split(",").map((row) => {
    const [scope = "", id = "", allowed, used] = row.split(" ");
    return { scope, id, allowed: Number(allowed), used: Number(used) };
  });

function closeIdle(limit: LimitUsage, all: readonly OwnedPool[], now: number): void {
  const pools = all.filter((each) => countsToward(limit, each));
  const own = pools.reduce((sum, { pool }) => sum + pool.connections.openCount, 0);
  const { spare, needed } = releaseCounts(limit, own);
  for (let closed = 0; closed < spare; closed++) {
    const mayShrink = (each: OwnedPool) =>
      !each.pool.growth.wouldRefill && (closed < needed || !isLastOfClients(each));
    const candidates = pools.filter(mayShrink);
    const unused = closed < needed ? candidates.filter((each) => each.pools.clientCount === 0) : [];
    const pool = idlestPool(unused, now) ?? idlestPool(candidates, now - MIN_IDLE_MS);
    if (pool === undefined) return;
    pool.closer.closeOneIdle();
  }
}

function countsToward({ scope, id }: LimitUsage, { pool }: OwnedPool): boolean {
  const info = pool.connections.newest?.loginInfo;
  return scope === "server" || (scope === "role" ? info?.role : info?.database) === id;
}

/**
 * How many of `own` connections to close: `needed` for one login, and `spare` for the whole headroom.
 * One always remains, so that pgpool's clients are served even if others take all that becomes free.
 */
export function releaseCounts(
  { allowed, used }: Pick<LimitUsage, "allowed" | "used">,
  own: number,
): { readonly needed: number; readonly spare: number } {
  const needed = Math.max(0, used - allowed + 1);
  // The limit was lowered, or others exceed it: what is closed could not be opened again.
  if (needed >= own) return { needed: 0, spare: 0 };
  const headroom = Math.max(1, Math.floor(allowed * HEADROOM));
  return { needed, spare: Math.max(0, Math.min(used - allowed + headroom, own - 1)) };
}
