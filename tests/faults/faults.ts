/** The kinds of fault. Those of processes and the network are defined here. */
import { pause } from "../cluster/harness/harness.ts";
import {
  type Fault,
  isolate,
  killLeaderAfter,
  killPrimary,
  partition,
  pauseAroundTimeouts,
  pauseBeyondTimeouts,
  pick,
  recycleWal,
  requestSwitchover,
  restart,
  switchOver,
  untilExcluded,
  untilPromoted,
  untilReplaced,
  untilReplacedOrReachable,
  whilePaused,
} from "./actions.ts";
import { addressFaults } from "./address_faults.ts";
import { crashFaults } from "./crash_faults.ts";
import { startUnlessFenced } from "./fence.ts";
import { poll, requireStandbys } from "./inspection.ts";
import { operatorFaults } from "./operator_faults.ts";
import { passwordFaults } from "./password_faults.ts";
import { rejoin, repair } from "./repair.ts";
import { sessionFaults } from "./session_faults.ts";
import {
  commitsAlone,
  hasFencing,
  hasSlots,
  hasTwoStandbys,
  isManaged,
  isSynchronous,
} from "./topologies.ts";

const singleFaults = {
  "kill-primary": {
    failsPrimary: true,
    async inject(context) {
      await killPrimary(context);
      // It returns as a primary, as after a reboot. Its commits must block.
      if (isSynchronous(context.cluster.topology)) await context.primary.start();
    },
  },
  "kill-standby": {
    async inject({ primary, standby, rng }) {
      await standby.kill();
      await pause(rng(3000));
      await recycleWal(primary);
    },
  },
  "kill-pgpool": { inject: ({ pgpool }) => pgpool.kill() },
  "restart-primary": {
    // Without fencing, a primary that starts during a promotion accepts direct writes.
    requires: hasFencing,
    failsPrimary: true,
    inject: ({ primary, rng }) => restart(primary, rng),
  },
  "restart-standby": { inject: ({ standby, rng }) => restart(standby, rng) },
  "black-hole-primary": {
    failsPrimary: true,
    async inject(context) {
      await isolate(context, [context.primary]);
      await untilReplacedOrReachable(context);
    },
  },
  "black-hole-standby": {
    async inject(context) {
      await isolate(context, [context.standby]);
      await pauseAroundTimeouts(context);
    },
  },
  "black-hole-pgpool": {
    async inject(context) {
      await isolate(context, [context.pgpool]);
      await pauseAroundTimeouts(context);
    },
  },
  // The standbys keep streaming, so the primary acknowledges direct writes until it is fenced.
  "partition-primary-from-pgpools": {
    failsPrimary: true,
    async inject(context) {
      await partition(context, [context.primary], context.cluster.pgpools);
      await untilReplacedOrReachable(context);
    },
  },
  "partition-primary-with-pgpool": {
    failsPrimary: true,
    async inject(context) {
      await isolate(context, [context.primary, context.pgpool]);
      await untilReplacedOrReachable(context);
    },
  },
  "partition-primary-with-standby": {
    requires: isSynchronous,
    async inject(context) {
      const { cluster, primary, standby, otherStandby, log } = context;
      // Otherwise that standby alone can acknowledge commits, so no promotion is safe.
      const isPromotable = isManaged(cluster.topology) && hasTwoStandbys(cluster.topology);
      await isolate(context, [primary, standby]);
      await (isPromotable ? untilPromoted(otherStandby) : pauseBeyondTimeouts(context));
      await cluster.network.unfilter();
      // The standby received the old primary's unacknowledged WAL, so both have diverged.
      if (isPromotable) for (const server of [primary, standby]) await rejoin(cluster, server, log);
    },
  },
  "pause-primary": {
    // The harness's fence_command cannot stop a paused server.
    requires: ({ fencing }) => fencing !== "command",
    inject: (context) =>
      whilePaused(context.primary, () =>
        hasFencing(context.cluster.topology)
          ? untilReplaced(context)
          : pauseBeyondTimeouts(context),
      ),
  },
  "pause-standby": {
    inject: (context) => whilePaused(context.standby, () => pauseAroundTimeouts(context)),
  },
  "pause-leader": {
    inject: (context) => whilePaused(context.leader, () => pauseAroundTimeouts(context)),
  },
  "lag-replay": {
    async inject({ workload, standby, rng }) {
      await standby.sql("SELECT pg_wal_replay_pause()", "postgres");
      await pause(1000 + rng(1000));
      await workload.untilAllSucceed();
      await standby.sql("SELECT pg_wal_replay_resume() WHERE pg_is_in_recovery()", "postgres");
    },
  },
} as const satisfies Record<string, Fault>;

const maintenance = {
  switchover: { inject: switchOver },
  "rolling-restart": {
    async inject(context) {
      const { cluster, workload, primary, standbys, log } = context;
      for (const member of [...standbys, primary, ...cluster.pgpools]) {
        if (member === primary) await switchOver(context);
        await member.stop();
        await workload.untilWritable();
        await member.start();
        await repair(cluster, log);
      }
    },
  },
  // The absent standby returns to a stopped upstream, and commits may depend on it.
  "switchover-without-standby": {
    requires: hasTwoStandbys,
    async inject(context) {
      const { cluster, primary, standby, otherStandby } = context;
      await otherStandby.stop();
      await untilExcluded(context, otherStandby);
      await switchOver(context);
      await recycleWal(standby);
      await primary.stop();
      await otherStandby.start();
      await poll(() => requireStandbys(cluster, standby, [otherStandby]), "the standby to follow");
    },
  },
} as const satisfies Record<string, Fault>;

/** A second fault occurs before the first is repaired. */
const doubleFaults = {
  "lag-one-standby-kill-primary": {
    requires: hasTwoStandbys,
    failsPrimary: true,
    async inject(context) {
      await partition(context, [context.primary], [context.standby]);
      await pause(500 + context.rng(1000));
      await killPrimary(context);
    },
  },
  "lag-all-standbys-kill-primary": {
    failsPrimary: true,
    async inject(context) {
      await partition(context, [context.primary], context.standbys);
      await pause(500 + context.rng(1000));
      await killPrimary(context);
    },
  },
  "exceed-lag-limit-kill-primary": {
    // With an archive the standbys would catch up despite the partition.
    requires: (topology) => !isSynchronous(topology) && hasSlots(topology),
    failsPrimary: true,
    async inject(context) {
      const { primary, standbys } = context;
      await partition(context, [primary], standbys);
      await recycleWal(primary);
      await pause(3000); // the limit applies to a position that pgpool samples every second
      await primary.kill();
      await pauseBeyondTimeouts(context);
      await startUnlessFenced(primary);
    },
  },
  // The only survivor lacks acknowledged commits, which a new leader must know too.
  "kill-all-but-stale-standby": {
    requires: isSynchronous,
    async inject(context) {
      const { cluster, workload, primary, standbys, standby, leader, rng } = context;
      const others = [primary, ...standbys.filter((server) => server !== standby)];
      await partition(context, others, [standby]);
      await workload.untilWritable();
      await pause(rng(2) * rng(10_000)); // before or after pgpool notices
      await Promise.all([...others, ...(rng(2) === 0 ? [leader] : [])].map((each) => each.kill()));
      await cluster.network.unfilter();
      await pauseBeyondTimeouts(context);
      for (const server of others) await server.start();
    },
  },
  // As after a power failure, from which the primary does not return.
  "kill-all-servers": {
    requires: isSynchronous,
    async inject(context) {
      const { primary, standbys } = context;
      await Promise.all([primary, ...standbys].map((server) => server.kill()));
      await pauseAroundTimeouts(context);
      for (const standby of standbys) await standby.start();
      await untilReplaced(context);
    },
  },
  "kill-both-standbys": {
    requires: hasTwoStandbys,
    async inject(context) {
      const { cluster, workload, standby, otherStandby, rng } = context;
      await standby.kill();
      await pause(rng(4000));
      await otherStandby.kill();
      if (commitsAlone(cluster.topology)) return;
      const since = performance.now();
      await pauseBeyondTimeouts(context);
      if (workload.writes.some(({ sentAt }) => sentAt > since))
        throw new Error("a commit was acknowledged without a standby");
      await standby.start();
    },
  },
  "kill-standby-then-primary": {
    requires: hasTwoStandbys,
    failsPrimary: true,
    async inject(context) {
      const { cluster, primary, standby, otherStandby } = context;
      await standby.kill();
      await untilExcluded(context, standby);
      await primary.kill();
      // With a static list, only the absent standby can show that it has no other commits.
      if (cluster.topology.synchronous === "static") await pauseAroundTimeouts(context);
      else await untilPromoted(otherStandby);
      if (!commitsAlone(cluster.topology)) await standby.start();
      await untilReplaced(context);
    },
  },
  "kill-primary-then-successor": {
    requires: (topology) => hasTwoStandbys(topology) && commitsAlone(topology),
    failsPrimary: true,
    async inject(context) {
      const { cluster, primary, standbys, standby, otherStandby } = context;
      await killPrimary(context);
      const successor = (await standby.isInRecovery()) ? otherStandby : standby;
      const rest = standbys.filter((server) => server !== successor);
      await poll(() => requireStandbys(cluster, successor, rest), "the standby to follow");
      await untilExcluded({ ...context, primary: successor }, primary);
      await killPrimary({ ...context, primary: successor });
    },
  },
  // As if they shared a host.
  "kill-pgpool-with-primary": {
    failsPrimary: true,
    async inject(context) {
      await Promise.all([context.pgpool.kill(), killPrimary(context)]);
    },
  },
  // The leader resumes with an outdated view of the cluster.
  "pause-leader-kill-primary": {
    failsPrimary: true,
    inject: (context) => whilePaused(context.leader, () => killPrimary(context)),
  },
  "kill-pgpool-in-failover": {
    failsPrimary: true,
    async inject(context) {
      const { cluster, primary, rng } = context;
      const isSilent = rng(2) === 0 && hasFencing(cluster.topology);
      const step = pick(
        [/Starting degeneration/, /disconnecting node|promoting node/, /promoting node/],
        rng,
      );
      await Promise.all([
        killLeaderAfter(context, step),
        isSilent ? isolate(context, [primary]) : primary.kill(),
      ]);
      await untilReplaced(context);
    },
  },
  "kill-pgpool-in-switchover": {
    async inject(context) {
      const step = pick([/Starting switchover/, /restarting node/, /promoting node/], context.rng);
      await Promise.all([killLeaderAfter(context, step), requestSwitchover(context)]);
    },
  },
} as const satisfies Record<string, Fault>;

export const faults = {
  ...singleFaults,
  ...maintenance,
  ...doubleFaults,
  ...operatorFaults,
  ...sessionFaults,
  ...crashFaults,
  ...passwordFaults,
  ...addressFaults,
};

export type FaultKind = keyof typeof faults;
