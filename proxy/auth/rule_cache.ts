/**
 * Caches pool_hba.conf matches that need no DNS or role lookup, since most clients repeat the same
 * address, user and database.
 */
import type { HbaRule } from "../../core/auth/hba.ts";
import type { HbaRules } from "../../core/auth/hba_index.ts";
import { type HbaClient, type LocalInterface, matchHba } from "../../core/auth/hba_match.ts";
import type { Conn } from "../transport/conn.ts";
import { GenerationalCache } from "../util/generational_cache.ts";

/** A reload creates a new object, which invalidates the cache. */
type RuleDeps = {
  /** Undefined when enable_pool_hba is off. */
  readonly hba: HbaRules | "broken" | undefined;
  readonly interfaces: readonly LocalInterface[];
};

/** The client attributes used for rule matching. */
export function hbaClientOf(
  { interfaces }: RuleDeps,
  {
    user,
    database,
    physicalReplication,
  }: Pick<HbaClient, "user" | "database" | "physicalReplication">,
  { peer, tls }: Pick<Conn, "peer" | "tls">,
): HbaClient {
  const from = peer.kind === "unix" ? peer : ({ kind: "tcp", address: peer.host } as const);
  return { peer: from, tls: tls !== undefined, user, database, physicalReplication, interfaces };
}

/** Null stands for no rule. */
const ruleCache = new WeakMap<RuleDeps, GenerationalCache<HbaRule | null>>();
const CACHE_SIZE_MAX = 1000;

/** Undefined if no rule matches or matching needs a lookup. */
export function cachedRule(deps: RuleDeps, client: HbaClient): HbaRule | undefined {
  const { hba } = deps;
  if (hba === undefined || hba === "broken") return undefined;
  let rules = ruleCache.get(deps);
  if (rules === undefined) {
    rules = new GenerationalCache({ countMax: CACHE_SIZE_MAX });
    ruleCache.set(deps, rules);
  }
  const { peer, tls, user, database, physicalReplication } = client;
  const from = peer.kind === "unix" ? "" : peer.address;
  const key = `${from}\0${tls}\0${physicalReplication}\0${user}\0${database}`;
  const cached = rules.get(key);
  if (cached !== undefined) return cached ?? undefined;
  const { done, value } = matchHba(hba, client).next();
  const rule = done === true && value.kind === "rule" ? value.rule : undefined;
  rules.set(key, rule ?? null);
  return rule;
}
