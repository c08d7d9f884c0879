/**
 * The server: loads the configuration, creates all components, and runs until shutdown. The code is
 * in startup order.
 */

import { randomBytes } from "node:crypto";
import { ConfigError, PgpoolError } from "../../core/base/errors.ts";
import type { MemberTable } from "../../core/base/members.ts";
import type { Log, LogSeverity } from "../../core/base/ports.ts";
import {
  type ClusterState,
  hasPrimary,
  isLive,
  primaryOrMain,
  settledPrimaryOrMain,
} from "../../core/base/state.ts";
import { compatibleVersion } from "../../core/base/version.ts";
import { withDiscoveredServers } from "../../core/config/build.ts";
import { clientUrl } from "../../core/config/from_urls.ts";
import { type Loaded, loadConfig } from "../../core/config/load.ts";
import { directoryOf, resolvePath } from "../../core/config/path.ts";
import { withConsoleSetting } from "../../core/config/pgbouncer_mode.ts";
import { reloadConfig } from "../../core/config/reload.ts";
import type { Config } from "../../core/config/schema.ts";
import { serverAddresses } from "../../core/config/server_move.ts";
import { serverOf } from "../../core/failover/primary/primary_record.ts";
import { resourceErrorOf } from "../../core/failover/servers/resource_errors.ts";
import { createLog, type LogSettings, logSettingsOf, silentLog } from "../../core/log/log.ts";
import { redactPasswords } from "../../core/log/redact.ts";
import type { ReloadTarget } from "../../core/wire/peer_commands.ts";
import { handleConsoleQuery } from "../../pcp/console.ts";
import { AuthQuery } from "../../proxy/auth/auth_query.ts";
import type { LoginDeps } from "../../proxy/auth/startup.ts";
import { adminResponse, adminView } from "../../proxy/engine/admin.ts";
import type { ClientService } from "../../proxy/engine/client_service.ts";
import { Engine } from "../../proxy/engine/engine.ts";
import { engineClock } from "../../proxy/engine/engine_clock.ts";
import { CurrentControlPlane } from "../../proxy/failover/current_control_plane.ts";
import { fenceLogin } from "../../proxy/failover/health/probes.ts";
import { OnlineRecovery } from "../../proxy/failover/recovery.ts";
import type { Members } from "../../proxy/failover/servers/members.ts";
import { fileRecordStore } from "../../proxy/failover/synchronous/file_record_store.ts";
import { nodeAddress, pgpoolAddress, tlsAtLastReload } from "../../proxy/server/address.ts";
import type { BackendDeps } from "../../proxy/server/backend.ts";
import { queryRows } from "../../proxy/server/backend_query.ts";
import { backendLoginOf, type ProbeDeps, withServer } from "../../proxy/server/connection.ts";
import type { SharedSocket, Transport } from "../../proxy/transport/conn.ts";
import { withDnsCache } from "../../proxy/transport/dns_cache.ts";
import { workDirectory } from "../cli/default_paths.ts";
import { type ConfigInput, configSource, fileSource } from "../cli/load_config.ts";
import { removePidFile, writePidFile } from "../cli/pid_file.ts";
import { AuthContext, writeMessages } from "./auth/auth_context.ts";
import type { PreloadedTls } from "./auth/preloaded_tls.ts";
import type { UrlFile } from "./auth/url_file.ts";
import { BlockFile } from "./block_file.ts";
import { BlockList } from "./block_list.ts";
import { type ClientServiceDeps, createClientService } from "./client_service.ts";
import { checkMove, type Move, type MoveContext, planMove } from "./cluster_move.ts";
import { ControlService } from "./control_service.ts";
import { HttpService } from "./http_service.ts";
import { loadParser } from "./load_parser.ts";
import { membersOf, waitForServers } from "./member_source.ts";
import { Pauses } from "./pause/pauses.ts";
import { createPeerService } from "./pause/peer_service.ts";
import { createPcpServices, openPcpSockets, type PcpServiceDeps, servePcp } from "./pcp_service.ts";
import { PgbouncerControl } from "./pgbouncer_control.ts";
import { deferSignals, ServerControl } from "./process/control.ts";
import { logUncaughtErrors } from "./process/internal_errors.ts";
import { type ListenSockets, type SqlSockets, sqlSocketsOf } from "./process/listen_sockets.ts";
import { type LogDestination, openLogDestination } from "./process/log_destination.ts";
import { openFileWarnings } from "./process/open_files.ts";
import { RuntimeStateFile } from "./process/runtime_state.ts";
import { activatedSockets, sdNotify, sdNotifyReloaded } from "./process/service_manager.ts";
import { descriptorOf, stderrWritableCheck } from "./process/standard_error.ts";
import { openStateDirectory, stateFile } from "./process/state_directory.ts";
import { noStatusStore, readText, statusStore } from "./process/status_store.ts";
import { type ObservedCluster, TimelineStore } from "./process/timeline_store.ts";
import { UncleanStopTracker } from "./process/unclean_stop.ts";
import { sharedResults, warnOfUnusedCache } from "./shared_cache.ts";
import { watchSlowStatements } from "./slow_statement_watch.ts";
import { openTransport } from "./transport.ts";
import { AllClients } from "./upgrade/all_clients.ts";
import type { Predecessor } from "./upgrade/predecessor.ts";
import { UpgradeRequests } from "./upgrade/requests.ts";
import { FailoverDecisions } from "./watchdog/failover_decisions.ts";
import { Watchdog } from "./watchdog/service.ts";

type ServeOptions = {
  readonly configFile: string;
  readonly input: ConfigInput;
  readonly hbaFile: string;
  /** Replaces the contents of `hbaFile`. */
  readonly builtInHba: string | undefined;
  readonly pcpFile: string;
  /** The key of AES entries in pool_passwd; the file may be missing. */
  readonly keyFile: string | undefined;
  readonly preloadedTls?: PreloadedTls | undefined;
  /** For a start from the URLs of a primary and its standbys. */
  readonly observed?: ObservedCluster | undefined;
  readonly urlFile?: UrlFile | undefined;
  readonly discardStatus: boolean;
  readonly clearOidmaps: boolean;
  readonly debug: boolean;
  readonly foreground: boolean;
  /** Called when the server has started. With a watchdog it may not serve clients yet. */
  readonly onStarted?: () => void;
  /** The old process, when `pgpool upgrade` has started this one. */
  readonly predecessor?: Predecessor | undefined;
};

/** `input` changes with the URL file. */
type LoadedInput = Loaded & { readonly input: ConfigInput; readonly unapplied?: readonly string[] };

/** The exit code of Pgpool-II's processes after a FATAL error. */
const FATAL_EXIT = 3;

/** Serves until the server is stopped. Resolves to the exit code, and rejects when it cannot start. */
export async function serve(options: ServeOptions): Promise<number> {
  const server = new Server(options);
  return await server.run();
}

class Server {
  readonly #options: ServeOptions;
  readonly #confDir: string;
  readonly #auth: AuthContext;
  readonly #processSecret = randomBytes(32);
  readonly #workDir: string;
  readonly #runtimeState: RuntimeStateFile;
  readonly #sendDeferredSignals = deferSignals();
  #loaded: LoadedInput;
  #watchdogStopped: Promise<void> | undefined;
  #controlService: ControlService | undefined;
  #hasFailed = false;

  constructor(options: ServeOptions) {
    this.#options = options;
    this.#confDir = directoryOf(options.configFile);
    const { configFile, input } = options;
    this.#loaded = { ...loadConfig(configSource(configFile, input)), input };
    this.#workDir = workDirectory(this.#confDir, this.#config.work_dir);
    const pidFile = this.#path(this.#config.pid_file_name);
    const detachStore = this.#statusStore("pgpool_detached") ?? noStatusStore;
    this.#runtimeState = new RuntimeStateFile(pidFile, options, this.#config, detachStore);
    this.#auth = this.#createAuth(
      () => this.#loaded,
      () => this.#config,
    );
  }

  #createAuth(loaded: () => LoadedInput, config: () => Config): AuthContext {
    const { hbaFile, builtInHba, keyFile, preloadedTls } = this.#options;
    return new AuthContext({
      config,
      pathOf: (name) => this.#path(name),
      hbaFile,
      builtInRules: () =>
        loaded().converted?.rules ?? { hba: builtInHba && loaded().input.urlSetup?.hba },
      builtInPasswords: () => loaded().input.urlSetup?.poolPasswd,
      keyFile,
      preloadedTls,
      workDir: this.#workDir,
      processSecret: this.#processSecret,
    });
  }

  /** The current configuration, including servers discovered through `cluster_source`. */
  get #config(): Config {
    const loaded = this.#loaded;
    const slots = this.#members?.places;
    if (slots === undefined) return loaded.config;
    if (this.#merged?.loaded !== loaded || this.#merged.slots !== slots) {
      const config = withDiscoveredServers(loaded.config, loaded.settings, slots);
      this.#merged = { loaded, slots, config };
    }
    return this.#merged.config;
  }
  #members: Members | undefined;
  #merged:
    | { readonly loaded: Loaded; readonly slots: MemberTable; readonly config: Config }
    | undefined;

  #path(name: string): string {
    return name === "" ? "" : resolvePath(this.#confDir, name);
  }

  async run(): Promise<number> {
    const config = this.#config;
    const destination = openLogDestination({
      settings: () => this.#config,
      directory: this.#confDir,
      clock: Date.now,
      isStderrWritable: await stderrWritableCheck(descriptorOf(config)),
    });
    const logOptions = {
      settings: () => this.#logSettings(),
      write: (lines: string, severity: LogSeverity) => destination.write(lines, severity),
      clock: Date.now,
    };
    const source = { processName: "MAIN", applicationName: "main", pid: process.pid };
    const log = createLog(logOptions, source);
    destination.announce(log);
    writeMessages(log, [...this.#loaded.messages, ...openFileWarnings(config)]);
    logUncaughtErrors(log);
    this.#options.predecessor?.useLog(log);
    const pidFile = this.#path(config.pid_file_name);
    if (this.#options.predecessor === undefined) this.#writePidFile();
    try {
      return await this.#serve(log, destination);
    } catch (error) {
      if (!(error instanceof PgpoolError)) throw error;
      log.write("FATAL", error.message, { detail: error.detail, hint: error.hint });
      await this.#options.predecessor?.reportFailure(error);
      return FATAL_EXIT;
    } finally {
      this.#auth.close();
      this.#runtimeState.remove();
      removePidFile(pidFile);
      await destination.close();
    }
  }

  #writePidFile(): void {
    const { pid_file_name, pgbouncer } = this.#config;
    writePidFile(this.#path(pid_file_name), pgbouncer ? "pgbouncer" : "pgpool");
  }

  #logSettings(): LogSettings {
    return logSettingsOf(this.#config, this.#options.debug);
  }

  async #serve(log: Log, destination: LogDestination): Promise<number> {
    const config = this.#config;
    warnOfUnusedCache(config, log);
    this.#auth.openPasswords(log);
    const transport = await openTransport(config, log, this.#options.predecessor?.sockets);
    // Bind first, so that a second instance fails before it changes any file.
    const activated = activatedSockets(this.#options.predecessor?.sockets);
    const sockets = sqlSocketsOf(transport, config, log, activated);
    // With a watchdog clients are refused until this pgpool has joined the cluster, so that they try another
    // one. In an upgrade the old process still serves them.
    const joinsFirst =
      config.use_watchdog && this.#options.predecessor === undefined && activated.length === 0;
    await (joinsFirst ? sockets.checkAddresses() : sockets.open());
    try {
      const pcpSockets = await openPcpSockets(transport, config, log);
      const http = new HttpService({
        certificates: () => this.#auth.certificates,
        config: () => this.#config,
        pcpFile: this.#options.pcpFile,
        pathOf: (name) => this.#path(name),
        log,
      });
      try {
        const resources = { transport, sockets, pcpSockets, http, destination };
        return await this.#serveWith(log, resources);
      } finally {
        await http.close();
        await this.#controlService?.close();
        await pcpSockets.close(); // last, since PCP can escalate the shutdown
      }
    } catch (error) {
      await sockets.close();
      throw error;
    }
  }

  async #serveWith(log: Log, resources: Resources): Promise<number> {
    const components = await this.#build(log, resources);
    if (components === undefined) {
      await resources.sockets.close();
      return 0;
    }
    this.#applyTlsRenewals(log, resources, components);
    void this.#options.urlFile?.watch(log, components.control);
    await this.#start(log, resources, components);
    await this.#stopOnRequest(resources, components);
    log.write("LOG", "Pgpool-II system is shutdown");
    return this.#hasFailed ? FATAL_EXIT : 0;
  }

  /** Undefined if the server is stopped while it waits for `cluster_source`. */
  async #build(log: Log, resources: Resources): Promise<Components | undefined> {
    const { sockets, pcpSockets, http, destination } = resources;
    const { predecessor } = this.#options;
    const transport = withDnsCache(resources.transport, log);
    const tls = this.#auth.tlsFiles(log);
    if (predecessor === undefined) await http.open(tls?.frontendTls);
    this.#members = this.#createMembers(log);
    const reread = () => {
      this.#loaded = this.#reread(log);
    };
    if (!(await waitForServers(this.#members, reread, log))) return undefined;
    const proxy = await this.#buildProxy(log, { transport, destination }, tls, {
      console: (text, operator) => handleConsoleQuery(text, operator, services),
      peerCommand: (message) => peers.links.respond(message),
    });
    const { deps, watchdog, cluster, engine, clients, allClients, recovery } = proxy;
    const control = new ServerControl({
      log,
      refuseClients: async (mode) => {
        const isServing = http.phase === "serving";
        http.phase = "stopping";
        await upgrades.abort();
        void sdNotify("STOPPING=1", log);
        if (mode === "smart") await cluster.finishSwitchover();
        this.#watchdogStopped ??= watchdog?.stop();
        const keepsServing = mode === "smart" && isServing;
        if (keepsServing) watchdog?.observe();
        recovery.stop();
        if (keepsServing && watchdog === undefined && hasPrimary(cluster.state)) cluster.observe();
        else this.#stopChecks(cluster);
        sockets.clients.close();
        if (this.#config.pgbouncer) await sockets.closeTcp();
      },
      untilEmpty: () => allClients.untilEmpty(),
      terminateClients: () => allClients.terminateAll(),
      reload: async () => {
        if (this.#config.pgbouncer) destination.rotate(); // logrotate sends SIGHUP
        await this.#reload(log, proxy, pauses, control);
        upgrades.onReload();
        if (!control.stopping) http.reloadTls(engine.login.tls);
      },
      onReloadResult: (error) => {
        const report = (failure: Error | undefined) => {
          this.#runtimeState.recordReload(failure);
          if (http.phase === "serving" && !upgrades.isReplaced) void sdNotifyReloaded(log);
        };
        if (error !== undefined) report(error);
        else clients.confirmReload().then(() => report(undefined), report);
      },
      rotateLog: () => destination.rotate(),
    });
    const pauses = new Pauses(allClients, log);
    const peers = createPeerService(resources.transport, {
      config: () => this.#config,
      pauses,
      reload: (): Promise<void> => services.reload("local"),
      previewReload: () => this.#previewReload(proxy, pauses),
      requireNewest: () => upgrades.requireNewest(),
      log,
    });
    const pgbouncer =
      this.#config.pgbouncer &&
      new PgbouncerControl({
        control,
        pauses,
        pidFile: this.#path(this.#config.pid_file_name),
        set: (name, value) => {
          upgrades.requireNewest();
          this.#apply(log, proxy, this.#withSetting(name, value));
          return this.#loaded.messages;
        },
        log,
      });
    // The search for the primary, which comes later, may take long.
    (pgbouncer ?? control).handleSignals();
    this.#sendDeferredSignals();
    this.#runtimeState.recordCluster(cluster.state);
    cluster.subscribe((state) => this.#runtimeState.recordCluster(state));
    const blocks = new BlockList({
      statements: () => clients.statements(),
      holders: async () => {
        await clients.refresh();
        return clients.view().holders();
      },
      apply: (list) => {
        this.#runtimeState.recordBlocks(list);
        return allClients.setBlocks(list);
      },
      requireNewest: () => upgrades.requireNewest(),
      file: new BlockFile(this.#usesWorkDir ? this.#workDir : undefined, this.#config.port, log),
      log,
    });
    void blocks.restore(predecessor?.blocks);
    const upgrades: UpgradeRequests = this.#buildUpgrades(log, resources, proxy, control, blocks);
    const pcpDeps: PcpServiceDeps = {
      isDetachedByOperator: ({ id }) =>
        this.#runtimeState.current.detached.some((node) => node.id === id && node.byOperator),
      config: () => this.#config,
      pcpFile: this.#options.pcpFile,
      clients,
      blocks,
      act: async (...command) => {
        upgrades.requireNewest();
        await pauses.act(...command);
      },
      onPeers: (command, signal) => peers.commands.execute(command, signal),
      checkMove: async (from, to) => {
        await this.#options.urlFile?.verify(silentLog);
        const next = this.#reread(silentLog, cluster.state);
        return await checkMove(this.#moveContext(next, proxy, pauses), from, to);
      },
      requireReloadable: () => upgrades.requireReloadable(),
      runNodeCommand: (execute) => upgrades.runNodeCommand(execute),
      cluster,
      recovery,
      process: control,
      watchdog,
      probeDeps: deps,
      log,
    };
    const services = { ...createPcpServices(pcpDeps), pgbouncer };
    const pcp = servePcp(pcpSockets, services, pcpDeps);
    http.services = services;
    const { configFile, input } = this.#options;
    const { PGPOOL_RUN_DIR } = process.env;
    if (input.urlSetup !== undefined || PGPOOL_RUN_DIR) {
      this.#controlService = new ControlService(services, pcpDeps, () => ({
        location: { configFile, input: this.#loaded.input },
        state: this.#runtimeState.current,
      }));
    }
    if (predecessor === undefined) await this.#controlService?.open(log);
    return { ...proxy, control, pcp };
  }

  async #buildProxy(
    log: Log,
    { transport, destination }: Pick<Resources, "transport" | "destination">,
    tls: ReturnType<AuthContext["tlsFiles"]>,
    admin: Pick<ClientServiceDeps, "console" | "peerCommand">,
  ): Promise<ProxyComponents> {
    const { predecessor } = this.#options;
    const config = this.#config;
    const hba = this.#auth.hbaRulesAtStart(log);
    const backendDeps = this.#auth.backend(transport, tls, log);
    const parser = await loadParser();

    const deps: ProbeDeps = {
      config: () => this.#config,
      backendDeps: () => engine.backendDeps,
      addressOf: (node) => engine.cluster.addressOf(node),
      credentialOf: (user) => this.#auth.passwords.credentialOf(user),
      poolKey: () => this.#auth.passwords.key,
      log,
    };
    this.#auth.serverPasswords = new AuthQuery({
      ...deps,
      primary: () => primaryOrMain(engine.state),
      steadyClock: () => performance.now(),
    });
    const watchdog = config.use_watchdog ? this.#watchdog(deps, log) : undefined;
    const decisions = new FailoverDecisions(watchdog);
    const primaryStore = this.#statusStore("pgpool_primary") ?? this.#timelineStore(log);
    const rejoinStore = this.#statusStore("pgpool_rejoinable");
    const cluster = new CurrentControlPlane({
      deps,
      peers: decisions,
      store: decisions.guardStore(this.#statusStore("pgpool_status") ?? noStatusStore),
      primaryStore: primaryStore && decisions.guardStore(primaryStore),
      synchronousStore:
        watchdog?.synchronousStore ??
        fileRecordStore(this.#recordFile("pgpool_synchronous"), () => decisions.hasControl),
      rejoinStore: rejoinStore && decisions.guardStore(rejoinStore),
      log,
      clock: Date.now,
      monotonicClock: () => performance.now(),
      pid: process.pid,
      downRequests: () => readText(`${this.#workDir}/backend_down_request`),
      drain: (nodes, timeoutMs) => allClients.drain(nodes, timeoutMs),
    });
    await predecessor?.takeControl(config);
    predecessor?.compareServers(config);
    cluster.loadStatus(this.#options.discardStatus);
    const otherProcesses: Pick<ClientServiceDeps, "cancelElsewhere" | "onDdl" | "onPoolEffects"> = {
      cancelElsewhere: async (key) => (await predecessor?.cancel(key)) === true,
      onDdl: (database) => allClients.propagate({ kind: "redefined", database }, "here"),
      onPoolEffects: (facts) => allClients.propagate({ kind: "kept", facts }, "here"),
    };
    const engine: Engine = new Engine({
      config,
      state: cluster.state,
      parser,
      login: this.#auth.login(transport, tls, hba),
      backendDeps,
      fenceLogin: () => backendLoginOf(deps, fenceLogin(deps.config())),
      monitorConnections: cluster.monitorConnections,
      createAuthQuery: (server) =>
        new AuthQuery({ ...deps, ...server, steadyClock: () => performance.now() }),
      control: cluster,
      answer: (client, facts) =>
        adminResponse(adminView(engine, client), client, facts, (user) =>
          cluster.readsAllStats(user),
        ),
      ...otherProcesses,
      hasClientsElsewhere: () => predecessor?.isRunning === true,
      ...admin,
      log,
      clock: engineClock(),
      timeOfDay: Date.now,
      steadyClock: () => performance.now(),
      ...sharedResults(config, this.#options.clearOidmaps, log),
      random: Math.random,
      pid: process.pid,
      redact: redactPasswords,
    });
    const { configFile, hbaFile, keyFile, debug } = this.#options;
    const clients = await createClientService({
      engine,
      cluster,
      transport,
      ...admin,
      ...otherProcesses,
      poolKey: () => this.#auth.passwords.key,
      processSecret: this.#processSecret,
      builtInPasswords: () => this.#loaded.input.urlSetup?.poolPasswd,
      files: { configFile, hbaFile, keyFile, debug },
      destination,
      log,
    });
    const allClients: AllClients = new AllClients(clients, predecessor);
    cluster.subscribe((state) => clients.publish(state));

    const uncleanStop = new UncleanStopTracker({
      config: () => this.#config,
      workDir: this.#workDir,
      log,
      setMayHaveDiverged: (value) => cluster.setMayHaveDiverged(value),
    });
    const recovery = new OnlineRecovery({
      deps,
      control: cluster,
      log,
      clock: () => performance.now(),
      quiesce: (timeoutMs) => watchdog?.quiesce(timeoutMs) ?? clients.quiesce(timeoutMs),
      onRecovered: (plan) => uncleanStop.recordRecovery(plan),
    });
    return {
      deps,
      watchdog,
      decisions,
      cluster,
      engine,
      clients,
      allClients,
      recovery,
      uncleanStop,
    };
  }

  #buildUpgrades(
    log: Log,
    { sockets, pcpSockets, http }: Resources,
    { watchdog, decisions, cluster, allClients, recovery }: ProxyComponents,
    control: ServerControl,
    blocks: BlockList,
  ): UpgradeRequests {
    return new UpgradeRequests({
      log,
      pidFile: this.#path(this.#config.pid_file_name),
      clients: allClients,
      blocks,
      cluster,
      process: control,
      sockets: () => sharedSockets([sockets, pcpSockets]),
      addresses: () => serverAddresses(this.#config),

      blocker: () =>
        control.stopping || http.phase !== "serving"
          ? "it is starting or stopping"
          : watchdog?.upgradeBlocker,
      recovery,
      hasWatchdog: watchdog !== undefined,
      releaseControl: () => {
        decisions.hasControl = false;
      },
      handOverNode: () => watchdog?.handOver(),
      reclaimControl: async () => {
        if (decisions.hasControl) return;
        decisions.hasControl = true;
        if (watchdog === undefined) void cluster.revote();
        await watchdog?.reclaim().catch((error: unknown) => {
          log.write("FATAL", "could not resume the watchdog", { detail: String(error) });
          this.#fail(control);
        });
      },
      retire: (pid) => {
        void sdNotify(`MAINPID=${pid}`, log);
        decisions.hasControl = false;
        this.#watchdogStopped ??= watchdog?.stop();
        recovery.stop();
        void this.#controlService?.close();
        const stoppedAccepting = Promise.all([sockets.stopAccepting(), pcpSockets.stopAccepting()]);
        control.retire(pid, Promise.all([stoppedAccepting, http.close()]));
        return stoppedAccepting;
      },
    });
  }

  #applyTlsRenewals(log: Log, { http }: Resources, { engine, clients, control }: Components): void {
    this.#auth.watchTlsFiles(log, (files) => {
      const { transport } = engine.backendDeps;
      const tls = { ...files, tlsBeforeRenewal: tlsAtLastReload(engine.backendDeps) };
      const login = this.#auth.login(transport, tls, engine.login.hba);
      clients.reconfigure(this.#config, login, this.#auth.backend(transport, tls, log));
      if (!control.stopping) http.reloadTls(login.tls);
    });
  }

  /** Joins the watchdog cluster, finds the primary and accepts clients, unless a stop comes first. */
  async #start(log: Log, { sockets, http }: Resources, components: Components): Promise<void> {
    const { watchdog, decisions, cluster, engine, clients, control } = components;
    const { predecessor } = this.#options;
    const giveUp = () => this.#fail(control);
    const handover = watchdog && (await predecessor?.takeNode());
    try {
      await watchdog?.open({ clients, cluster, process: control, giveUp }, handover, (why) =>
        predecessor?.reportFailure(why),
      );
      if (watchdog !== undefined) this.#options.onStarted?.();
      await watchdog?.joined();
      if (!control.stopping) {
        await sockets.open();
        await cluster.start();
        predecessor?.requirePrimary(cluster);
        this.#watchMembers(components);
        watchdog?.onPrimarySearchDone();
        watchdog?.reportQuorum(); // an upgrade inherits the quorum without a notice
      }
      if (!control.stopping) await clients.start();
      if (!control.stopping) {
        components.uncleanStop.start();
        void watchSlowStatements(clients, cluster.locks);
        sockets.clients.serve((client) => clients.accept(client));
        http.phase = "serving";
        if (predecessor === undefined) void sdNotify("READY=1", log);
        else {
          await http.open(engine.login.tls, "beside another process");
          await this.#controlService?.open(log);
          this.#writePidFile();
          this.#runtimeState.recordCluster(cluster.state);
          watchdog?.commitHandover();
          predecessor.takeOver();
          predecessor.shareStatus(cluster, decisions);
        }
        log.write("LOG", `pgpool-II successfully started. version ${compatibleVersion}`);
        this.#announceUrl(log);
        if (watchdog === undefined) this.#options.onStarted?.();
      }
    } catch (error) {
      await watchdog?.stop(error instanceof Error ? error.message : String(error));
      throw error;
    }
  }

  /** Waits until `ServerControl` has ended the sessions, then closes the components. */
  async #stopOnRequest({ sockets }: Resources, components: Components): Promise<void> {
    const { watchdog, clients, control, pcp } = components;
    try {
      await control.stopped;
      // An immediate stop does not wait for sessions that are committing.
      const isClean = control.stopMode !== "immediate" || clients.clientCount === 0;
      components.uncleanStop.stop({ isClean });
    } finally {
      this.#stopChecks(components.cluster);
      await Promise.all([this.#watchdogStopped, watchdog?.close()]);
      await sockets.close();
      await clients.close();
    }
    pcp.close();
  }

  #createMembers(log: Log, backends?: Config["backends"]): Members | undefined {
    const pathOf = (name: string) => this.#path(name);
    return membersOf(
      { config: () => this.#loaded.config, pathOf, workDir: this.#workDir, log },
      backends,
    );
  }

  #watchMembers({ cluster, clients, engine }: ProxyComponents): void {
    this.#members?.watch({
      changed: () => {
        cluster.reconfigured("cluster_source changed the members");
        clients.reconfigure(this.#config, engine.login, engine.backendDeps);
      },
      leave: (node) => cluster.removeNode(node),
      onTopology: (leader, lags) => cluster.onTopology(leader, lags),
      exclude: (node, isExcluded) => cluster.excludeFromLoadBalancing(node, isExcluded),
    });
  }

  #stopChecks(cluster: CurrentControlPlane): void {
    this.#members?.stop();
    cluster.stop();
  }

  #fail(control: ServerControl): void {
    this.#hasFailed = true;
    control.stop("fast");
  }

  /** Without pgpool.conf, node status is saved only if work_dir is set. */
  get #usesWorkDir(): boolean {
    const { builtIn, isPgbouncer } = this.#options.input;
    return (builtIn === undefined && !isPgbouncer) || this.#loaded.settings.has("work_dir");
  }

  #statusStore(name: string) {
    return this.#usesWorkDir ? statusStore(`${this.#workDir}/${name}`) : undefined;
  }

  /** `synchronous_mode` cannot work without its record, and a start from URLs has no work_dir. */
  #recordFile(name: string) {
    const cluster = this.#options.observed?.responding[0]?.lineage.systemIdentifier;
    if (this.#usesWorkDir || cluster === undefined) return this.#statusStore(name);
    // Other pgpools share the directory, and an earlier start may have served another cluster.
    const { port, pgpoolNodeId = 0 } = this.#config;
    return stateFile(process.env, [name, cluster, port, pgpoolNodeId].join("."));
  }

  #timelineStore(log: Log): TimelineStore | undefined {
    const { observed, discardStatus } = this.#options;
    const store = observed && new TimelineStore(openStateDirectory(process.env), observed);
    if (!discardStatus) store?.checkAtStartup(log);
    return store;
  }

  #announceUrl(log: Log): void {
    const { urlSetup } = this.#options.input;
    if (urlSetup === undefined) return;
    for (const warning of urlSetup.warnings) log.write("WARNING", warning);
    process.stdout.write(`pgpool is ready at ${clientUrl(urlSetup, this.#config)}\n`);
  }

  #watchdog(deps: ProbeDeps, log: Log): Watchdog {
    return new Watchdog({
      replicaFile: this.#recordFile(
        this.#config.wd_store === "etcd" ? "pgpool_synchronous_etcd" : "pgpool_synchronous_replica",
      ),
      discardsStatus: this.#options.discardStatus,
      config: () => this.#config,
      pathOf: (name) => this.#path(name),
      onQuorum: (hasQuorum) => this.#runtimeState.recordQuorum(hasQuorum),
      log,
      query: async ({ hostname, pgpoolPort }) => {
        const { wd_interval, wd_lifecheck_query, ...config } = this.#config;
        const timeoutMs = (Math.floor(wd_interval / 2) + 1) * 1000;
        const port = pgpoolPort || config.port;
        const address = pgpoolAddress("peer", hostname, port, timeoutMs);
        const login = {
          user: config.wd_lifecheck_user || "nobody",
          password: config.wd_lifecheck_password,
          database: config.wd_lifecheck_dbname,
          applicationName: "lifecheck_ping",
          parameter: "wd_lifecheck_user",
        };
        const limit = { timeoutMs, signal: new AbortController().signal };
        try {
          await withServer(deps, address, login, limit, (server) =>
            queryRows(server, wd_lifecheck_query),
          );
          return true;
        } catch (error) {
          // Local resource exhaustion does not mean that the peer is down.
          return resourceErrorOf(error) !== undefined;
        }
      },
    });
  }

  /** Without `state`, no server is in use yet. */
  #reread(log: Log, state?: ClusterState): LoadedInput {
    log.write("LOG", "reload config files.");
    const isDown = (id: number) => !state?.nodes.some((node) => node.id === id && isLive(node));
    const input = this.#options.urlFile?.reread(log, this.#loaded.input) ?? this.#loaded.input;
    const source = configSource(this.#options.configFile, input, this.#loaded.converted);
    const reloaded = reloadConfig(this.#loaded, source, isDown);
    writeMessages(log, reloaded.messages);

    if (reloaded.refusal !== undefined) throw reloaded.refusal;
    return { ...reloaded, input };
  }

  #withSetting(name: string, value: string): LoadedInput {
    const { converted } = this.#loaded;
    if (converted === undefined) throw new Error("SET requires PgBouncer mode");
    const files = fileSource(this.#options.configFile, this.#options.input);
    const source = withConsoleSetting(files, converted, { name, value });
    const reloaded = reloadConfig(this.#loaded, source, () => false);
    if (reloaded.refusal !== undefined) throw reloaded.refusal;
    return { ...reloaded, input: this.#loaded.input };
  }

  async #reload(
    log: Log,
    proxy: ProxyComponents,
    pauses: Pauses,
    control: ServerControl,
  ): Promise<void> {
    const { predecessor } = this.#options;
    await this.#options.urlFile?.verify(log);
    const next = this.#reread(log, proxy.cluster.state);
    const move = await planMove(this.#moveContext(next, proxy, pauses));
    if (move === undefined) await proxy.cluster.prepareReload(next.config);
    const isPausedMove = move?.servers !== undefined;
    if (isPausedMove && control.stopping)
      throw new ConfigError("cannot move the cluster during a shutdown");
    this.#apply(log, proxy, next, move);
    this.#runtimeState.recordUnapplied(next.unapplied ?? []);
    if (isPausedMove) predecessor?.disconnectClients();
    else predecessor?.reload(next.config);
  }

  async #previewReload(proxy: ProxyComponents, pauses: Pauses): Promise<ReloadTarget | undefined> {
    await this.#options.urlFile?.verify(silentLog);
    const { state } = proxy.cluster;
    const next = this.#reread(silentLog, state);
    const move = await planMove(this.#moveContext(next, proxy, pauses));
    if (move !== undefined) return { isMove: true, address: move.address, serverId: move.serverId };
    const writer = state.nodes.find(({ id }) => id === settledPrimaryOrMain(state));
    return writer && { isMove: false, address: serverOf(writer), serverId: writer.identity?.id };
  }

  #moveContext(next: LoadedInput, proxy: ProxyComponents, pauses: Pauses): MoveContext {
    const { deps, engine, clients, cluster, recovery } = proxy;
    return {
      next,
      current: deps,
      withProbeDeps: (config, run) =>
        this.#withProbeDeps({ ...next, config }, engine.backendDeps.transport, run),
      pathOf: (name) => this.#path(name),
      hasUrlFile: this.#options.urlFile !== undefined,
      pauses,
      clients,
      cluster,
      recovery,
    };
  }

  /** The new servers may need other passwords and certificates, which must not apply yet. */
  async #withProbeDeps<T>(
    next: LoadedInput,
    transport: Transport,
    run: (deps: ProbeDeps) => Promise<T>,
  ): Promise<T> {
    const { config } = next;
    const log = silentLog; // `#apply` logs these messages
    const auth = this.#createAuth(
      () => next,
      () => config,
    );
    try {
      auth.openPasswords(log);
      const backendDeps = auth.backend(transport, auth.tlsFiles(log), log);
      return await run({
        config: () => config,
        backendDeps: () => backendDeps,
        addressOf: (node) => nodeAddress(config, node),
        credentialOf: (user) => auth.passwords.credentialOf(user),
        poolKey: () => auth.passwords.key ?? this.#auth.passwords.key,
        log,
      });
    } finally {
      auth.close();
    }
  }

  #apply(log: Log, proxy: ProxyComponents, next: LoadedInput, move?: Move): void {
    const { engine, clients, cluster } = proxy;
    const { transport } = engine.backendDeps;
    const [loaded, members] = [this.#loaded, this.#members];
    this.#loaded = next;
    let login: LoginDeps;
    let backendDeps: BackendDeps;
    try {
      if (move !== undefined) this.#members = this.#createMembers(log, move.servers);
      clients.checkReload?.(this.#config);
      const { tls, hba } = this.#auth.reloadFiles(log);
      login = this.#auth.login(transport, tls, hba);
      backendDeps = this.#auth.backend(transport, tls, log);
    } catch (error) {
      [this.#loaded, this.#members] = [loaded, members]; // a reload is atomic
      throw error;
    }
    this.#auth.reloadSecrets(log);
    const reconfigure = (moved?: ClusterState) =>
      clients.reconfigure(this.#config, login, backendDeps, moved);
    if (move === undefined) {
      cluster.reconfigured();
      reconfigure();
      return;
    }

    log.write("LOG", `moving the cluster: writes go to node ${move.primary} (${move.address})`);
    members?.stop();
    cluster.move(move.primary, reconfigure);
    this.#watchMembers(proxy);
  }
}

/** Opened before the other components are created. */
type Resources = {
  readonly transport: Transport;
  readonly sockets: SqlSockets;
  readonly pcpSockets: ListenSockets;
  readonly http: HttpService;
  readonly destination: LogDestination;
};

/** The components that serve clients and monitor the servers. */
type ProxyComponents = {
  readonly deps: ProbeDeps;
  readonly watchdog: Watchdog | undefined;
  readonly decisions: FailoverDecisions;
  readonly cluster: CurrentControlPlane;
  readonly engine: Engine;
  readonly clients: ClientService;
  readonly allClients: AllClients;
  readonly recovery: OnlineRecovery;
  readonly uncleanStop: UncleanStopTracker;
};

type Components = ProxyComponents & {
  readonly control: ServerControl;
  readonly pcp: ReturnType<typeof servePcp>;
};

/** Undefined when one of them cannot be shared. */
function sharedSockets(
  all: readonly Pick<ListenSockets, "shared">[],
): readonly SharedSocket[] | undefined {
  const found = all.map(({ shared }) => shared);
  return found.includes(undefined) ? undefined : found.flatMap((sockets) => sockets ?? []);
}
