/**
 * A worker process (`workers`). The main process accepts clients, reads pgpool.conf, tracks the
 * backend status and writes the log.
 */

import type { Log, LogSeverity } from "../../core/base/ports.ts";
import { primaryOrMain } from "../../core/base/state.ts";
import { directoryOf, resolvePath } from "../../core/config/path.ts";
import type { Config } from "../../core/config/schema.ts";
import { createLog, logSettingsOf, silentLog } from "../../core/log/log.ts";
import { redactPasswords } from "../../core/log/redact.ts";
import { mergedView } from "../../core/reports/view/merged_view.ts";
import type { StatementView } from "../../core/reports/view/view.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { AuthQuery } from "../../proxy/auth/auth_query.ts";
import { activityCounters } from "../../proxy/engine/activity.ts";
import { adminResponse, adminView } from "../../proxy/engine/admin.ts";
import { executeDatabaseAction, pauseBlockers } from "../../proxy/engine/database_actions.ts";
import { Engine } from "../../proxy/engine/engine.ts";
import { engineClock } from "../../proxy/engine/engine_clock.ts";
import { fenceLogin } from "../../proxy/failover/health/probes.ts";
import { promotionLogin } from "../../proxy/failover/promotion/promotion_queries.ts";
import { LimitShares } from "../../proxy/pool/shared/limit_shares.ts";
import { backendLoginOf } from "../../proxy/server/connection.ts";
import { MonitorConnections } from "../../proxy/server/monitor_connections.ts";
import { adoptDescriptor } from "../../proxy/transport/bun.ts";
import type { Conn, RawSockets } from "../../proxy/transport/conn.ts";
import { withDnsCache } from "../../proxy/transport/dns_cache.ts";
import { killOnParentExit, setCloseOnExec } from "../../proxy/transport/kernel/pair.ts";
import { BlockingRequest } from "../../proxy/workers/blocking_request.ts";
import { DdlNotifier } from "../../proxy/workers/ddl_notifier.ts";
import { importLoadedFiles, type LoadedFiles } from "../../proxy/workers/loaded_files.ts";
import { PassedClients } from "../../proxy/workers/passed_clients.ts";
import { countsOf, type ReportDetail, reportOf } from "../../proxy/workers/report.ts";
import {
  type AllReports,
  type DrainHandle,
  descriptors,
  type MainApi,
  type WorkerApi,
  type WorkerLoad,
  type WorkerSetup,
} from "../../proxy/workers/rpc_api.ts";
import { RpcChannel } from "../../proxy/workers/rpc_channel.ts";
import { workDirectory } from "../cli/default_paths.ts";
import { AuthContext } from "./auth/auth_context.ts";
import { loadParser } from "./load_parser.ts";
import { logUncaughtErrors } from "./process/internal_errors.ts";
import { QUEUE_MAX } from "./process/standard_error.ts";
import { openTransport } from "./transport.ts";

export type WorkerFiles = {
  readonly configFile: string;
  readonly hbaFile: string;
  readonly keyFile: string | undefined;
  readonly debug: boolean;
};

type Main = RpcChannel<MainApi>;

/** Runs until the main process exits or closes the connection. */
export async function runWorker(files: WorkerFiles): Promise<void> {
  // A signal for the whole process group is for the main process, which stops its workers.
  for (const signal of ["SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2"] as const) {
    process.on(signal, () => {});
  }
  for (const descriptor of Object.values(descriptors)) setCloseOnExec(descriptor);
  killOnParentExit(); // works even if this process hangs
  const conn = await adoptDescriptor(descriptors.calls, { kind: "unix" }, new Uint8Array());
  let worker: Worker | undefined;
  const handlers = {
    ping() {},
    async begin(setup: WorkerSetup): Promise<WorkerLoad> {
      worker = await Worker.begin(files, setup, main);
      Object.assign(handlers, worker.handlers);
      return worker.load;
    },
  };
  const main: Main = new RpcChannel<MainApi>(conn, handlers, () => {
    worker?.close();
    process.exit(0);
  });
  await new Promise(() => {});
}

/** Load changes within this interval after a report are coalesced. */
const LOAD_REPORT_INTERVAL_MS = 5;

/** Forwards messages to the main process. If its queue is full, they are dropped and counted. */
function logWriterOf(main: Main, log: () => Log) {
  let lost = 0;
  return (lines: string, severity: LogSeverity): void => {
    if (main.buffered > QUEUE_MAX) {
      lost++;
      return;
    }
    if (lost > 0) {
      const message = `messages missing in the log of this worker before this line: ${lost}`;
      lost = 0;
      log().write("WARNING", message, { detail: "the main process did not read them" });
    }
    main.notify("log", lines, severity);
  };
}

class Worker {
  readonly handlers: Omit<WorkerApi, "begin" | "ping">;
  readonly #main: Main;
  readonly #engine: Engine;
  readonly #auth: AuthContext;
  readonly #log: Log;
  readonly #blockingRequest = new BlockingRequest(descriptors.requests);
  readonly #holds = new Map<number, { release(): void }>();
  #lastHold = 0;
  #reports: AllReports | undefined;
  #receivedClients = 0;
  /** Rate-limits load reports. */
  #loadTimer: ReturnType<typeof setTimeout> | undefined;
  #isLoadOutdated = false;
  #reportedActivity = 0;

  static async begin(files: WorkerFiles, setup: WorkerSetup, main: Main): Promise<Worker> {
    const settings = { config: setup.config };
    const write = logWriterOf(main, () => log);
    const log: Log = createLog(
      {
        settings: () => logSettingsOf(settings.config, files.debug),
        write,
        clock: Date.now,
      },
      { processName: "CHILD", applicationName: "child", pid: process.pid },
    );
    logUncaughtErrors(log);
    const transport = withDnsCache(await openTransport(setup.config, silentLog), log);
    const { raw } = transport;
    if (raw === undefined) {
      throw new Error("could not open the kernel transport, which workers require");
    }
    const parser = await loadParser();
    const worker = new Worker({ files, setup, main, settings, log, transport, parser });
    worker.#acceptClients(raw);
    return worker;
  }

  private constructor({
    files,
    setup,
    main,
    settings,
    log,
    transport,
    parser,
  }: {
    readonly files: WorkerFiles;
    readonly setup: WorkerSetup;
    readonly main: Main;
    /** Updated on reload. */
    readonly settings: { config: Config };
    readonly log: Log;
    readonly transport: ReturnType<typeof withDnsCache>;
    readonly parser: Awaited<ReturnType<typeof loadParser>>;
  }) {
    const confDir = directoryOf(files.configFile);
    this.#main = main;
    this.#log = log;
    let { builtInPasswords } = setup;
    const auth = new AuthContext({
      ...files,
      builtInPasswords: () => builtInPasswords,
      config: () => settings.config,
      pathOf: (name) => (name === "" ? "" : resolvePath(confDir, name)),
      workDir: workDirectory(confDir, setup.config.work_dir),
      processSecret: setup.processSecret,
    });
    this.#auth = auth;
    auth.openPasswords(silentLog, log);
    if (setup.poolKey !== undefined) auth.passwords.useKey(setup.poolKey);
    const authQueryDeps: ConstructorParameters<typeof AuthQuery>[0] = {
      config: () => settings.config,
      backendDeps: () => this.#engine.backendDeps,
      addressOf: (node) => this.#engine.cluster.addressOf(node),
      credentialOf: (user) => auth.passwords.credentialOf(user),
      poolKey: () => auth.passwords.key,
      log,
      primary: () => primaryOrMain(this.#engine.state),
      steadyClock: () => performance.now(),
    };
    auth.serverPasswords = new AuthQuery(authQueryDeps);
    const depsOf = (files: LoadedFiles) => {
      const { tls, hba } = importLoadedFiles(files);
      return {
        login: auth.login(transport, tls, hba),
        backendDeps: auth.backend(transport, tls, log),
      };
    };
    const { part, state, slots, borrowedClientSlots } = setup;
    const ddlNotifier = new DdlNotifier((databases) => main.notify("onDdl", databases));
    const clock = engineClock(setup.clockOffsetMs);
    const shares = new LimitShares({
      clock,
      request: (keys) => main.notify("requestShares", keys),
    });
    const engine = new Engine({
      ...depsOf(setup.files),
      config: setup.config,
      state,
      parser,
      fenceLogin: () => backendLoginOf(authQueryDeps, fenceLogin(authQueryDeps.config())),
      monitorConnections: new MonitorConnections(authQueryDeps, promotionLogin),
      createAuthQuery: (server) => new AuthQuery({ ...authQueryDeps, ...server }),
      control: {
        connected: (node) => main.notify("connected", node),
        reached: (node, server) => main.notify("reached", node, server),
        compareSettings: (names) => main.notify("compareSettings", names),
        suspect: (node, reason) => main.notify("suspect", node, reason),
        lost: (node, sign, reason) => main.notify("lost", node, sign, reason),
        disagreed: (nodes, reason) => main.call("disagreed", [nodes, reason]),
        checkPrimary: (node, serverId) => main.call("checkPrimary", [node, serverId]),
        healthOf: (node) =>
          this.#reports?.health[node] ?? { stats: undefined, isReachable: undefined },
      },
      answer: (client, analysis) => {
        const { user } = client.request;
        const local = adminView(engine, client);
        const statements = needsStatements(analysis) ? local.statements() : undefined;
        const detail = statements ? "full" : detailFor(analysis);
        const response = detail && this.#fetchReports(user, detail, statements);
        const view =
          response === undefined
            ? local
            : { ...mergedView(local, response.reports), statements: () => response.statements };
        return adminResponse(view, client, analysis, () => response?.readsAllStats === true);
      },
      cancelElsewhere: (key) => main.call("cancel", [key]),
      console: (text, { signal, ...operator }) => main.call("console", [text, operator], signal),
      peerCommand: (message) => main.call("peerCommand", [message]),
      onDdl: (database) => ddlNotifier.record(database),
      onPoolEffects: (analysis) => main.notify("invalidatePools", analysis),
      among: {
        part,
        slots,
        sharedPlaces: borrowedClientSlots,
        others: {
          shares,
          nodeOfPid: (pid) => {
            const servers = this.#fetchReports("", "brief")?.reports.flatMap(
              (report) => report.servers,
            );
            return servers?.find((server) => server.pid === pid)?.node;
          },
          loginEnded: (origin, succeeded) => main.notify("loginEnded", origin, succeeded),
          roleOfClient: (address) => main.call("roleOfClient", [address]),
          signalClient: (address, role, signal) =>
            main.call("signalClient", [address, role, signal]),
          findSlot: () => main.call("findSlot", []),
          borrowClientSlot: () => main.call("borrowClientSlot", []),
          areAllSlotsLongLived: () => main.call("areAllSlotsLongLived", []),
          loadChanged: () => this.#loadChanged(),
          tick: () => this.#reportCounters(),
        },
      },
      log,
      clock,
      timeOfDay: Date.now,
      steadyClock: () => performance.now(),
      random: Math.random,
      pid: setup.firstNumber,
      redact: redactPasswords,
    });
    this.#engine = engine;
    engine.setBlocks(setup.blocks);
    this.handlers = {
      cancel: async (key) =>
        engine.cancelKeys.holderOf(key) !== undefined && (await engine.cancel(key)),
      publish: (next) => engine.publish(next),
      reconfigure: (config, activeFiles, passwords, moved) => {
        builtInPasswords = passwords;
        settings.config = config;
        auth.reloadSecrets(silentLog, log);
        const { login, backendDeps } = depsOf(activeFiles);
        engine.reconfigure(config, login, backendDeps, moved);
      },
      drain: async (nodes, timeoutMs) =>
        this.#hold(await engine.cluster.draining.drain(nodes, timeoutMs)),
      quiesce: async (timeoutMs, signal) =>
        this.#hold(await engine.cluster.draining.quiesce(timeoutMs, signal)),
      release: (id) => {
        this.#holds.get(id)?.release();
        this.#holds.delete(id);
      },
      act: (action, database, signal) => executeDatabaseAction(engine, action, database, signal),
      roleOfClient: (address) => engine.clients.signals.roleOfClient(address),
      signalClient: (address, role, signal) =>
        engine.clients.signals.signalClient(address, role, signal),
      pauseBlockers: (database) => [...pauseBlockers(engine, database)],
      killClient: (id) => engine.clients.kill(id),
      activity: () => activityCounters(engine),
      report: (detail) => reportOf(engine, detail),
      statements: () => adminView(engine).statements(),
      resetStatements: () => engine.meters.statements.reset(),
      setBlocks: (blocks) => engine.setBlocks(blocks),
      giveSlots: (count) => {
        const given = engine.clients.giveSlots(count);
        this.#loadChanged();
        return given;
      },
      giveNextFreeSlot: async () => {
        const given = await engine.clients.giveNextFreeSlot();
        this.#loadChanged();
        return given;
      },
      areAllSlotsLongLived: () => engine.clients.areAllSlotsLongLived(),
      lendClientSlot: () => engine.clients.lendClientSlot(),
      exchangeShares: (loans) => shares.exchange(loans),
      takeSlots: (given) => {
        engine.slots.adopt(given);
        this.#loadChanged();
      },
      invalidatePools: (analysis) => engine.invalidatePools(analysis),
      onDdl: (databases) => {
        for (const database of databases) engine.onExternalDdl(database);
      },
      loginEnded: (origin, succeeded) => engine.loginDelays.recordRemoteResult(origin, succeeded),
      startCold: () => engine.cluster.startCold(),
      rejectWaiting: () => engine.clients.rejectWaiting(),
      terminateAll: () => engine.terminateAll(),
      untilEmpty: () => engine.untilEmpty(),
    };
  }

  close(): void {
    this.#auth.close();
  }

  #acceptClients(raw: RawSockets): void {
    const main = this.#main;
    const serve = (conn: Conn) => this.#engine.accept(conn);
    const clients = new PassedClients(descriptors.clients, (socket) => {
      this.#receivedClients++;
      if (socket !== undefined) raw.open(socket, serve);
      else this.#log.write("WARNING", "a client was rejected: out of file descriptors");
      this.#loadChanged();
    });
    main.betweenMessages = () => clients.acceptUpTo(main.handled);
    raw.watch(descriptors.clients, main.betweenMessages);
  }

  /** Reports from all workers. Without a response, only local clients are shown. */
  #fetchReports(
    user: string,
    detail: ReportDetail,
    statements?: readonly StatementView[],
  ): AllReports | undefined {
    this.#reports = this.#blockingRequest.send({
      user,
      detail,
      statements,
      report: reportOf(this.#engine, detail),
    });
    if (this.#reports === undefined) {
      const message = "the main process did not report the state of the other workers";
      this.#log.write("WARNING", message);
    }
    return this.#reports;
  }

  /** The counters must outlive this process. An idle worker sends nothing, to avoid wakeups. */
  #reportCounters(): void {
    const { activity } = this.#engine.meters;
    if (activity === this.#reportedActivity) return;
    this.#reportedActivity = activity;
    this.#main.notify("reportCounters", countsOf(this.#engine));
  }

  #hold({ empty, release }: { readonly empty: boolean; release(): void }): DrainHandle {
    const id = ++this.#lastHold;
    this.#holds.set(id, { release });
    return { id, empty };
  }

  get load(): WorkerLoad {
    const { clientCount: clients, busyCount: busy, slots } = this.#engine;
    const { freeCount: freeSlots, waitingCount: waiting, waitingSince } = slots;
    return { clients, busy, freeSlots, waiting, waitingSince, received: this.#receivedClients };
  }

  #loadChanged(): void {
    this.#isLoadOutdated = this.#loadTimer !== undefined;
    if (this.#isLoadOutdated) return;
    this.#main.notify("loadChanged", this.load);
    this.#loadTimer = setTimeout(() => {
      this.#loadTimer = undefined;
      if (this.#isLoadOutdated) this.#loadChanged();
    }, LOAD_REPORT_INTERVAL_MS);
  }
}

/** SHOW commands that need no reports from other workers. */
const localShowCommands: readonly string[] = [
  "pool_version",
  "pool_status",
  "pool_cache",
  "pool_cache_stats",
];

const clientShowCommands: readonly string[] = [
  "pool_processes",
  "pool_pools",
  "pool_clients",
  "pool_workload",
];

const needsStatements = ({ statement }: StatementAnalysis): boolean =>
  statement.kind === "show" && ["pool_statements", "pool_workload"].includes(statement.name);

/** The report detail needed from other workers, if any. */
function detailFor({ statement }: StatementAnalysis): ReportDetail | undefined {
  if (statement.kind !== "show" || localShowCommands.includes(statement.name)) return undefined;
  return clientShowCommands.includes(statement.name) ? "full" : "brief";
}
