/**
 * Runs watchdog clusters of this project's pgpool, of Pgpool-II or of both, on the loopback with different
 * ports, or each on its own host.
 */
import type { Socket } from "node:net";
import { join } from "node:path";
import { readPidFile } from "../../../cmd/cli/pid_file.ts";
import { decodeWatchdogInfo, type WatchdogInfo } from "../../../core/pcp/watchdog_info.ts";
import { sendIpcRequest } from "../../../watchdog/host/ipc_client.ts";
import { encodeIpcRequest, ipcSocketPath, jsonText } from "../../../watchdog/protocol/ipc.ts";
import { type Config, healthCheckConfig, withDiagnostics } from "./failover_fixture.ts";
import {
  type Backend,
  type CommandResult,
  type ConfigValue,
  eventually,
  freePort,
  mustRun,
  Pgpool,
  type Program,
  pcpAdmin,
  runCommand,
  type Scope,
  scaledTimeout,
  type TestNetwork,
} from "./harness.ts";

export type WatchdogOptions = {
  /** The program of each node, by pgpool_node_id. The default is three times the program under test. */
  readonly programs?: readonly (Program | undefined)[];
  /** Whether each node has its own host. Otherwise all use 127.0.0.1. */
  readonly network?: TestNetwork;
  readonly backends: readonly Backend[];
  /** Parameters for all nodes. */
  readonly config?: Config;
  /** Parameters for one node, which replace those for all. */
  readonly configOf?: (id: number) => Config;
  /** The nodes with a configuration for Pgpool-II 4.1, which describes its own node and then the others. */
  readonly legacy?: readonly number[];
};

/** Short time limits that a busy machine still meets, as a node may not run for some seconds. */
const quick: Config = {
  wd_interval: 1,
  wd_heartbeat_keepalive: 1,
  wd_heartbeat_deadtime: 10,
  health_check_timeout: 5,
  health_check_max_retries: 1,
  health_check_retry_delay: 1,
  failover_on_backend_error: false,
  num_init_children: 8,
  max_pool: 1,
};

type Place = {
  readonly id: number;
  readonly host: string;
  readonly port: number;
  readonly pcpPort: number;
  readonly wdPort: number;
  readonly heartbeatPort: number;
};

export class WatchdogNode {
  readonly id: number;
  readonly pgpool: Pgpool;
  readonly wdPort: number;
  readonly heartbeatPort: number;
  readonly #authKey: string;

  constructor({ id, wdPort, heartbeatPort }: Place, pgpool: Pgpool, authKey: string) {
    this.id = id;
    this.pgpool = pgpool;
    this.wdPort = wdPort;
    this.heartbeatPort = heartbeatPort;
    this.#authKey = authKey;
  }

  get ipcPath(): string {
    return ipcSocketPath(this.pgpool.dir, this.wdPort);
  }

  /** The id of the serving process, which changes with an upgrade; undefined when there is none. */
  get pid(): number | undefined {
    const found = readPidFile(join(this.pgpool.dir, "pgpool.pid"));
    return found.kind === "running" ? found.pid : undefined;
  }

  /** The new process is not a child of the test. `stopSuccessor` ends it. */
  upgrade(): Promise<CommandResult> {
    return runCommand([this.pgpool.program.path, "upgrade", "-f", this.pgpool.configPath]);
  }

  async stopSuccessor(mode: "fast" | "immediate" = "fast"): Promise<void> {
    const { program, configPath } = this.pgpool;
    await mustRun([program.path, "-f", configPath, "-m", mode, "stop"]);
  }

  /** The node's view of the cluster. Rejects when the node does not answer. */
  async info(): Promise<WatchdogInfo> {
    const request = encodeIpcRequest("3", { NodeID: -1 }, this.#authKey);
    const response = await sendIpcRequest(this.ipcPath, request, 3000);
    if (response.kind !== "frame" || response.frame.type !== "7") {
      throw new Error(`node ${this.id} does not answer: ${JSON.stringify(response)}`);
    }
    return decodeWatchdogInfo(jsonText(response.frame.body));
  }

  /** The node's own state: "LEADER", "STANDBY", or "-" when it does not answer. */
  async state(): Promise<string> {
    try {
      const { nodes, escalated } = await this.info();
      const state = nodes.find(({ id }) => id === this.id)?.stateName ?? "?";
      return state === "LEADER" && !escalated ? "LEADER without quorum" : state;
    } catch {
      return "-";
    }
  }

  /** The node's view of each node by id: "LEADER STANDBY LOST". */
  async view(): Promise<string> {
    return statesIn(await this.info()).join(" ");
  }

  untilState(wanted: string | RegExp, deadlineMs = 60_000): Promise<string> {
    const what = `node ${this.id} to be ${wanted}`;
    return eventually(() => this.state(), matching(wanted), { deadlineMs, what });
  }

  untilView(wanted: string | RegExp, deadlineMs = 60_000): Promise<string> {
    const what = `node ${this.id} to see ${wanted}`;
    return eventually(() => this.view(), matching(wanted), { deadlineMs, what });
  }
}

export class WatchdogCluster {
  readonly nodes: readonly WatchdogNode[];

  private constructor(nodes: readonly WatchdogNode[]) {
    this.nodes = nodes;
  }

  /** Writes the files of the nodes, and starts none. */
  static async create(scope: Scope, options: WatchdogOptions): Promise<WatchdogCluster> {
    const { network, backends, programs = [undefined, undefined, undefined] } = options;
    const places = await Promise.all(programs.map((_, id) => placeOf(id, network)));
    const nodes = places.map(async (place) => {
      const { id, host } = place;
      const config: Config = {
        use_watchdog: true,
        wd_priority: places.length - id,
        ...healthCheckConfig(backends.length),
        ...quick,
        ...(options.legacy?.includes(id) === true ? legacyMembers(place, places) : members(places)),
        ...(network === undefined ? {} : { listen_addresses: "*", ...network.delegateSettings }),
        ...options.config,
        ...options.configOf?.(id),
      };
      const pgpool = await Pgpool.create(scope, {
        program: programs[id],
        host,
        ports: place,
        under: network?.host(id).execPrefix ?? [],
        backends,
        pcpUsers: [pcpAdmin],
        files: { pgpool_node_id: String(id) },
        startLater: true,
        config,
      });
      const { wd_authkey: authKey = "" } = config;
      const node = new WatchdogNode(place, pgpool, String(authKey));
      scope.defer(async () => {
        const isLeft = pgpool.end !== undefined && node.pid !== undefined;
        if (isLeft) await node.stopSuccessor("immediate");
      });
      return node;
    });
    return new WatchdogCluster(await Promise.all(nodes));
  }

  node(id: number): WatchdogNode {
    const node = this.nodes[id];
    if (node === undefined) throw new Error(`there is no node ${id}`);
    return node;
  }

  pgpool(id: number): Pgpool {
    return this.node(id).pgpool;
  }

  /** Starts all nodes at the same time. Resolves when each one serves clients. */
  async start(ids = this.#ids): Promise<void> {
    await Promise.all(ids.map((id) => this.pgpool(id).start()));
  }

  /**
   * Waits until all these nodes see the same leader with a quorum, and the others are standbys. Returns the
   * leader.
   */
  async untilAgreed(ids = this.#ids, deadlineMs = 60_000): Promise<WatchdogNode> {
    const { leader = -1 } = await eventually(
      async () => {
        const infos = await Promise.all(ids.map((id) => this.node(id).info()));
        const views = infos.map((info) => ids.map((id) => statesIn(info)[id]));
        const at = views[0]?.indexOf("LEADER") ?? -1;
        const { escalated = false, aliveNodeCount = 0 } = infos[at] ?? {};
        return { views, leader: ids[at], escalated, aliveNodeCount };
      },
      ({ views, leader, escalated, aliveNodeCount }) =>
        escalated &&
        aliveNodeCount >= ids.length - 1 &&
        views.every((states) =>
          states.every((state, at) => state === (ids[at] === leader ? "LEADER" : "STANDBY")),
        ),
      { deadlineMs, what: `nodes ${ids.join()} to agree` },
    );
    return this.node(leader);
  }

  /** Reports the state of node `id` to node `at`, as an external life check does. */
  async inform(at: number, id: number, status: "DEAD" | "ALIVE"): Promise<void> {
    const { program, configPath } = this.pgpool(at);
    const which = ["-n", String(id), "-f", configPath];
    const done = await runCommand([program.path, "watchdog", "inform", status, ...which]);
    if (done.code !== 0) throw new Error(done.stderr);
  }

  /** Runs `body`, and reports the logs of the nodes when it fails. */
  withDiagnostics<T>(body: () => Promise<T>): Promise<T> {
    return withDiagnostics(
      this.nodes.map(({ pgpool }) => pgpool),
      body,
    );
  }

  get #ids(): readonly number[] {
    return this.nodes.map(({ id }) => id);
  }
}

async function placeOf(id: number, network: TestNetwork | undefined): Promise<Place> {
  const ports = { port: 9999, pcpPort: 9898, wdPort: 9000, heartbeatPort: 9694 };
  if (network !== undefined) return { id, host: network.host(id).address, ...ports };
  const [port, pcpPort] = [await freePort(), await freePort()];
  const [wdPort, heartbeatPort] = [await freePort(), await freePort()];
  return { id, host: "127.0.0.1", port, pcpPort, wdPort, heartbeatPort };
}

const members = (places: readonly Place[]): Config =>
  Object.assign(
    {},
    ...places.map(({ id, host, port, wdPort, heartbeatPort }) => ({
      [`hostname${id}`]: host,
      [`wd_port${id}`]: wdPort,
      [`pgpool_port${id}`]: port,
      [`heartbeat_hostname${id}`]: host,
      [`heartbeat_port${id}`]: heartbeatPort,
    })),
  );

function legacyMembers(own: Place, places: readonly Place[]): Config {
  const config: Record<string, ConfigValue> = {
    wd_hostname: own.host,
    wd_port: own.wdPort,
    wd_heartbeat_port: own.heartbeatPort,
  };
  const others = places.filter(({ id }) => id !== own.id);
  for (const [x, { host, port, wdPort, heartbeatPort }] of others.entries()) {
    config[`other_pgpool_hostname${x}`] = host;
    config[`other_pgpool_port${x}`] = port;
    config[`other_wd_port${x}`] = wdPort;
    config[`heartbeat_destination${x}`] = host;
    config[`heartbeat_destination_port${x}`] = heartbeatPort;
  }
  return config;
}

/** Orders the nodes by id, as a node lists itself first. */
const statesIn = ({ nodes }: WatchdogInfo): readonly string[] =>
  nodes.toSorted((one, other) => one.id - other.id).map(({ stateName }) => stateName);

const matching =
  (wanted: string | RegExp) =>
  (found: string): boolean =>
    typeof wanted === "string" ? found === wanted : wanted.test(found);

/**
 * Sends bytes on a new connection. Resolves to everything that comes back until its end, at the latest
 * after `hangUpMs`.
 */
export function exchange(
  socket: Socket,
  bytes: Uint8Array,
  hangUpMs?: number,
): Promise<Uint8Array> {
  return new Promise((resolve, reject) => {
    const chunks: Buffer[] = [];
    const late = setTimeout(() => {
      socket.destroy();
      if (hangUpMs === undefined) reject(new Error("the connection was not closed"));
    }, hangUpMs ?? scaledTimeout(10_000));
    socket.on("error", () => {}); // "close" reports the end
    socket.on("data", (chunk: Buffer) => void chunks.push(chunk));
    socket.on("close", () => {
      clearTimeout(late);
      resolve(new Uint8Array(Buffer.concat(chunks)));
    });
    socket.write(bytes);
  });
}
