/** The kinds of cluster under test, and what each of them guarantees. */

export type Topology = {
  readonly servers: 2 | 3;
  /** `static` is `ANY 1` of all servers. `on` and `strict` are values of `synchronous_mode`. */
  readonly synchronous: "off" | "static" | "on" | "strict";
  readonly fencing: "synchronous" | "command" | "none";
  /** Where a standby finds the WAL that was written in its absence. */
  readonly retention: "slots" | "archive";
  /** Three pgpools elect their leader with the watchdog. The default is two pgpools with etcd. */
  readonly election?: "watchdog";
};

const withWatchdog = (topology: Topology): Topology => ({ ...topology, election: "watchdog" });

const managed: Topology = {
  servers: 3,
  synchronous: "on",
  fencing: "synchronous",
  retention: "slots",
};

export const topologies = {
  managed,
  watchdog: withWatchdog(managed),
  "managed-pair": { ...managed, servers: 2 },
  "watchdog-pair": withWatchdog({ ...managed, servers: 2 }),
  strict: withWatchdog({ ...managed, synchronous: "strict", retention: "archive" }),
  quorum: { ...managed, synchronous: "static" },
  async: { servers: 3, synchronous: "off", fencing: "command", retention: "archive" },
  "async-pair": withWatchdog({
    servers: 2,
    synchronous: "off",
    fencing: "none",
    retention: "slots",
  }),
} as const satisfies Record<string, Topology>;

export type TopologyName = keyof typeof topologies;

export const isSynchronous = ({ synchronous }: Topology): boolean => synchronous !== "off";

export const isManaged = ({ synchronous }: Topology): boolean =>
  synchronous === "on" || synchronous === "strict";

export const commitsAlone = ({ synchronous }: Topology): boolean =>
  synchronous === "off" || synchronous === "on";

export const hasFencing = ({ fencing }: Topology): boolean => fencing !== "none";

export const hasSlots = ({ retention }: Topology): boolean => retention === "slots";

export const hasTwoStandbys = ({ servers }: Topology): boolean => servers === 3;
