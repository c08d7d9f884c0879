/** Executes an admin command on one database or all. */

import { ConsoleError, type DatabaseAction } from "../../core/reports/console/command.ts";
import { adminShutdown, type Client } from "../client/connection/client.ts";
import { isUnfinished } from "../client/connection/paused_messages.ts";
import type { Gate } from "../pool/gate.ts";
import type { Engine } from "./engine.ts";

const POLL_INTERVAL_MS = 25;

/** An operator may stop the server as soon as PAUSE reports success. */
export function requirePaused(gate: Pick<Gate, "isPaused">, database: string | undefined): void {
  if (!gate.isPaused(database)) throw new ConsoleError("PAUSE was canceled by RESUME");
}

/** Resolves on completion. If `signal` aborts a PAUSE, the caller must undo it. */
export async function executeDatabaseAction(
  engine: Engine,
  action: DatabaseAction,
  database: string | undefined,
  signal: AbortSignal,
): Promise<void> {
  const { gate } = engine;
  const name = database ?? "";
  const clients = () =>
    [...engine.clients.inSession].filter(
      ({ request }) => database === undefined || request.pool.name === database,
    );
  const waitUntil = async (condition: () => boolean) => {
    while (!condition()) {
      signal.throwIfAborted();
      await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
    }
  };
  switch (action) {
    case "pause": {
      if (!gate.pause(database)) throw new ConsoleError("already suspended/paused");
      const isRunning = ({ session }: Client) => session.busy || isUnfinished(session);
      await waitUntil(() => {
        for (const { session, input } of clients())
          session.run(() => input.pausedMessages?.resume(true));
        return !gate.isPaused(database) || !clients().some(isRunning);
      });
      requirePaused(gate, database);
      return engine.closeIdle(database);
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
