/** Restricts the clients of a pool with a `target` to the primary or to one standby. */
import { BackendUnavailable, NotAccepting } from "../../../core/base/errors.ts";
import { isLive, type NodeId } from "../../../core/base/state.ts";
import { isHotStandby, standbyView } from "../../../core/failover/servers/standby_target.ts";
import type { StartupRequest } from "../../auth/startup.ts";
import { isLagging } from "../../routing/balance.ts";
import { type RoutingRules, routingRules } from "../../routing/rules.ts";
import type { RoutingEngine } from "../../session/router/router.ts";
import type { EngineServices } from "../engine_services.ts";

/**
 * For `target=standby`, selects the client's standby by weight. Those that would get no load-balanced
 * reads, and slow ones, are used only if there is no other.
 */
export function withStandby(request: StartupRequest, engine: EngineServices): StartupRequest {
  if (request.pool.target !== "standby") return request;
  const { state, slowStandbys } = engine;
  const { rules } = engine.routing;
  const standbys = state.nodes.filter(
    (node) => isLive(node) && !node.noLoadBalance && isHotStandby(state, node.id),
  );
  const preferred = standbys.filter(
    ({ id, weight }) => weight > 0 && !isLagging(state, rules, id) && !slowStandbys.isSlow(id),
  );
  let ticket = engine.process.random() * preferred.reduce((sum, { weight }) => sum + weight, 0);
  for (const { id, weight } of preferred) {
    ticket -= weight;
    if (ticket < 0) return { ...request, standby: id };
  }
  const verified = standbys.filter(({ isUnverified }) => !isUnverified);
  const candidates = verified.length > 0 ? verified : standbys;
  const fallback = candidates[Math.floor(engine.process.random() * candidates.length)];
  if (fallback !== undefined) return { ...request, standby: fallback.id };
  throw new NotAccepting(`no standby is available for database "${request.pool.name}"`, {
    detail: "A database with target=standby never uses the primary.",
  });
}

export const standbyLost = (node: NodeId): BackendUnavailable =>
  new BackendUnavailable(`terminating connection because standby ${node} was lost or promoted`, {
    sqlstate: "57P01",
    hint: "Connect again.",
  });

const unbalancedRules = new WeakMap<RoutingRules, RoutingRules>();

/** Disables load balancing if the pool has a target. */
export function rulesFor({ pool }: StartupRequest, rules: RoutingRules): RoutingRules {
  if (pool.target === "any") return rules;
  let unbalanced = unbalancedRules.get(rules);
  if (unbalanced === undefined) {
    unbalanced = {
      ...routingRules({ ...rules.params, load_balance_mode: false }),
      unbalancedReason: "target_primary",
    };
    unbalancedRules.set(rules, unbalanced);
  }
  return unbalanced;
}

/** Omits `sharedRoutes` for a pool with a target, since other pools route differently. */
export function routingEngineFor(request: StartupRequest, engine: EngineServices): RoutingEngine {
  if (request.pool.target === "any") return engine.routing;
  const { parser, relcache, writes, random } = engine.routing;
  return {
    ...{ parser, relcache, writes, random },
    get state() {
      return standbyView(engine.state, request.standby);
    },
    get rules() {
      return rulesFor(request, engine.routing.rules);
    },
    get coarseNow() {
      return engine.process.coarseNow;
    },
    nodeOfPid: () => undefined,
    redact: (sql) => engine.process.redact(sql),
  };
}
