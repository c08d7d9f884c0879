/**
 * Runs real PostgreSQL servers for tests, from this machine or conda-forge, in a directory of the test, and
 * as an unprivileged user when the tests run as root.
 */
import {
  copyFileSync,
  existsSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { basename, dirname, join } from "node:path";
import {
  condaFolder,
  findInstaller,
  installCondaPostgres,
} from "../../../cmd/setup/postgres_conda.ts";
import { containerImage, ServerContainer } from "./container.ts";
import { createDataDir, smallSegments } from "./data_templates.ts";
import {
  eventually,
  findProgram,
  freePort,
  isAlive,
  isExecutable,
  mustRun,
  processTree,
  type Running,
  runCommand,
  type Scope,
} from "./machine.ts";
import { RawClient } from "./raw_client.ts";

/** The administrator's role on each test server, which needs no password. */
export const superuser = "postgres";

/** The real process ID. In transaction pooling, a bare call returns the client's virtual one. */
export const serverPid = "pg_backend_pid() + 0";

export type PostgresInstall = {
  readonly kind: "system" | "conda-forge" | "container";
  /** The directory of initdb, postgres, psql and the others; for a container, the directory inside it. */
  readonly bin: string;
  readonly major: number;
  /** The image, for a container. */
  readonly image?: string;
};

/** The installation of this version; `any` prefers that of the system. Undefined when there is none. */
export async function findPostgres(
  kind: PostgresInstall["kind"] | "any" = "any",
): Promise<PostgresInstall | undefined> {
  if (kind !== "conda-forge") {
    const system = await findSystemPostgres();
    if (system !== undefined || kind === "system") return system;
  }
  return findCondaPostgres();
}

/** The installation in the image of tests/cluster/postgres_image, if a container engine has it. */
export async function findContainerPostgres(): Promise<PostgresInstall | undefined> {
  const image = await containerImage();
  const system = await findSystemPostgres(); // the image is a copy of it
  return image === undefined || system === undefined
    ? undefined
    : { ...system, kind: "container", image };
}

let systemPostgres: Promise<PostgresInstall | undefined> | undefined;

/** Looks only once, as that runs two programs. */
function findSystemPostgres(): Promise<PostgresInstall | undefined> {
  systemPostgres ??= searchSystemPostgres();
  return systemPostgres;
}

async function searchSystemPostgres(): Promise<PostgresInstall | undefined> {
  const folders: string[] = [];
  const { PGBIN } = process.env;
  if (PGBIN) folders.push(PGBIN);
  const pgConfig = findProgram("pg_config");
  if (pgConfig !== undefined) folders.push((await mustRun([pgConfig, "--bindir"])).trim());
  const debian = "/usr/lib/postgresql";
  if (existsSync(debian)) {
    const majors = readdirSync(debian).sort((a, b) => Number(b) - Number(a));
    folders.push(...majors.map((major) => join(debian, major, "bin")));
  }
  const bin = folders.find((folder) => isExecutable(join(folder, "initdb")));
  return bin === undefined ? undefined : { kind: "system", bin, major: await majorOf(bin) };
}

/** Installs PostgreSQL at the first use, as `pgpool setup` does when there is none. Without `major` it is the newest. */
export async function findCondaPostgres(major?: number): Promise<PostgresInstall | undefined> {
  const folder = major === undefined ? condaFolder() : `${condaFolder()}${major}`;
  const bin = join(folder, "bin");
  const installer = findInstaller();
  if (!isExecutable(join(bin, "initdb"))) {
    if (installer === undefined) return undefined;
    await installCondaPostgres(installer, folder, { major });
  }
  return { kind: "conda-forge", bin, major: await majorOf(bin) };
}

/**
 * When the tests run as root, the servers run as another user, who may not be allowed to read this
 * repository (in a home directory, for example). Then the installation is copied to the test's directory.
 */
async function reachable(scope: Scope, install: PostgresInstall): Promise<PostgresInstall> {
  if (install.kind === "container") return install;
  const program = join(install.bin, "postgres");
  if ((await runCommand(["test", "-x", program], { owner: scope.owner })).code === 0)
    return install;
  const copy = join(scope.dir, "postgres");
  if (!existsSync(copy)) {
    await mustRun(["cp", "-a", dirname(install.bin), copy]);
    await mustRun(["chmod", "-R", "go+rX", copy]);
  }
  return { ...install, bin: join(copy, "bin") };
}

async function majorOf(bin: string): Promise<number> {
  const version = await mustRun([join(bin, "postgres"), "--version"]);
  return Number(/\(PostgreSQL\) (\d+)/.exec(version)?.[1]);
}

/** A killed server leaks its System V segment, whose id is on line 7 of the pid file. */
export async function removeSharedMemory(dataDir: string): Promise<void> {
  const path = join(dataDir, "postmaster.pid");
  const line = existsSync(path) ? readFileSync(path, "utf8").split("\n")[6] : undefined;
  const id = /^\s*\d+\s+(\d+)/.exec(line ?? "")?.[1];
  const program = findProgram("ipcrm");
  if (id !== undefined && program !== undefined) await runCommand([program, "-m", id]);
}

/** A host of a `TestNetwork`. */
type NetworkHost = { readonly address: string; readonly execPrefix: readonly string[] };

export type PostgresOptions = {
  /** The default is the loopback interface. */
  readonly networkHost?: NetworkHost;
  /** Uses 1 MB WAL segments even without a cached data directory. */
  readonly smallWalSegments?: boolean;
  readonly install?: PostgresInstall | undefined;
  /** Settings for postgresql.conf, which replace those that make test servers fast. */
  readonly settings?: Readonly<Record<string, string | number>>;
  /** Lines of pg_hba.conf after the administrator's. The default is `trust` for every client. */
  readonly hba?: readonly string[];
  /** The databases to create; the default is `test`. */
  readonly databases?: readonly string[];
};

const trustAll = [
  "local all all trust",
  "host all all 127.0.0.1/32 trust",
  "host all all ::1/128 trust",
];

export class Postgres {
  readonly host: string;
  /** Runs a command in the server's network namespace. */
  readonly execPrefix: readonly string[];
  /** Final after the first start. */
  port: number;
  readonly dataDir: string;
  /** The directory of the Unix socket at `path`. */
  readonly socketDir: string;
  readonly install: PostgresInstall;
  readonly #scope: Scope;
  #process: Running | undefined;
  #standbyCount = 0;

  private constructor(scope: Scope, install: PostgresInstall, port: number, host?: NetworkHost) {
    this.host = host?.address ?? "127.0.0.1";
    this.execPrefix = host?.execPrefix ?? [];
    this.#scope = scope;
    this.install = install;
    this.port = port;
    this.dataDir = join(scope.dir, `data-${port}`);
    this.socketDir = scope.dir;
  }

  /** Creates a new cluster and starts it. */
  static async create(scope: Scope, options: PostgresOptions = {}): Promise<Postgres> {
    const found = options.install ?? (await findPostgres());
    if (found === undefined) throw new Error("PostgreSQL is not installed");
    const install = await reachable(scope, found);
    scope.chownToOwner(scope.dir);
    const server = new Postgres(scope, install, await freePort(), options.networkHost);
    await server.#initdb(options.smallWalSegments === true ? smallSegments : []);
    server.configure(options.settings ?? {});
    server.#writeHba(options.hba ?? trustAll);
    await server.#startOnFreePort();
    // The default strategy of PostgreSQL 15 would write all pages to the WAL too.
    const strategy = install.major < 15 ? "" : " STRATEGY FILE_COPY";
    for (const database of options.databases ?? ["test"])
      await server.sql(`CREATE DATABASE "${database}"${strategy}`, "postgres");
    return server;
  }

  async #initdb(extraArgs: readonly string[]): Promise<void> {
    const { bin, kind, major } = this.install;
    const argv = (dataDir: string) =>
      [
        join(bin, "initdb"),
        ...["-D", dataDir, "-U", superuser, "-A", "trust"],
        ...["-E", "UTF8", "--no-locale", "--no-sync", ...extraArgs],
      ] as const;
    if (kind !== "container") {
      const wanted = { dataDir: this.dataDir, kind: `${kind}-${major}` };
      await createDataDir(this.#scope, wanted, async (dataDir, options) => {
        const known = major < 11 ? [] : options;
        await mustRun([...argv(dataDir), ...known], { owner: this.#scope.owner });
      });
      return;
    }
    const done = await this.#launch(argv(this.dataDir), {
      logPath: join(this.#scope.dir, `initdb-${this.port}.log`),
      listens: false,
    });
    const end = await done.ended;
    if (end !== "exit 0") throw new Error(`initdb: ${end}\n${done.log()}`);
  }

  /** A server in a container has its own network, and its port is published. */
  get #isContained(): boolean {
    return this.install.kind === "container";
  }

  async #launch(
    argv: readonly [string, ...string[]],
    { logPath, listens }: { readonly logPath: string; readonly listens: boolean },
  ): Promise<Running> {
    const scope = this.#scope;
    const options = {
      name: `PostgreSQL on ${this.port}`,
      argv,
      owner: scope.owner,
      logPath,
    };
    const [enter, ...enterArgs] = this.execPrefix;
    if (enter !== undefined) {
      // Only root can enter a namespace, so privileges are dropped inside it.
      const { uid, gid } = scope.owner;
      const asOwner = ["setpriv", `--reuid=${uid}`, `--regid=${gid}`, "--clear-groups"];
      return scope.start({
        ...options,
        owner: undefined,
        argv: [enter, ...enterArgs, ...asOwner, ...argv],
      });
    }
    const { image } = this.install;
    if (image === undefined) return scope.start(options);
    const inside = { ...options, cwd: scope.dir, image, mount: scope.dir };
    const port = listens ? this.port : undefined;
    return scope.own(await ServerContainer.start({ ...inside, port }));
  }

  get socketPath(): string {
    return join(this.socketDir, `.s.PGSQL.${this.port}`);
  }

  get logPath(): string {
    return join(this.#scope.dir, `postgres-${this.port}.log`);
  }

  get running(): boolean {
    return this.#process?.running ?? false;
  }

  get pid(): number {
    if (this.#process === undefined) throw new Error("the server was never started");
    return this.#process.pid;
  }

  /** The environment for libpq programs that connect to this server as the administrator. */
  get env(): Record<string, string> {
    return { PGHOST: this.host, PGPORT: String(this.port), PGUSER: superuser, PGDATABASE: "test" };
  }

  /** The path of a program of the installation. */
  program(name: string): string {
    const path = join(this.install.bin, name);
    const found = isExecutable(path) ? path : findProgram(name);
    if (found === undefined) throw new Error(`${name} is not installed`);
    return found;
  }

  /** Appends settings to postgresql.conf, where later lines win. They apply after a start or reload. */
  configure(settings: Readonly<Record<string, string | number>>): void {
    const { major } = this.install;
    const all = {
      port: this.port,
      listen_addresses: this.#isContained ? "*" : this.host,
      unix_socket_directories: this.socketDir,
      shared_buffers: "32MB",
      fsync: "off",
      ...(major < 11 ? {} : { jit: "off" }),
      dynamic_shared_memory_type: "mmap", // a killed server would leave its segments in /dev/shm
      max_connections: 300, // several pgpools keep connections for each user and database
      max_pred_locks_per_transaction: 10, // each start clears their memory for all connections
      ...(major < 13 ? { wal_keep_segments: 64 } : { wal_keep_size: "64MB" }),
      ...(major < 14 ? { password_encryption: "scram-sha-256" } : {}),
      max_wal_senders: 8,
      log_line_prefix: "%m [%p] %q%u@%d ",
      ...settings,
    };
    const quote = (value: string | number) => `'${String(value).replaceAll("'", "''")}'`;
    const lines = Object.entries(all).map(([name, value]) => `${name} = ${quote(value)}\n`);
    this.#write("postgresql.conf", lines.join(""), "a");
  }

  /** Replaces the rules of pg_hba.conf. They apply to new logins. */
  async setHba(lines: readonly string[]): Promise<void> {
    this.#writeHba(lines);
    await this.reload();
  }

  #writeHba(lines: readonly string[]): void {
    const admin = [`local all ${superuser} trust`, `local replication ${superuser} trust`];
    // All clients from outside of a container have the same address.
    const seen = this.#isContained
      ? lines.map((line) => line.replace("127.0.0.1/32", "0.0.0.0/0"))
      : lines;
    this.#write("pg_hba.conf", `${[...admin, ...seen].join("\n")}\n`, "w");
  }

  #write(name: string, text: string, flag: "a" | "w"): void {
    const path = join(this.dataDir, name);
    writeFileSync(path, text, { flag, mode: 0o600 });
    this.#scope.chownToOwner(path);
  }

  /** Starts the server and waits until it answers a query. */
  async start(): Promise<void> {
    const argv = [join(this.install.bin, "postgres"), "-D", this.dataDir] as const;
    const started = await this.#launch(argv, { logPath: this.logPath, listens: true });
    this.#process = started;
    await started.untilReady(async () => {
      await this.sql("SELECT 1", "postgres");
      return true;
    });
  }

  /** Only tests respect port reservations, so another program may have taken the port by now. */
  async #startOnFreePort(): Promise<void> {
    try {
      await this.start();
    } catch (error) {
      if (!/could not bind .*: Address already in use/.test(this.log())) throw error;
      this.port = await freePort();
      this.#write("postgresql.conf", `port = ${this.port}\n`, "a");
      await this.start();
    }
  }

  /** Stops the server. `fast` ends connections, `smart` waits for them, and `immediate` is a crash. */
  async stop(mode: "smart" | "fast" | "immediate" = "fast"): Promise<void> {
    const signals = { smart: "SIGTERM", fast: "SIGINT", immediate: "SIGQUIT" } as const;
    await this.#process?.stop(signals[mode]);
  }

  /** Kills the server, which then tells nobody that it ends. */
  async kill(): Promise<void> {
    if (!this.running) return;
    const tree = processTree(this.pid);
    await this.#process?.stop("SIGKILL");
    // Its child processes end by themselves. The data directory is free only afterwards.
    await eventually(
      () => tree.filter(isAlive),
      (alive) => alive.length === 0,
      {
        what: "PostgreSQL's children to end",
      },
    );
    if (!this.#isContained) await removeSharedMemory(this.dataDir);
    // Another process can get the PID in this file, which would prevent the next start.
    rmSync(`${this.socketPath}.lock`, { force: true });
  }

  /** Suspends the server with open sockets, like a machine that hangs. */
  suspend(): void {
    this.#process?.signal("SIGSTOP");
  }

  continue(): void {
    this.#process?.signal("SIGCONT");
  }

  /** Resolves when the settings and rules apply to new connections. */
  async reload(): Promise<void> {
    const loaded = () => this.value("SELECT pg_conf_load_time()", "postgres");
    const before = await loaded();
    await this.sql("SELECT pg_reload_conf()", "postgres");
    await eventually(loaded, (time) => time !== before, { what: "the settings to be read" });
  }

  log(): string {
    return this.#process?.log() ?? "";
  }

  /** Runs statements as the administrator over the Unix socket, and returns the rows as text. */
  async sql(text: string, database = "test"): Promise<Record<string, string | null>[]> {
    const client = await RawClient.login(
      { path: this.socketPath },
      { user: superuser, database, parameters: { application_name: "harness" } },
      30_000,
    );
    try {
      return await client.rows(text);
    } finally {
      client.destroy();
    }
  }

  /** Returns the first column of the first row. */
  async value(text: string, database = "test"): Promise<string | null> {
    const [row] = await this.sql(text, database);
    return Object.values(row ?? {})[0] ?? null;
  }

  /** Creates a role whose password is stored in the given way. */
  async createRole(
    name: string,
    password: string,
    encryption: "scram-sha-256" | "md5" = "scram-sha-256",
  ): Promise<void> {
    const quoted = password.replaceAll("'", "''");
    await this.sql(
      `SET password_encryption = '${encryption}'; CREATE ROLE "${name}" LOGIN PASSWORD '${quoted}'`,
    );
    await this.sql(`GRANT ALL ON SCHEMA public TO "${name}"`);
  }

  /**
   * Copies this server to a streaming standby and starts it. Uses pg_backup_start, because some packages of
   * PostgreSQL have no pg_basebackup.
   */
  async createStandby(
    settings: Readonly<Record<string, string | number>> = {},
    networkHost?: NetworkHost,
  ): Promise<Postgres> {
    const standby = new Postgres(this.#scope, this.install, await freePort(), networkHost);
    const backup = await RawClient.login(
      { path: this.socketPath },
      { user: superuser, database: "postgres" },
      60_000,
    );
    const { major } = this.install;
    const [begin, end] =
      major < 15
        ? ["pg_start_backup('standby', true, false)", "pg_stop_backup(false, false)"]
        : ["pg_backup_start('standby', true)", "pg_backup_stop(false)"];
    try {
      await backup.rows(`SELECT ${begin}`);
      await mustRun(["cp", "-a", this.dataDir, standby.dataDir], { deadlineMs: 120_000 });
      const [stop] = await backup.rows(`SELECT labelfile FROM ${end}`);
      standby.#write("backup_label", String(Object.values(stop ?? {})[0]), "w");
    } finally {
      backup.destroy();
    }
    await mustRun(["rm", "-f", join(standby.dataDir, "postmaster.pid")]);
    const name = `server${++this.#standbyCount}`;
    const host = networkHost === undefined ? this.socketDir : this.host;
    const source = `host=${host} port=${this.port} user=${superuser} application_name=${name}`;
    if (major < 12)
      standby.#write("recovery.conf", `standby_mode = on\nprimary_conninfo = '${source}'\n`, "w");
    else standby.#write("standby.signal", "", "w");
    standby.configure(major < 12 ? settings : { primary_conninfo: source, ...settings });
    await standby.#startOnFreePort();
    return standby;
  }

  /** Creates a standby that shows every commit of this server at once. */
  async createSynchronousStandby(): Promise<Postgres> {
    const standby = await this.createStandby();
    await this.sql("ALTER SYSTEM SET synchronous_commit = remote_apply", "postgres");
    await this.sql("ALTER SYSTEM SET synchronous_standby_names = '*'", "postgres");
    await this.reload();
    await eventually(
      () => this.value("SELECT sync_state FROM pg_stat_replication", "postgres"),
      (state) => state === "sync",
      { what: "the standby to be synchronous" },
    );
    return standby;
  }

  /** Waits until this standby has replayed everything that `primary` has written so far. */
  async catchUpWith(primary: Postgres): Promise<void> {
    const position = await primary.value("SELECT pg_current_wal_lsn()");
    await eventually(
      () => this.value(`SELECT pg_last_wal_replay_lsn() >= '${position}'`),
      (done) => done === "t",
      { what: "a standby to catch up" },
    );
  }

  /** Promotes this standby, and waits until that is done. */
  async promote(): Promise<void> {
    if (this.install.major >= 12) await this.sql("SELECT pg_promote(true, 30)", "postgres");
    else {
      const argv = [this.program("pg_ctl"), "promote", "-w", "-D", this.dataDir] as const;
      await mustRun(argv, { owner: this.#scope.owner });
    }
  }

  async isInRecovery(): Promise<boolean> {
    return (await this.value("SELECT pg_is_in_recovery()", "postgres")) === "t";
  }

  /** Copies a file, such as a key, to the data directory, where the server may read it. */
  addFile(path: string, name = basename(path)): void {
    const copy = join(this.dataDir, name);
    copyFileSync(path, copy);
    this.#scope.chownToOwner(copy);
  }
}
