/** An engine with in-memory connections and no cluster monitoring. */
import { ScramKeyCache } from "../../core/auth/key_cache.ts";
import type { Clock, Log } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import { adminResponse, adminView } from "../../proxy/engine/admin.ts";
import { Engine, type EngineOptions } from "../../proxy/engine/engine.ts";
import type { StatementParser } from "../../proxy/parser/parser.ts";
import type { Conn, ConnectTarget } from "../../proxy/transport/conn.ts";
import { clusterOf } from "./routing/rules.ts";

export function memoryEngine(options: {
  readonly config: Config;
  readonly parser: StatementParser;
  readonly log: Log;
  readonly clock: Clock;
  readonly steadyClock: Clock;
  /** Gives the connections to the servers. */
  readonly connect: (target: ConnectTarget) => Conn | Promise<Conn>;
  /** The number of servers, of which the first is the primary. The default is one. */
  readonly nodes?: number;
  /** Encrypts them. */
  readonly tls?: boolean;
  /** Is told of a node that has failed. */
  readonly onFailure?: (node: number) => void;
  readonly random?: () => number;
  readonly among?: EngineOptions["among"];
}): Engine {
  const { log, onFailure = () => {} } = options;
  const scramKeys = new ScramKeyCache({ blindingKey: new Uint8Array(32) });
  const login: EngineOptions["login"] = {
    tls: undefined,
    hba: undefined,
    allowClearText: false,
    interfaces: [],
    resolve: () => Promise.resolve([]),
    credentialOf: () => undefined,
    scramKeys,
    lastVerifier: {},
    processSecret: new Uint8Array(32),
  };
  const engine: Engine = new Engine({
    config: options.config,
    state: clusterOf(Array(options.nodes ?? 1).fill({})),
    parser: options.parser,
    login,
    backendDeps: {
      transport: {
        name: "node",
        listen: () => Promise.reject(new Error("nobody listens")),
        connect: (target) => Promise.resolve(options.connect(target)),
      },
      tls: options.tls === true ? {} : undefined,
      scramKeys,
      defaultSocketDir: "/tmp",
      log,
    },
    control: {
      connected() {},
      reached() {},
      compareSettings() {},
      suspect: (node) => onFailure(node),
      lost: (node) => onFailure(node),
      checkPrimary: async () => undefined,
      disagreed: () => Promise.reject(new Error("there is one server")),
      healthOf: () => {
        throw new Error("nobody is ill");
      },
    },
    answer: (client, info) => adminResponse(adminView(engine, client), client, info, () => true),
    log,
    clock: options.clock,
    steadyClock: options.steadyClock,
    random: options.random ?? (() => 0),
    pid: 1,
    ...(options.among && { among: options.among }),
    redact: (sql) => sql,
  });
  return engine;
}
