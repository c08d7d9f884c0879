/**
 * Finds the rule of pool_hba.conf for a client where nobody must be asked, such as a name server. The rule is
 * remembered, because most clients come from the same addresses with the same names as earlier ones.
 */
import type { HbaRule } from "../../core/auth/hba.ts";
import type { HbaRules } from "../../core/auth/hba_index.ts";
import { type HbaClient, type LocalInterface, matchHba } from "../../core/auth/hba_match.ts";
import type { Conn } from "../transport/conn.ts";

/** A reload makes another object. */
type RuleWorld = {
  /** Undefined when enable_pool_hba is off. */
  readonly hba: HbaRules | "broken" | undefined;
  readonly interfaces: readonly LocalInterface[];
};

/** The facts by which a client's rule is chosen. */
export function hbaClientOf(
  { interfaces }: RuleWorld,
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

const remembered = new WeakMap<RuleWorld, Map<string, HbaRule | undefined>>();
const REMEMBERED_MAX = 1000;

/** Undefined when no rule matches, or when that depends on an answer. */
export function settledRule(world: RuleWorld, client: HbaClient): HbaRule | undefined {
  const { hba } = world;
  if (hba === undefined || hba === "broken") return undefined;
  let rules = remembered.get(world);
  if (rules === undefined) {
    rules = new Map();
    remembered.set(world, rules);
  }
  const { peer, tls, user, database, physicalReplication } = client;
  const from = peer.kind === "unix" ? "" : peer.address;
  const name = `${from}\0${tls}\0${physicalReplication}\0${user}\0${database}`;
  const known = rules.get(name);
  if (known !== undefined || rules.has(name)) return known;
  const { done, value } = matchHba(hba, client).next();
  const rule = done === true && value.kind === "rule" ? value.rule : undefined;
  if (rules.size >= REMEMBERED_MAX) rules.clear();
  rules.set(name, rule);
  return rule;
}
