/**
 * Starts a pgpool as a user would: this project's binary, the real Pgpool-II or PgBouncer, with a
 * configuration from an object.
 */
import type { ChildProcess } from "node:child_process";
import { existsSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  type CommandResult,
  eventually,
  findProgram,
  freePort,
  isExecutable,
  processTree,
  repositoryRoot,
  runCommand,
  type Scope,
  type ServerProcess,
} from "./machine.ts";
import { superuser } from "./postgres.ts";
import { type Login, RawClient, type Target } from "./raw_client.ts";

export type Program =
  | { readonly kind: "ours"; readonly path: string }
  | { readonly kind: "pgpool2"; readonly path: string };

/** The binary made by `npm run build`; undefined before the first build. */
export function ourBinary(): Program | undefined {
  const path = join(repositoryRoot, "dist/pgpool");
  return isExecutable(path) ? { kind: "ours", path } : undefined;
}

/** The path of Pgpool-II where the package pgpool2 is installed. */
export function originalPgpool(): Program | undefined {
  const path = findProgram("pgpool");
  return path === undefined ? undefined : { kind: "pgpool2", path };
}

/**
 * The program for the cluster tests: this project's binary or, with PGPOOL_PROGRAM=original in the
 * environment, the real Pgpool-II. That shows what Pgpool-II does where its manual is unclear.
 */
export function programUnderTest(): Program | undefined {
  const { PGPOOL_PROGRAM } = process.env;
  return PGPOOL_PROGRAM === "original" ? originalPgpool() : ourBinary();
}

/** A line of pcp.conf for an administrator with the password `secret`. */
export const pcpAdmin = "admin:5ebe2294ecd0e0f08eab7690d2a6ee69";

/**
 * Each check of a node opens a connection to it, and tests with several nodes check each second. A pgpool
 * that runs for long, and whose tests wait for no check, can have the period that users have.
 */
export const defaultChecks = { sr_check_period: 10 } as const;

export type Backend = { readonly host: string; readonly port: number; readonly weight?: number };
export type ConfigValue = string | number | boolean;

export type PgpoolOptions = {
  /** The default is `programUnderTest()`. */
  readonly program?: Program | undefined;
  readonly backends: readonly Backend[];
  /** Parameters that replace the defaults of the tests. */
  readonly config?: Readonly<Record<string, ConfigValue>>;
  /** Lines of pool_hba.conf. They turn on enable_pool_hba. */
  readonly hba?: readonly string[];
  /** Lines of pool_passwd, such as `alice:TEXTsecret`. */
  readonly passwd?: readonly string[];
  readonly pcpUsers?: readonly string[];
  /** The first line of the key file for AES entries. */
  readonly key?: string;
  readonly args?: readonly string[];
  readonly env?: Readonly<Record<string, string | undefined>>;
  /** The address for clients; the default is 127.0.0.1. */
  readonly host?: string;
  /** The default is two free ports of this machine. A host in a namespace has all its ports. */
  readonly ports?: { readonly port: number; readonly pcpPort: number };
  /** Arguments before the program, such as those that run it in a network namespace. */
  readonly under?: readonly string[];
  /** Other files beside pgpool.conf, by name. */
  readonly files?: Readonly<Record<string, string>>;
  /** Only writes the files, and does not start the program. */
  readonly startLater?: boolean;
};

export type ShowRow = Readonly<Record<string, string>>;

export class Pgpool {
  readonly host: string;
  readonly port: number;
  readonly pcpPort: number;
  /** The directory of pgpool.conf, the log, the sockets and pgpool_status. */
  readonly dir: string;
  readonly program: Program;
  readonly #scope: Scope;
  readonly #options: PgpoolOptions;
  #process: ServerProcess | undefined;

  private constructor(scope: Scope, program: Program, options: PgpoolOptions, ports: number[]) {
    this.#scope = scope;
    this.#options = options;
    this.program = program;
    this.host = options.host ?? "127.0.0.1";
    [this.port = 0, this.pcpPort = 0] = ports;
    const name = options.host === undefined ? `${this.port}` : `${this.host}-${this.port}`;
    this.dir = scope.makeDir(`pgpool-${name}`);
  }

  /** Writes the files, starts the program unless told otherwise, and waits until it listens. */
  static async create(scope: Scope, options: PgpoolOptions): Promise<Pgpool> {
    const program = options.program ?? programUnderTest();
    if (program === undefined) throw new Error("dist/pgpool is missing: run npm run build first");
    const prepare = async () => {
      const { port = await freePort(), pcpPort = await freePort() } = options.ports ?? {};
      const pgpool = new Pgpool(scope, program, options, [port, pcpPort]);
      pgpool.writeFiles();
      return pgpool;
    };
    let pgpool = await prepare();
    if (options.startLater === true) return pgpool;
    try {
      await pgpool.start();
    } catch (error) {
      // Only tests respect port reservations, so another program may have taken a port by now.
      const portInUse = new RegExp(
        `failed to bind a socket: ".*:(${pgpool.port}|${pgpool.pcpPort})"`,
      );
      if (options.ports !== undefined || !portInUse.test(pgpool.log())) throw error;
      pgpool = await prepare();
      await pgpool.start();
    }
    return pgpool;
  }

  get configPath(): string {
    return join(this.dir, "pgpool.conf");
  }

  get tcp(): Target {
    return { host: this.host, port: this.port };
  }

  get socketPath(): string {
    return join(this.dir, `.s.PGSQL.${this.port}`);
  }

  get pid(): number {
    if (this.#process === undefined) throw new Error("pgpool was never started");
    return this.#process.pid;
  }

  get started(): boolean {
    return this.#process !== undefined;
  }

  /** The way in which it has ended, such as "exit 0"; undefined while it runs. */
  get end(): string | undefined {
    return this.#process?.end;
  }

  /** The environment for libpq programs that connect to this pgpool. */
  get env(): Record<string, string> {
    return { PGHOST: this.host, PGPORT: String(this.port), PGUSER: superuser, PGDATABASE: "test" };
  }

  /** Writes all files again with changed parameters, for a reload or restart. */
  writeFiles(changes: Readonly<Record<string, ConfigValue>> = {}): void {
    const { hba, passwd, pcpUsers, key, config } = this.#options;
    const write = (name: string, lines: readonly string[] = [], mode = 0o644) =>
      writeFileSync(join(this.dir, name), lines.map((line) => `${line}\n`).join(""), { mode });
    write("pgpool.conf", renderConfig({ ...this.#defaults(), ...config, ...changes }));
    write("pool_hba.conf", hba ?? ["local all all trust", "host all all 127.0.0.1/32 trust"]);
    write("pool_passwd", passwd, 0o600);
    write("pcp.conf", pcpUsers, 0o600);
    if (key !== undefined) write(".pgpoolkey", [key], 0o600);
    for (const [name, text] of Object.entries(this.#options.files ?? {})) write(name, [text]);
  }

  #defaults(): Record<string, ConfigValue> {
    const original = this.program.kind === "pgpool2";
    const defaults: Record<string, ConfigValue> = {
      backend_clustering_mode: "streaming_replication",
      listen_addresses: this.host,
      port: this.port,
      pcp_port: this.pcpPort,
      pcp_listen_addresses: this.host,
      pcp_socket_dir: this.dir,
      // The parameter had another name before 4.4, and Debian has an older version.
      [original ? "socket_dir" : "unix_socket_directories"]: this.dir,
      [original ? "logdir" : "work_dir"]: this.dir,
      pid_file_name: join(this.dir, "pgpool.pid"),
      pool_passwd: "pool_passwd",
      enable_pool_hba: this.#options.hba !== undefined,
      sr_check_user: superuser,
      sr_check_database: "postgres",
      sr_check_period: this.#options.backends.length > 1 ? 1 : defaultChecks.sr_check_period,
      health_check_period: 0,
      failover_on_backend_error: false,
    };
    const { PGPOOL_TEST_TRANSPORT: transport, PGPOOL_TEST_WORKERS: workers } = process.env;
    if (transport !== undefined && !original) Object.assign(defaults, { transport });
    if (workers !== undefined && !original) Object.assign(defaults, { workers });
    const { PGPOOL_TEST_MAX_SERVER_CONNECTIONS: limit } = process.env;
    if (limit !== undefined && !original)
      Object.assign(defaults, { max_server_connections: limit });
    const { use_watchdog: watched } = this.#options.config ?? {};
    if (watched === true) Object.assign(defaults, { wd_ipc_socket_dir: this.dir });
    for (const [i, { host, port, weight }] of this.#options.backends.entries()) {
      defaults[`backend_hostname${i}`] = host;
      defaults[`backend_port${i}`] = port;
      defaults[`backend_weight${i}`] = weight ?? 1;
      defaults[`backend_flag${i}`] = "DISALLOW_TO_FAILOVER";
    }
    return defaults;
  }

  /** The command line for tests that start the program themselves. */
  get argv(): [string, ...string[]] {
    const file = (name: string) => join(this.dir, name);
    const words = [
      ...(this.#options.under ?? []),
      this.program.path,
      ...["-n", "-f", this.configPath, "-F", file("pcp.conf"), "-a", file("pool_hba.conf")],
      ...(this.#options.key === undefined ? [] : ["-k", file(".pgpoolkey")]),
      ...(this.#options.args ?? []),
    ];
    return words as [string, ...string[]];
  }

  /**
   * Starts the program in the foreground and waits for its port. When it ends first, the error has its log.
   */
  async start(): Promise<void> {
    const { use_watchdog: isWatched } = this.#options.config ?? {};
    await this.launch().untilReady(async () => {
      // With a watchdog the port is open for a moment to check it, and then closed until the node has joined.
      // PCP listens only after that moment.
      if (isWatched === true && this.program.kind === "ours") {
        (await RawClient.connect({ path: join(this.dir, `.s.PGSQL.${this.pcpPort}`) })).destroy();
      }
      (await RawClient.connect(this.tcp)).destroy();
      // This socket is created after the others.
      const isElsewhere = "unix_socket_directories" in (this.#options.config ?? {});
      return isElsewhere || existsSync(this.socketPath);
    });
  }

  /** Starts the program without waiting. */
  launch(): ServerProcess {
    const started = this.#scope.start({
      name: `${this.program.kind} on ${this.host}:${this.port}`,
      argv: this.argv,
      logPath: join(this.dir, "pgpool.log"),
      env: { ...this.#options.env },
    });
    this.#process = started;
    return started;
  }

  /** Waits until a client can run a query, not only connect. */
  async untilServing(database = "test"): Promise<void> {
    await eventually(() => this.sql("SELECT 1", database), undefined, {
      deadlineMs: 30_000,
      what: "a query through pgpool",
    });
  }

  /**
   * Sends the signal of `pgpool -m MODE stop` and waits for the end; the result is "exit 0" when there was
   * no error.
   */
  async stop(mode: "smart" | "fast" | "immediate" = "fast"): Promise<string> {
    const signals = { smart: "SIGTERM", fast: "SIGINT", immediate: "SIGQUIT" } as const;
    return (await this.#process?.stop(signals[mode])) ?? "never started";
  }

  /** Sends SIGKILL to the program and all its children, as when the host loses power. */
  async kill(): Promise<void> {
    this.signalAll("SIGKILL");
    await this.#process?.stop("SIGKILL");
  }

  /** Sends the signal to all processes of Pgpool-II. This project's pgpool has only one. */
  signalAll(signal: NodeJS.Signals): void {
    if (this.#process?.running !== true) return;
    // so that it starts no further processes
    if (signal === "SIGKILL" || signal === "SIGSTOP") this.signal("SIGSTOP");
    for (const pid of processTree(this.#process.pid)) {
      try {
        process.kill(pid, signal);
      } catch {
        // the process has ended meanwhile
      }
    }
  }

  signal(signal: NodeJS.Signals): void {
    this.#process?.signal(signal);
  }

  /** Rewrites pgpool.conf and asks for a reload. Wait for its effect with `eventually`. */
  reload(changes: Readonly<Record<string, ConfigValue>> = {}): void {
    this.writeFiles(changes);
    this.signal("SIGHUP");
  }

  log(): string {
    return this.#process?.log() ?? "";
  }

  /** Waits for a match in the log since the last start, and returns it. */
  async logged(pattern: RegExp, deadlineMs = 10_000): Promise<RegExpExecArray> {
    const found = await eventually(
      () => pattern.exec(this.#process?.ownLog() ?? ""),
      (match) => match !== null,
      { deadlineMs, what: `${pattern} in the log` },
    );
    if (found === null) throw new Error("unreachable: eventually returned what it refuses");
    return found;
  }

  status(): string {
    const path = join(this.dir, "pgpool_status");
    return existsSync(path) ? readFileSync(path, "utf8") : "";
  }

  /**
   * Opens a session with a connection to each node. A login waits only half a second for a standby, and a
   * busy machine may take longer. A session without that connection reads from other nodes.
   */
  async loginAllNodes(login: Login, deadlineMs?: number): Promise<RawClient> {
    const attempt = async () => {
      const before = this.#skipped();
      const client = await RawClient.login(this.tcp, login, deadlineMs);
      const after = this.#skipped();
      // A node that was skipped at the beginning may be used again by now, but not by this session.
      if (before.now === 0 && after.times === before.times) return client;
      await client.terminate();
      return undefined;
    };
    const found = await eventually(
      () => attempt().catch((error: Error) => error),
      (result) => result !== undefined,
      { what: "a session with all nodes" },
    );
    if (found instanceof RawClient) return found;
    throw found;
  }

  /** Like `RawClient.session`, with `loginAllNodes`. */
  async sessionAllNodes<T>(login: Login, body: (client: RawClient) => Promise<T>): Promise<T> {
    return (await this.loginAllNodes(login)).during(body);
  }

  /** The number of nodes that logins have begun to skip, and of those that they skip now. */
  #skipped(): { readonly times: number; readonly now: number } {
    const log = this.#process?.ownLog() ?? "";
    const doubtful = new Map<string, boolean>();
    let times = 0;
    for (const [, node = "", verb] of log.matchAll(
      /DB node (\d+) \(\S+\) (is slow to accept connections|is used for logins again)/g,
    )) {
      const begins = verb === "is slow to accept connections";
      if (begins) times++;
      doubtful.set(node, begins);
    }
    return { times, now: [...doubtful.values()].filter(Boolean).length };
  }

  /** Runs `text` as one simple query on a new connection, and returns the rows as text. */
  sql(text: string, database = "test", user = superuser): Promise<Record<string, string | null>[]> {
    return RawClient.session(this.tcp, { user, database }, (client) => client.rows(text));
  }

  /**
   * Runs a PCP command such as `pcp(["detach-node", "-n", "1"])` as the first of `pcpUsers`, whose password
   * is `secret`. Uses this project's program for Pgpool-II too.
   */
  pcp(words: readonly string[], onStart?: (child: ChildProcess) => void): Promise<CommandResult> {
    const [entry = ""] = this.#options.pcpUsers ?? [];
    const passFile = join(this.dir, "pcppass");
    writeFileSync(passFile, "*:*:*:secret\n", { mode: 0o600 });
    const user = entry.split(":")[0] ?? "";
    const where = ["-h", this.host, "-p", String(this.pcpPort), "-U", user];
    const env = { PCPPASSFILE: passFile };
    const { path } = ourBinary() ?? this.program;
    const options = { env, ...(onStart && { onStart }) };
    const [name = "", ...args] = words;
    if (!name.startsWith("pcp_")) return runCommand([path, "pcp", ...words, ...where], options);
    // The classic programs differ by the name of the executable.
    const link = join(this.dir, name);
    if (!existsSync(link)) symlinkSync(path, link);
    return runCommand([link, ...args, ...where], options);
  }

  /**
   * Returns the rows of a SHOW command such as `show("pool_nodes")`. The values are text and never NULL.
   */
  async show(name: string, database = "test"): Promise<ShowRow[]> {
    const rows = await this.sql(`SHOW ${name}`, database);
    return rows.map((row) =>
      Object.fromEntries(Object.entries(row).map(([column, value]) => [column, value ?? ""])),
    );
  }
}

function renderConfig(config: Readonly<Record<string, ConfigValue>>): string[] {
  return Object.entries(config).map(([name, value]) => {
    if (typeof value === "boolean") return `${name} = ${value ? "on" : "off"}`;
    if (typeof value === "number") return `${name} = ${value}`;
    // Backslashes stay as they are: the file has an escape only for quotes.
    return `${name} = '${value.replaceAll("'", "\\'")}'`;
  });
}
