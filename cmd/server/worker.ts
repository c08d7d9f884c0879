/**
 * A worker process (`workers`). The main process accepts clients, reads pgpool.conf, tracks the
 * backend status and writes the log.
 */
import { joinedView } from "../../core/admin/joined_view.ts";
import type { Log, LogSeverity } from "../../core/base/ports.ts";
import { primaryOrMain } from "../../core/base/state.ts";
import { directoryOf, resolvePath } from "../../core/config/path.ts";
import type { Config } from "../../core/config/schema.ts";
import { createLog, logSettingsOf } from "../../core/log/log.ts";
import { redactPasswords } from "../../core/log/redact.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { AuthQuery } from "../../proxy/auth/auth_query.ts";
import { adminAnswer, adminView } from "../../proxy/engine/admin.ts";
import { actOnDatabase } from "../../proxy/engine/database_actions.ts";
import { Engine } from "../../proxy/engine/engine.ts";
import { engineClock } from "../../proxy/engine/engine_clock.ts";
import { adoptDescriptor } from "../../proxy/transport/bun.ts";
import type { Conn, RawSockets } from "../../proxy/transport/conn.ts";
import { closeWhenRunning, endWithParent } from "../../proxy/transport/kernel/pair.ts";
import { withKnownNames } from "../../proxy/transport/names.ts";
import { BlockingRequest } from "../../proxy/workers/blocking_request.ts";
import { Calls } from "../../proxy/workers/calls.ts";
import {
  type AllReports,
  descriptors,
  type Held,
  type MainDuties,
  type WorkerDuties,
  type WorkerLoad,
  type WorkerSetup,
} from "../../proxy/workers/duties.ts";
import { type FilesInForce, inForce } from "../../proxy/workers/files_in_force.ts";
import { PassedClients } from "../../proxy/workers/passed_clients.ts";
import { Redefinitions } from "../../proxy/workers/redefinitions.ts";
import { activityOf, countsOf, type Detail, reportOf } from "../../proxy/workers/report.ts";
import { workDirectory } from "../cli/default_paths.ts";
import { Worlds } from "./auth/worlds.ts";
import { loadParser } from "./load_parser.ts";
import { surviveInternalErrors } from "./process/internal_errors.ts";
import { QUEUE_MAX } from "./process/standard_error.ts";
import { openTransport } from "./transport.ts";

export type WorkerFiles = {
  readonly configFile: string;
  readonly hbaFile: string;
  readonly keyFile: string | undefined;
  readonly debug: boolean;
};

type Main = Calls<MainDuties>;

/** Runs until the main process exits or closes the connection. */
export async function work(files: WorkerFiles): Promise<void> {
  // A signal for the whole process group is for the main process, which stops its workers.
  for (const signal of ["SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2"] as const) {
    process.on(signal, () => {});
  }
  for (const descriptor of Object.values(descriptors)) closeWhenRunning(descriptor);
  endWithParent(); // works even if this process hangs
  const conn = await adoptDescriptor(descriptors.calls, { kind: "unix" }, new Uint8Array());
  let worker: Worker | undefined;
  const duties = {
    isThere() {},
    async begin(setup: WorkerSetup): Promise<WorkerLoad> {
      worker = await Worker.begin(files, setup, main);
      Object.assign(duties, worker.duties);
      return worker.load;
    },
  };
  const main: Main = new Calls<MainDuties>(conn, duties, () => {
    worker?.close();
    process.exit(0);
  });
  await new Promise(() => {});
}

/** Load changes within this interval after a report are coalesced. */
const LOAD_TOLD_MS = 5;

/** For messages that the main process logs already. */
const silent: Log = { enabled: () => false, write() {}, as: () => silent };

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
    main.tell("log", lines, severity);
  };
}

class Worker {
  readonly duties: Omit<WorkerDuties, "begin" | "isThere">;
  readonly #main: Main;
  readonly #engine: Engine;
  readonly #worlds: Worlds;
  readonly #log: Log;
  readonly #blockingRequest = new BlockingRequest(descriptors.questions);
  readonly #holds = new Map<number, { release(): void }>();
  #lastHold = 0;
  #told: AllReports | undefined;
  #given = 0;
  /** Rate-limits load reports. */
  #loadTimer: ReturnType<typeof setTimeout> | undefined;
  #isLoadOutdated = false;
  #toldActivity = 0;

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
    surviveInternalErrors(log);
    const transport = withKnownNames(await openTransport(setup.config, silent), log);
    const { raw } = transport;
    if (raw === undefined) {
      throw new Error("the kernel's sockets, which clients are handed over by, cannot be opened");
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
    readonly transport: ReturnType<typeof withKnownNames>;
    readonly parser: Awaited<ReturnType<typeof loadParser>>;
  }) {
    const confDir = directoryOf(files.configFile);
    this.#main = main;
    this.#log = log;
    const worlds = new Worlds({
      ...files,
      builtInPasswords: setup.builtInPasswords,
      config: () => settings.config,
      pathOf: (name) => (name === "" ? "" : resolvePath(confDir, name)),
      workDir: workDirectory(confDir, setup.config.work_dir),
      processSecret: setup.processSecret,
    });
    this.#worlds = worlds;
    worlds.openPasswords(silent, log);
    if (setup.poolKey !== undefined) worlds.passwords.useKey(setup.poolKey);
    worlds.serverPasswords = new AuthQuery({
      config: () => settings.config,
      backendWorld: () => this.#engine.backendWorld,
      addressOf: (node) => this.#engine.addressOf(node),
      credentialOf: (user) => worlds.passwords.credentialOf(user),
      poolKey: () => worlds.passwords.key,
      log,
      primary: () => primaryOrMain(this.#engine.state),
      steadyClock: () => performance.now(),
    });
    const worldsOf = (files: FilesInForce) => {
      const { login, backendWorld } = inForce(files);
      const { tls: withServers, peerTls: withPeers } = backendWorld;
      const tls = { withClients: login.tls, withServers, withPeers };
      return {
        login: worlds.login(transport, tls, login.hba),
        backendWorld: worlds.backend(transport, tls, log),
      };
    };
    const { part, state, slots, sharedPlaces } = setup;
    const redefinitions = new Redefinitions((databases) => main.tell("redefined", databases));
    const engine = new Engine({
      ...worldsOf(setup.files),
      config: setup.config,
      state,
      parser,
      control: {
        connected: (node) => main.tell("connected", node),
        suspect: (node, why) => main.tell("suspect", node, why),
        lost: (node, sign, why) => main.tell("lost", node, sign, why),
        disagreed: (nodes, why) => main.ask("disagreed", [nodes, why]),
        healthOf: (node) => this.#told?.health[node] ?? { stats: undefined, answers: undefined },
      },
      answer: (client, facts) => {
        const { user } = client.request;
        const own = adminView(engine, client);
        const detail = detailFor(facts);
        const told = detail && this.#ask(user, detail);
        const view = told === undefined ? own : joinedView(own, told.reports);
        return adminAnswer(view, client, facts, () => told?.readsAllStats === true);
      },
      cancelElsewhere: (key) => main.ask("cancel", [key]),
      console: (text, { signal, ...operator }) => main.ask("console", [text, operator], signal),
      onRedefined: (database) => redefinitions.note(database),
      onKeptConcerned: (facts) => main.tell("keptConcerned", facts),
      among: {
        part,
        slots,
        sharedPlaces,
        others: {
          nodeOfPid: (pid) => {
            const servers = this.#ask("", "brief")?.reports.flatMap((report) => report.servers);
            return servers?.find((server) => server.pid === pid)?.node;
          },
          loginEnded: (origin, isRight) => main.tell("loginEnded", origin, isRight),
          findSlot: () => main.ask("findSlot", []),
          findSharedPlace: () => main.ask("findSharedPlace", []),
          areSlotsHeldForGood: () => main.ask("areSlotsHeldForGood", []),
          loadChanged: () => this.#loadChanged(),
          tick: () => this.#tellCounts(),
        },
      },
      log,
      clock: engineClock(setup.clockBehindMs),
      timeOfDay: Date.now,
      steadyClock: () => performance.now(),
      random: Math.random,
      pid: setup.firstNumber,
      redact: redactPasswords,
    });
    this.#engine = engine;
    this.duties = {
      cancel: async (key) =>
        engine.cancelKeys.holderOf(key) !== undefined && (await engine.cancel(key)),
      publish: (next) => engine.publish(next),
      reconfigure: (config, inForceNow) => {
        settings.config = config;
        worlds.renewSecrets(silent, log);
        const { login, backendWorld } = worldsOf(inForceNow);
        engine.reconfigure(config, login, backendWorld);
      },
      drain: async (nodes, timeoutMs) => this.#hold(await engine.draining.drain(nodes, timeoutMs)),
      quiesce: async (timeoutMs, signal) =>
        this.#hold(await engine.draining.quiesce(timeoutMs, signal)),
      release: (id) => {
        this.#holds.get(id)?.release();
        this.#holds.delete(id);
      },
      act: (action, database, signal) => actOnDatabase(engine, action, database, signal),
      killClient: (pid) => engine.clients.kill(pid),
      report: (detail) => reportOf(engine, detail),
      giveSlots: (count) => {
        const given = engine.clients.giveSlots(count);
        this.#loadChanged();
        return given;
      },
      giveSlotInTurn: async () => {
        const given = await engine.clients.giveSlotInTurn();
        this.#loadChanged();
        return given;
      },
      areSlotsHeldForGood: () => engine.clients.areSlotsHeldForGood(),
      giveSharedPlace: () => engine.clients.giveSharedPlace(),
      takeSlots: (given) => {
        engine.slots.take(given);
        this.#loadChanged();
      },
      keptConcerned: (facts) => engine.adjustKept(facts),
      redefined: (databases) => {
        for (const database of databases) engine.redefinedElsewhere(database);
      },
      loginEnded: (origin, isRight) => engine.loginDelays.note(origin, isRight),
      startCold: () => engine.startCold(),
      turnAway: () => engine.clients.turnAway(),
      terminateAll: () => engine.terminateAll(),
      untilEmpty: () => engine.untilEmpty(),
    };
  }

  close(): void {
    this.#worlds.close();
  }

  #acceptClients(raw: RawSockets): void {
    const main = this.#main;
    const serve = (conn: Conn) => this.#engine.accept(conn);
    const clients = new PassedClients(descriptors.clients, (socket) => {
      this.#given++;
      if (socket !== undefined) raw.adopt(socket, serve);
      else this.#log.write("WARNING", "a client was turned away: no file descriptor is left");
      this.#loadChanged();
    });
    main.betweenMessages = () => clients.acceptUpTo(main.handled);
    raw.watch(descriptors.clients, main.betweenMessages);
  }

  /** Reports from all workers. Without a response, only local clients are shown. */
  #ask(user: string, detail: Detail): AllReports | undefined {
    this.#told = this.#blockingRequest.ask({
      user,
      detail,
      report: reportOf(this.#engine, detail),
    });
    if (this.#told === undefined) {
      const message = "the main process does not say what the other workers do";
      this.#log.write("WARNING", message);
    }
    return this.#told;
  }

  /** The counters must outlive this process. An idle worker sends nothing, to avoid wakeups. */
  #tellCounts(): void {
    const activity = activityOf(this.#engine);
    if (activity === this.#toldActivity) return;
    this.#toldActivity = activity;
    this.#main.tell("counted", countsOf(this.#engine));
  }

  #hold({ empty, release }: { readonly empty: boolean; release(): void }): Held {
    const id = ++this.#lastHold;
    this.#holds.set(id, { release });
    return { id, empty };
  }

  get load(): WorkerLoad {
    const { clientCount: clients, busyCount: busy, slots } = this.#engine;
    const { freeCount: freeSlots, waitingCount: waiting, waitingSince } = slots;
    return { clients, busy, freeSlots, waiting, waitingSince, given: this.#given };
  }

  #loadChanged(): void {
    this.#isLoadOutdated = this.#loadTimer !== undefined;
    if (this.#isLoadOutdated) return;
    this.#main.tell("loadChanged", this.load);
    this.#loadTimer = setTimeout(() => {
      this.#loadTimer = undefined;
      if (this.#isLoadOutdated) this.#loadChanged();
    }, LOAD_TOLD_MS);
  }
}

/** SHOW commands that need no reports from other workers. */
const aboutOne: readonly string[] = [
  "pool_version",
  "pool_status",
  "pool_cache",
  "pool_cache_stats",
];

const aboutClients: readonly string[] = ["pool_processes", "pool_pools", "pool_clients"];

/** The report detail needed from other workers, if any. */
function detailFor({ statement }: StatementFacts): Detail | undefined {
  if (statement.kind !== "show" || aboutOne.includes(statement.name)) return undefined;
  return aboutClients.includes(statement.name) ? "full" : "brief";
}
