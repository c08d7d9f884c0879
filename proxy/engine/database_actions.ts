/** Executes an admin command on one database or all. */

import { ConsoleError, type DatabaseAction } from "../../core/admin/console_command.ts";
import type { Client } from "../frontend/client.ts";
import { isUnfinished } from "../frontend/held_messages.ts";
import type { Gate } from "../pool/gate.ts";
import { byAdministrator } from "./clients.ts";
import type { Engine } from "./engine.ts";

const LOOK_AGAIN_MS = 25;

/** An operator may stop the server as soon as PAUSE reports success. */
export function requirePaused(gate: Pick<Gate, "isPaused">, database: string | undefined): void {
  if (!gate.isPaused(database)) throw new ConsoleError("RESUME has ended the pause");
}

/** Resolves on completion. If `signal` aborts a PAUSE, the caller must undo it. */
export async function actOnDatabase(
  engine: Engine,
  action: DatabaseAction,
  database: string | undefined,
  signal: AbortSignal,
): Promise<void> {
  const { gate } = engine;
  const name = database ?? "";
  const clients = () =>
    [...engine.clients.inSession].filter(
      ({ request }) => database === undefined || request.database === database,
    );
  const until = async (isSo: () => boolean) => {
    while (!isSo()) {
      signal.throwIfAborted();
      await new Promise((resolve) => setTimeout(resolve, LOOK_AGAIN_MS));
    }
  };
  switch (action) {
    case "pause": {
      if (!gate.pause(database)) throw new ConsoleError("already suspended/paused");
      const isRunning = ({ session }: Client) => session.busy || isUnfinished(session);
      await until(() => {
        for (const { session, held } of clients()) session.run(() => held?.goOn(true));
        return !gate.isPaused(database) || !clients().some(isRunning);
      });
      requirePaused(gate, database);
      return engine.closeIdle(database);
    }
    case "withdraw_pause":
      gate.withdrawPause();
      return engine.clients.each((client) => client.held?.goOn());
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
      for (const client of clients()) {
        client.session.run(() => client.terminate(byAdministrator()));
      }
      return engine.closeIdle(name);
    case "reconnect":
      return engine.vacate(database);
    case "wait_close":
      return await until(
        () =>
          !engine.sharedPools.hasOutdated(database) && !clients().some(({ set }) => set.isOutdated),
      );
  }
}
