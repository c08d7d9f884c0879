/**
 * Conditions that the simulated cluster must meet after every step. With a lease all of them always hold.
 * Without one the nodes use the protocol of 4.3.5, in which an old leader continues beside a new one until
 * it notices. A bound here limits that time.
 */

import { type Simulator, VIP_DOWN_MS } from "./simulator.ts";

/**
 * After this time a node that was suspended has checked the clock, and its command has removed the address.
 */
const AFTER_PAUSE_MS = VIP_DOWN_MS + 1500;

export class Invariants {
  readonly #deps: Simulator;
  /** The time for which two nodes may lead or hold the delegate IP at once; 0 with a lease. */
  readonly #overlapMaxMs: number;
  #leadersSince: number | undefined;
  #vipsSince: number | undefined;
  #judged = 0;
  longestOverlapMs = 0;

  constructor(sim: Simulator, overlapMaxMs: number) {
    this.#deps = sim;
    this.#overlapMaxMs = overlapMaxMs;
  }

  /** @throws Error that names the broken condition */
  check(): void {
    const { hosts, time } = this.#deps;
    // The state of a suspended process has no effect until it continues, and its address cannot be removed.
    const awake = hosts.filter(
      ({ node, paused, resumedAt }) =>
        node !== undefined && !paused && (resumedAt === 0 || time.now - resumedAt > AFTER_PAUSE_MS),
    );
    const leaders = awake.filter(
      ({ node, id }) => node?.state === "LEADER" && node.leader === id && node.quorum >= 0,
    );
    const holders = awake.filter(({ vip }) => vip);
    this.#leadersSince = this.#overlap("lead with a quorum", leaders, this.#leadersSince);
    this.#vipsSince = this.#overlap("hold the delegate IP", holders, this.#vipsSince);
    this.#checkFailovers();
    this.#checkRecoveries();
  }

  #overlap(
    what: string,
    who: readonly { readonly id: number }[],
    since: number | undefined,
  ): number | undefined {
    if (who.length < 2) return undefined;
    const from = since ?? this.#deps.time.now;
    const lastedMs = this.#deps.time.now - from;
    this.longestOverlapMs = Math.max(this.longestOverlapMs, lastedMs);
    if (this.#overlapMaxMs === 0 || lastedMs > this.#overlapMaxMs) {
      const names = who.map(({ id }) => `n${id}`).join(" and ");
      throw new Error(`${names} ${what} for ${Math.round(lastedMs)} ms`);
    }
    return from;
  }

  /** No backend may be attached when clients of a node that was told to hold them have written. */
  #checkRecoveries(): void {
    const { recovered } = this.#deps;
    this.#deps.checkWriters();
    for (; this.#recoveries < recovered.length; this.#recoveries++) {
      const { by, writers = [] } = recovered[this.#recoveries] ?? {};
      if (writers.length === 0) continue;
      const names = writers.map((id) => `n${id}`).join(" and ");
      throw new Error(`${names} let clients write while n${by} recovered a backend`);
    }
  }
  #recoveries = 0;

  /** Every failover must follow the rules for votes, and happen once. */
  #checkFailovers(): void {
    const { executions, options } = this.#deps;
    const majority = Math.floor(options.nodes / 2) + 1;
    for (; this.#judged < executions.length; this.#judged++) {
      const created = executions[this.#judged];
      if (created === undefined) break;
      const what = `n${created.host}'s failover of backend ${created.backend}`;
      if (created.quorum < 0) throw new Error(`${what} without a quorum`);
      if (created.voters.length < majority) {
        throw new Error(`${what} with the votes of ${created.voters.join()} alone`);
      }
      const again = executions
        .slice(0, this.#judged)
        .some(
          (each) =>
            each.host === created.host &&
            each.life === created.life &&
            each.leaderSince === created.leaderSince &&
            each.backend === created.backend &&
            each.incident === created.incident,
        );
      if (again) throw new Error(`${what} twice`);
    }
  }
}

/** Undefined when all nodes agree; otherwise the difference. */
export function disagreement(sim: Simulator): string | undefined {
  const leaders = sim.hosts.filter(({ node }) => node?.state === "LEADER");
  const [leader] = leaders;
  if (leaders.length !== 1 || leader?.node === undefined) return `${leaders.length} leaders`;
  const others = sim.hosts.filter((host) => host !== leader);
  for (const { id, node, statuses, quarantined } of others) {
    if (node?.state !== "STANDBY") return `n${id} is ${node?.state ?? "down"}`;
    if (node.leader !== leader.id) return `n${id} follows n${node.leader}`;
    if (!leader.node.standbys.includes(id)) return `n${id} is not counted`;
    const isAlike = statuses.every((status, at) => (status === 3) === (leader.statuses[at] === 3));
    if (!isAlike || quarantined.length > 0) return `n${id} sees other backends`;
  }
  for (const { id, node } of sim.hosts) {
    const stale = node?.remotes.find(
      (each) => each.state !== (each.id === leader.id ? "LEADER" : "STANDBY"),
    );
    if (stale !== undefined) return `n${id} sees n${stale.id} as ${stale.state}`;
  }
  if (leader.node.quorum !== 1) return `quorum ${leader.node.quorum}`;
  if (!leader.vip) return "the delegate IP is nowhere";
  if (others.some(({ vip }) => vip)) return "the delegate IP is in two places";
  return undefined;
}
