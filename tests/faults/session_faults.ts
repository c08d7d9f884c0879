/** Failovers in which a client's session interferes with replication. */
import {
  cancelRequest,
  type Postgres,
  pause,
  RawClient,
  superuser,
} from "../cluster/harness/harness.ts";
import {
  type Fault,
  type FaultContext,
  killPrimary,
  partition,
  untilPromoted,
  untilReplaced,
} from "./actions.ts";
import { poll } from "./inspection.ts";
import { commitsAlone, type Topology } from "./topologies.ts";

/** With `synchronous_mode = on`, the commit would complete once the standbys are removed. */
const requiresStandby = (topology: Topology) => !commitsAlone(topology);

export const sessionFaults = {
  "block-replay-kill-primary": {
    failsPrimary: true,
    async inject(context) {
      const { cluster, primary, standbys, rng } = context;
      // The first standby wins a tie.
      const blocked = standbys.slice(0, 1 + rng(standbys.length));
      const sessions = await Promise.all(blocked.map(lockReportTable));
      try {
        await primary.sql("TRUNCATE report", "postgres");
        for (const standby of blocked)
          await untilFound(standby, "pg_locks WHERE NOT granted", "a recovery conflict");
        await primary.kill();
        // A standby that is still blocked cannot follow, and commits may need it.
        await (commitsAlone(cluster.topology)
          ? untilReplaced(context)
          : untilPromoted(...standbys));
      } finally {
        for (const session of sessions) session.destroy();
      }
    },
  },
  "cancel-commit-kill-primary": {
    requires: requiresStandby,
    inject: (context) => interruptCommit(context, "cancel"),
  },
  "disconnect-in-commit-kill-primary": {
    requires: requiresStandby,
    inject: (context) => interruptCommit(context, "disconnect"),
  },
} as const satisfies Record<string, Fault>;

async function lockReportTable({ socketPath: path }: Postgres): Promise<RawClient> {
  const session = await RawClient.login({ path }, { user: superuser });
  await session.rows("BEGIN; TABLE report");
  return session;
}

const untilFound = (server: Postgres, rows: string, what: string): Promise<void> =>
  poll(async () => {
    if ((await server.value(`SELECT 1 FROM ${rows}`, "postgres")) === null)
      throw new Error("found none");
  }, what);

/** PostgreSQL makes a commit visible if its wait for a standby is canceled. */
async function interruptCommit(context: FaultContext, how: "cancel" | "disconnect"): Promise<void> {
  const { workload, pgpool, primary, standbys } = context;
  const client = await RawClient.connect(pgpool.tcp, 60_000);
  try {
    const { key } = await client.login({ user: superuser, parameters: { application_name: how } });
    if (key === undefined) throw new Error("the login failed");
    await partition(context, [primary], standbys);
    workload.write(client).catch(() => {}); // only an acknowledgment matters
    await untilFound(
      primary,
      `pg_stat_activity WHERE application_name = '${how}' AND wait_event = 'SyncRep'`,
      "the commit to wait",
    );
    if (how === "disconnect") client.destroy();
    else {
      const connection = await RawClient.connect(pgpool.tcp);
      connection.send(cancelRequest(key.pid, key.secret));
      await connection.closed();
    }
    await pause(3000); // lets the readers see the row
    await killPrimary(context);
  } finally {
    client.destroy();
  }
}
