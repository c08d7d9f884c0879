/** For the pgpools, a node's address leads to another server, as after a change in DNS or of a Service. */
import { type Postgres, pause, Scope } from "../cluster/harness/harness.ts";
import {
  type Fault,
  type FaultContext,
  pauseAroundTimeouts,
  pauseBeyondTimeouts,
  pick,
  untilReplaced,
} from "./actions.ts";
import { createForeignServers } from "./cluster.ts";

/** Longer than pgpool needs to send reads to the server. */
const MIN_DURATION_MS = 3000;

export const addressFaults = {
  "move-standby-address": {
    async inject(context) {
      const { cluster, standby, rng } = context;
      const others = cluster.servers.filter((server) => server !== standby);
      await moveStandby(context, pick(others, rng));
    },
  },
  "move-standby-address-to-other-cluster": {
    inject: (context) => withOtherCluster(context, (server) => moveStandby(context, server)),
  },
  "move-primary-address-to-other-cluster": {
    inject: (context) =>
      withOtherCluster(context, async (server) => {
        await move(context, context.primary, server);
        // The real primary keeps running, and only its standbys can fence it.
        const isFenced = context.cluster.topology.fencing === "synchronous";
        await (isFenced ? untilReplaced(context) : pauseBeyondTimeouts(context));
      }),
  },
} as const satisfies Record<string, Fault>;

async function moveStandby(context: FaultContext, to: Postgres): Promise<void> {
  await move(context, context.standby, to);
  await pause(MIN_DURATION_MS);
  await pauseAroundTimeouts(context);
}

async function move({ cluster, log }: FaultContext, from: Postgres, to: Postgres): Promise<void> {
  log(`${from.host}:${from.port} leads to ${to.host}:${to.port}`);
  const hosts = cluster.pgpools.map(({ host }) => host);
  await cluster.network.redirect(hosts, from, to);
}

/** Passes its primary or its standby to `body`. */
async function withOtherCluster(
  { cluster, primary, rng }: FaultContext,
  body: (server: Postgres) => Promise<void>,
): Promise<void> {
  await using scope = new Scope();
  const servers = await createForeignServers(scope, cluster, primary);
  await body(pick(servers, rng));
  await cluster.network.unfilter();
  const rows = await servers[0]?.value("SELECT count(*) FROM writes", "postgres");
  if (rows !== "0") throw new Error(`${rows} rows were written to another cluster`);
}
