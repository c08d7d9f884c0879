/** Parses the response of Patroni's `GET /cluster`. */
import { z } from "zod";
import type { Member } from "../../base/members.ts";

const responseSchema = z.object({
  members: z.array(
    z.object({
      name: z.string(),
      role: z.string(),
      state: z.string().nullish(),
      timeline: z.number().nullish(),
      /** Tags are free-form YAML values, which Patroni tests for truthiness. */
      tags: z.object({ noloadbalance: z.unknown().optional() }).nullish(),
      /** Patroni leaves out host and port while the server has never run. */
      host: z.string().min(1).optional(),
      port: z.coerce.number().int().min(1).max(65535).optional(),
      /** Lag in bytes, or a string such as "unknown". */
      lag: z.union([z.number(), z.string()]).optional(),
    }),
  ),
  pause: z.boolean().optional(),
});

type PatroniMember = z.infer<typeof responseSchema>["members"][number];

const RUNNING_STATES = ["running", "streaming", "in archive recovery"];

/** Why a replica must not serve reads, if there is a reason. */
function exclusionOf(
  { tags, state, timeline }: PatroniMember,
  leader: PatroniMember | undefined,
): string | undefined {
  if (tags?.noloadbalance) return "Patroni reports the noloadbalance tag";
  if (state && !RUNNING_STATES.includes(state)) return `Patroni reports the state "${state}"`;
  if (timeline && leader?.timeline && timeline !== leader.timeline) {
    return `Patroni reports timeline ${timeline}, but the leader is on timeline ${leader.timeline}`;
  }
  return undefined;
}

/** The cluster as reported by Patroni or DNS. */
export type Topology = {
  readonly members: readonly Member[];
  /**
   * The name of the member that is or becomes the primary; undefined when there is none or it is unknown.
   */
  readonly leader?: string | undefined;
  /** The replication lag in bytes, by the member's name. */
  readonly lags?: ReadonlyMap<string, number>;
  /** The reason for each member that is excluded from load balancing, by name. */
  readonly exclusions?: ReadonlyMap<string, string>;
  /** Patroni is in maintenance mode, so automatic failover is off. */
  readonly isPaused?: boolean;
};

/** @throws Error if the response is invalid */
export function parsePatroniCluster(text: string): Topology {
  const { data, error } = responseSchema.safeParse(JSON.parse(text));
  if (data === undefined) {
    throw new Error(`invalid Patroni response: ${z.prettifyError(error)}`);
  }
  const lags = data.members.flatMap(({ name, lag }) =>
    typeof lag === "number" ? [[name, lag] as const] : [],
  );
  const leader = data.members.find(({ role }) => role === "leader" || role === "master");
  const exclusions = data.members.flatMap((member) => {
    const reason = member === leader ? undefined : exclusionOf(member, leader);
    return reason === undefined ? [] : [[member.name, reason] as const];
  });
  return {
    members: data.members.flatMap(({ name, host, port }) =>
      host === undefined || port === undefined ? [] : [{ name, host, port }],
    ),
    leader: leader?.name,
    exclusions: new Map(exclusions),
    lags: new Map(lags),
    isPaused: data.pause === true,
  };
}
