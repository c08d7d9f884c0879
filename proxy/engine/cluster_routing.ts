/** What the routers of one cluster's sessions share: rules, cached routes and recent writes. */

import type { Clock, Log, Random } from "../../core/base/ports.ts";
import type { ClusterState } from "../../core/base/state.ts";
import { isLive } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import type { RelationCache } from "../catalog/lookups/relcache.ts";
import type { StatementParser } from "../parser/parser.ts";
import { RecentWrites } from "../routing/recent_writes.ts";
import { type RoutingRules, routingRules } from "../routing/rules.ts";
import { SharedFastPathCache } from "../session/forwarding/fast_path/fast_path_cache.ts";
import { SharedRouteCaches } from "../session/router/route_cache.ts";
import type { RoutingEngine } from "../session/router/router.ts";

interface RoutingProcess {
  readonly parser: StatementParser;
  readonly random: Random;
  readonly clock: Clock;
  readonly coarseNow: number;
  readonly log: Log;
  readonly redact: (sql: string) => string;
}

type RoutingOptions = Pick<RoutingEngine, "state" | "relcache" | "nodeOfPid"> & {
  readonly config: Config;
  readonly compareSettings: (names: readonly string[]) => void;
};

export class ClusterRouting implements RoutingEngine {
  state: ClusterState;
  rules: RoutingRules;
  readonly writes: RecentWrites;
  /** Undefined unless enable_shared_relcache is on. */
  readonly sharedRoutes: SharedRouteCaches | undefined;
  readonly commonRequests = new SharedFastPathCache();
  readonly relcache: RelationCache;
  readonly parser: StatementParser;
  readonly random: Random;
  readonly nodeOfPid: RoutingEngine["nodeOfPid"];
  readonly redact: (sql: string) => string;
  readonly #process: RoutingProcess;
  readonly #compareSettings: RoutingOptions["compareSettings"];
  /** Since the last change of the state, which a new control plane also makes. */
  readonly #requestedSettings = new Set<string>();

  constructor(process: RoutingProcess, options: RoutingOptions) {
    const { config, state, relcache, nodeOfPid } = options;
    this.#compareSettings = options.compareSettings;
    this.#process = process;
    this.parser = process.parser;
    this.random = process.random;
    this.redact = process.redact;
    this.state = state;
    this.relcache = relcache;
    this.nodeOfPid = nodeOfPid;
    this.rules = routingRules(config);
    this.sharedRoutes = config.enable_shared_relcache ? new SharedRouteCaches() : undefined;
    this.writes = new RecentWrites({
      clock: process.clock,
      sizeMax: config.track_table_mutation_table_size,
      params: config,
    });
  }

  get coarseNow(): number {
    return this.#process.coarseNow;
  }

  publish(state: ClusterState): void {
    this.state = state;
    this.#requestedSettings.clear();
    this.writes.recordDelay(longestDelayMs(state));
  }

  compareSettings(names: readonly string[]): void {
    const requested = this.#requestedSettings;
    if (names.every((name) => requested.has(name))) return;
    for (const name of names) requested.add(name);
    this.#compareSettings(names);
  }

  reconfigure(config: Config): void {
    this.rules = routingRules(config);
    this.writes.configure(config);
  }

  /** Recent writes are unknown. */
  startCold({ track_table_mutation_cold_start_duration: duration }: Config): void {
    this.writes.startCold();
    if (!this.rules.tracksWrites || duration === 0) return;
    this.#process.log.write("LOG", `track_table_mutation: global cold start for ${duration} ms`);
  }
}

/** The maximum replication delay of live standbys that measure it by time. */
function longestDelayMs(state: ClusterState): number {
  let longest = 0;
  for (const node of state.nodes) {
    if (isLive(node) && node.delayByTime && node.delay > longest) longest = node.delay;
  }
  return longest / 1000;
}
