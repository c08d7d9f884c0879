/** `pgpool move finish` ends the replication in either direction. The unused cluster stays fenced. */

import { isWritable } from "../../core/move/phase.ts";
import { MoveFailed, withHint } from "./errors.ts";
import { removeFence } from "./fence.ts";
import { readState } from "./inventory.ts";
import type { Job } from "./job.ts";
import { stopReplication, unpublish } from "./replication.ts";
import type { Endpoint, Session } from "./session.ts";

type Cluster = { readonly sessions: readonly Session[]; readonly isWritable: boolean };

export async function finish(job: Job): Promise<string> {
  const { source, target, warn } = job.options;
  const clusters: Cluster[] = [];
  for (const endpoint of [source, target]) {
    // The slots of a lost cluster's subscriptions must still be dropped, because they retain WAL.
    const isReachable = await job.session(endpoint).then(
      () => true,
      (error: Error) => {
        job.signal.throwIfAborted();
        warn(`WARNING:  ${error.message}`);
        return false;
      },
    );
    if (isReachable) clusters.push(await openCluster(job, endpoint));
  }
  if (!clusters.some((cluster) => cluster.isWritable)) {
    throw new MoveFailed("no cluster that accepts writes was found", {
      hint: 'After an interrupted switch, run "pgpool move switch" again.',
    });
  }
  const sessions = clusters.flatMap((cluster) => cluster.sessions);
  try {
    for (const cluster of clusters)
      if (!cluster.isWritable)
        for (const session of cluster.sessions) await session.commitLocally();
    for (const session of sessions) {
      const peer = sessions.find(
        (other) => other !== session && other.database === session.database,
      );
      await stopReplication(session, peer);
    }
    for (const session of sessions) await unpublish(session);
    for (const cluster of clusters)
      if (cluster.isWritable) for (const session of cluster.sessions) await removeFence(session);
  } catch (error) {
    throw withHint(error, "Clients are not affected. Run this command again.");
  }
  return clusters.length === 2
    ? "replication has ended"
    : "replication has ended; run this command again if the other cluster returns";
}

async function openCluster(job: Job, endpoint: Endpoint): Promise<Cluster> {
  const sessions: Session[] = [];
  for (const name of await job.databasesOf(endpoint))
    sessions.push(await job.session(endpoint, name));
  for (const session of sessions) await session.lock();
  return { sessions, isWritable: isWritable(await Promise.all(sessions.map(readState))) };
}
