/** Executes an admin command on one database or all. */

import { setTimeout as delay } from "node:timers/promises";
import { printableLine } from "../../core/base/printable.ts";
import { ConsoleError, type DatabaseAction } from "../../core/reports/console/command.ts";
import { adminShutdown, type Client } from "../client/connection/client.ts";
import { isUnfinished } from "../client/connection/paused_messages.ts";
import type { Engine } from "./engine.ts";

const POLL_INTERVAL_MS = 25;

const clientsOf = (engine: Engine, database: string | undefined): readonly Client[] =>
  [...engine.clients.inSession].filter(
    ({ request }) => database === undefined || request.pool.name === database,
  );

/** Describes the work that may still write. A PAUSE is complete when there is none. */
export function* pauseBlockers(engine: Engine, database: string | undefined): Generator<string> {
  for (const client of clientsOf(engine, database)) {
    const { session, request, source } = client;
    if (!session.busy && !isUnfinished(session)) continue;
    const state = session.ended ? "disconnected" : client.activity.toLowerCase();
    const names = `user "${request.client.user}", database "${request.pool.name}"`;
    yield printableLine(
      `client ${source.id} (${names}, application "${source.applicationName}"): ${state}`,
    );
  }
  // The server may still commit the statement of a client that has disconnected.
  for (const { sharedPools } of engine.clusters) {
    for (const { pools, pool } of sharedPools.all()) {
      if (database !== undefined && pools.name !== database) continue;
      for (const { backend } of pool.abandoned)
        yield `server process ${backend.processId} on node ${backend.node}: its client has disconnected`;
    }
  }
}

/** Resolves on completion. A PAUSE also resolves when it is ended; see `Pauses`. */
export async function executeDatabaseAction(
  engine: Engine,
  action: DatabaseAction,
  database: string | undefined,
  signal: AbortSignal,
): Promise<void> {
  const { gate } = engine;
  const name = database ?? "";
  const clients = () => clientsOf(engine, database);
  const waitUntil = async (condition: () => boolean) => {
    while (!condition()) {
      signal.throwIfAborted();
      await delay(POLL_INTERVAL_MS);
    }
  };
  switch (action) {
    case "pause": {
      if (!gate.pause(database)) throw new ConsoleError("already suspended/paused");
      await waitUntil(() => {
        for (const { session, input } of clients())
          session.run(() => input.pausedMessages?.resume(true));
        return !gate.isPaused(database) || pauseBlockers(engine, database).next().done === true;
      });
      if (gate.isPaused(database)) engine.closeIdle(database);
      return;
    }
    case "release_servers":
      gate.pause(undefined);
      gate.exemptsSessions = true;
      return await waitUntil(() => {
        for (const client of clients()) client.session.run(() => disconnectIfReleased(client));
        return clients().every(({ session }) => session.ended);
      });
    case "withdraw_pause":
      gate.withdrawPause();
      return engine.clients.each((client) => client.input.pausedMessages?.resume());
    case "resume":
      if (engine.resume(database)) return;
      throw new ConsoleError(
        database === undefined
          ? "pooler is not paused/suspended"
          : `database ${database} is not paused`,
      );
    case "disable":
      return gate.disable(name);
    case "enable":
      return gate.enable(name);
    case "kill":
      gate.pause(name);
      for (const { sharedPools } of engine.clusters) sharedPools.clearLoginCache(name);
      for (const client of clients()) {
        client.session.run(() => client.terminate(adminShutdown()));
      }
      return engine.closeIdle(name);
    case "reconnect":
      return engine.expireConnections(database);
    case "wait_close":
      return await waitUntil(
        () =>
          ![...engine.clusters].some(({ sharedPools }) => sharedPools.hasOutdated(database)) &&
          !clients().some(({ set }) => set.isOutdated),
      );
  }
}

function disconnectIfReleased(client: Client): void {
  const { session, leases } = client;
  const isRunning = session.busy || isUnfinished(session);
  const holdsServer =
    leases === undefined ||
    (isRunning && !leases.isWaiting) ||
    ((isRunning || leases.mode === "session") && leases.nodesInUse.length > 0);
  if (holdsServer) client.input.pausedMessages?.resume(true);
  else client.terminate(adminShutdown());
}
