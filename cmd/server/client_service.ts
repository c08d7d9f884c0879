/** Serves clients in this process or in worker processes, depending on `workers`. */

import { availableParallelism } from "node:os";
import type { PoolKey } from "../../core/auth/pool_key.ts";
import { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import { workerCountOf } from "../../core/config/workers.ts";
import type { PoolEffects } from "../../core/sql/analysis/pool_effects.ts";
import { toErrorResponse } from "../../core/wire/backend.ts";
import type { ConsoleHandler, PeerCommandHandler } from "../../proxy/client/console.ts";
import { type ClientService, serviceOf } from "../../proxy/engine/client_service.ts";
import type { Engine } from "../../proxy/engine/engine.ts";
import type { CurrentControlPlane } from "../../proxy/failover/current_control_plane.ts";
import type { CancelKey } from "../../proxy/server/cancel_keys.ts";
import type { Transport } from "../../proxy/transport/conn.ts";
import { workerProgram } from "../cli/self.ts";
import type { LogDestination } from "./process/log_destination.ts";
import type { WorkerFiles } from "./worker.ts";

export type ClientServiceDeps = {
  readonly engine: Engine;
  readonly cluster: CurrentControlPlane;
  readonly transport: Transport;
  readonly console: ConsoleHandler;
  readonly peerCommand: PeerCommandHandler;
  readonly cancelElsewhere: (key: CancelKey) => Promise<boolean>;
  readonly onPoolEffects: (facts: PoolEffects) => void;
  readonly onDdl: (database: string | undefined) => void;
  readonly processSecret: Uint8Array;
  readonly poolKey: () => PoolKey | undefined;
  /** pool_passwd entries from a connection URL. */
  readonly builtInPasswords: () => string | undefined;
  readonly files: WorkerFiles;
  readonly destination: LogDestination;
  readonly log: Log;
};

export async function createClientService(deps: ClientServiceDeps): Promise<ClientService> {
  const { engine, cluster, transport, console, destination, log } = deps;
  const { config } = engine;
  const hasDescriptors = transport.raw !== undefined;
  const { count, reason } = workerCountOf(config, {
    cores: availableParallelism(),
    canPassDescriptors: hasDescriptors,
  });
  if (reason !== undefined) {
    const wanted = config.workers === 0 ? "auto" : config.workers;
    const served =
      count === 1 ? "one process serves all clients" : `${count} workers serve clients`;
    log.write("WARNING", `workers = ${wanted} is not possible: ${served}`, { detail: reason });
  }
  if (count === 1) return serviceOf(engine, transport.raw);
  const { Workers } = await import("../../proxy/workers/workers.ts"); // needs Linux and Bun
  return new Workers({
    count,
    program: workerProgram(deps.files),
    engine,
    processSecret: deps.processSecret,
    poolKey: deps.poolKey,
    builtInPasswords: deps.builtInPasswords,
    handlers: {
      connected: (node) => cluster.connected(node),
      reached: (node, server) => cluster.reached(node, server),
      compareSettings: (names) => cluster.compareSettings(names),
      suspect: (node, reason) => cluster.suspect(node, reason),
      lost: (node, sign, reason) => cluster.lost(node, sign, reason),
      disagreed: (nodes, reason) => cluster.disagreed(nodes, reason),
      checkPrimary: (node, serverId) => cluster.checkPrimary(node, serverId),
      log: (lines, severity) => destination.write(lines, severity),
      peerCommand: deps.peerCommand,
      async console(text, operator, signal) {
        try {
          return await console(text, { ...operator, signal });
        } catch (error) {
          if (error instanceof PgpoolError) return toErrorResponse(error);
          throw error;
        }
      },
    },
    readsAllStats: (user) => cluster.readsAllStats(user),
    cancelElsewhere: deps.cancelElsewhere,
    onPoolEffects: deps.onPoolEffects,
    onDdl: deps.onDdl,
    log,
  });
}
