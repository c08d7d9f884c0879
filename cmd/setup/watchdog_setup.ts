/**
 * `pgpool watchdog setup`, or watchdog_setup, creates a test watchdog cluster in the current, empty
 * directory. It runs pgpool_setup for each pgpool, and all share the same PostgreSQL clusters.
 */
import { spawn } from "node:child_process";
import {
  appendFileSync,
  chmodSync,
  existsSync,
  lchownSync,
  lstatSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { CommandFailure } from "../cli/failure.ts";
import {
  type Command,
  defineCommand,
  type Invocation,
  usageError,
  type Values,
} from "../cli/options.ts";
import { selfCommand } from "../cli/self.ts";
import { isShellSafePath } from "./files.ts";
import { serverOwner } from "./owner.ts";
import {
  type PgpoolPorts,
  portsOf,
  shutdownAllOf,
  startAllOf,
  watchdogSettings,
  withoutClusters,
} from "./watchdog_setup_files.ts";

const flags = {
  pgpools: { word: "-wn", arg: "N", brief: "number of pgpools (3)" },
  "base-port": {
    word: "-wp",
    arg: "PORT",
    brief: "base port; each pgpool uses four (50000)",
  },
  mode: { short: "m", arg: "MODE", brief: "clustering mode, as in pgpool_setup: s, r, n or i" },
  nodes: { short: "n", arg: "N", brief: "number of PostgreSQL clusters (2)" },
  port: { short: "p", arg: "PORT", brief: "accepted for compatibility" },
  "pg-port": {
    word: "-pg",
    arg: "PORT",
    brief: "first port of PostgreSQL (1000 after the pgpools' first)",
  },
  "no-stop": { brief: "leave everything running" },
  vip: { word: "-vip", arg: "IP", brief: "delegate_ip; 127.0.0.1 when no address follows" },
  debug: { short: "d", brief: "start the pgpools in debug mode" },
  "as-user": { arg: "NAME", brief: "user to run the servers as, if root" },
  help: { brief: "print this help" },
} as const;

export const watchdogSetupCommand: Command<typeof flags> = defineCommand({
  name: "watchdog_setup",
  brief: "create a watchdog test cluster in an empty directory",
  usage: ["[-wn N] [-wp PORT] [-m s|r|n|i] [-n N] [-pg PORT] [--no-stop] [-vip [IP]] [-d]"],
  flags,
  notes: `Creates pgpool0, pgpool1, … and the scripts startall and shutdownall in the current directory.
All pgpools share the PostgreSQL clusters in pgpool0.
Environment: W_NUM_PGPOOL (-wn), W_BASE_PORT (-wp), PGPOOL_SETUP (path of pgpool_setup), and the
variables of pgpool_setup.
`,
  helpFailsAs: "watchdog_setup",
  misuse: { show: "usage", to: "stdout", exitCode: 1 },
  async run(values, operands, call) {
    if (operands.length > 0) return usageError(watchdogSetupCommand, call, undefined);
    const options = readOptions(values, process.env);
    if (options === "too few") {
      call.out("number of Pgpool-II nodes must be greater than 1\n");
      return 1;
    }
    return await setUp(options, process.cwd(), call);
  },
});

/** Adds the default address after `-vip`, the only option whose argument may be left out. */
export function withDelegateIp(args: readonly string[]): readonly string[] {
  return args.flatMap((arg, at) => {
    const next = args[at + 1];
    const alone = arg === "-vip" && (next === undefined || next.startsWith("-"));
    return alone ? [arg, "127.0.0.1"] : [arg];
  });
}

type WatchdogSetupOptions = {
  readonly count: number;
  readonly basePort: number;
  readonly postgresPort: number;
  readonly clusterCount: number;
  readonly mode: string;
  readonly delegateIp: string | undefined;
  readonly noStop: boolean;
  readonly debug: boolean;
  readonly asUser: string | undefined;
};

/** @throws CommandFailure for numbers out of range */
export function readOptions(
  values: Values<typeof flags>,
  env: NodeJS.ProcessEnv,
): WatchdogSetupOptions | "too few" {
  const { W_NUM_PGPOOL, W_BASE_PORT, NUMCLUSTERS, PGPOOLDEBUG } = env;
  const count = numberOf(values.pgpools ?? (W_NUM_PGPOOL || "3"));
  if (count < 2) return "too few";
  const basePort = numberOf(values["base-port"] ?? (W_BASE_PORT || "50000"));
  return {
    count,
    basePort,
    postgresPort: numberOf(values["pg-port"] ?? String(basePort + 1000)),
    clusterCount: numberOf(values.nodes ?? (NUMCLUSTERS || "2")),
    mode: modeOf(values.mode ?? "s"),
    delegateIp: values.vip,
    noStop: values["no-stop"] === true,
    debug: values.debug === true || PGPOOLDEBUG === "true",
    asUser: values["as-user"],
  };
}

function numberOf(text: string): number {
  const number = Number(text);
  if (/^\d+$/.test(text) && number < 65536) return number;
  throw new CommandFailure(`number "${text}" is invalid or out of range`, { exitCode: 1 });
}

function modeOf(letter: string): string {
  if (["r", "s", "n", "i"].includes(letter)) return letter;
  throw new CommandFailure(`unknown mode "${letter}"`, {
    hint: "Use -m s, -m r, -m n or -m i.",
    exitCode: 1,
  });
}

async function setUp(
  options: WatchdogSetupOptions,
  dir: string,
  call: Invocation,
): Promise<number> {
  if (readdirSync(dir).length > 0) {
    call.err(
      `${call.program}: Current directory is not empty. Please remove files and directories then try again.\n`,
    );
    return 1;
  }
  if (!isShellSafePath(dir)) {
    throw new CommandFailure(`directory name "${dir}" contains unsupported characters`, {
      hint: "Use letters, digits and _./+,@%=:~- only.",
      exitCode: 1,
    });
  }
  call.out("Starting set up \n");
  const pgpools = Array.from({ length: options.count }, (_, id): PgpoolPorts => {
    return { id, ...portsOf(options.basePort, id) };
  });
  // The user who runs the servers must be able to enter the directory.
  const owner = serverOwner(options.asUser);
  const chownToOwner = (path: string) => {
    if (owner.switchesUser) lchownSync(path, owner.uid, owner.gid);
  };
  chownToOwner(dir);
  let done = false;
  try {
    for (const pgpool of pgpools) {
      call.out(`============= setting up pgpool ${pgpool.id} =============\n`);
      await setUpOne(options, dir, pgpool, call);
      writeWatchdog(options, dir, pgpools, pgpool, chownToOwner);
    }
    const scripts = {
      startall: startAllOf(dir, pgpools),
      shutdownall: shutdownAllOf(dir, pgpools),
    };
    for (const [name, text] of Object.entries(scripts)) {
      writeFileSync(join(dir, name), text);
      chmodSync(join(dir, name), 0o755);
      chownToOwner(join(dir, name));
    }
    if (options.noStop) await run(["sh", join(dir, "startall")], dir, {}, call);
    done = true;
  } finally {
    if (!done) await rollBack(dir, call);
  }
  call.out(nextSteps(options, dir, pgpools));
  return 0;
}

/** Runs pgpool_setup in a subdirectory. Only the first pgpool creates clusters. */
async function setUpOne(
  options: WatchdogSetupOptions,
  dir: string,
  { id, port }: PgpoolPorts,
  call: Invocation,
): Promise<void> {
  const home = join(dir, `pgpool${id}`);
  mkdirSync(home);
  const { PGPOOL_SETUP: customSetup } = process.env;
  const self = selfCommand();
  const program = customSetup ? [customSetup] : [self.file, ...self.args, "setup"];
  const asUser = options.asUser === undefined ? [] : ["--as-user", options.asUser];
  const args = [
    ...["-m", options.mode, "-p", String(port), "-pg", String(options.postgresPort)],
    ...(id === 0 ? [] : ["-e"]),
    ...(customSetup ? [] : asUser),
  ];
  const env = {
    NUMCLUSTERS: String(options.clusterCount),
    ...(options.debug ? { PGPOOLDEBUG: "true" } : {}),
  };
  await run([...program, ...args], home, env, call);
}

function writeWatchdog(
  options: WatchdogSetupOptions,
  dir: string,
  pgpools: readonly PgpoolPorts[],
  pgpool: PgpoolPorts,
  chownToOwner: (path: string) => void,
): void {
  const home = join(dir, `pgpool${pgpool.id}`);
  const config = join(home, "etc/pgpool.conf");
  appendFileSync(config, watchdogSettings(pgpools, pgpool, options.delegateIp));
  const nodeId = join(home, "etc/pgpool_node_id");
  writeFileSync(nodeId, `${pgpool.id}\n`);
  chownToOwner(nodeId);
  if (pgpool.id === 0) return;
  for (const name of ["startall", "shutdownall"]) {
    const path = join(home, name);
    writeFileSync(path, withoutClusters(readFileSync(path, "utf8"), dir));
  }
  for (let node = 0; node < options.clusterCount; node++) {
    const link = join(home, `data${node}`);
    rmSync(link, { recursive: true, force: true });
    symlinkSync(`../pgpool0/data${node}`, link);
    chownToOwner(link);
  }
}

/** Runs a program and prints its output. Rejects with CommandFailure when it fails. */
function run(
  argv: readonly string[],
  cwd: string,
  env: Readonly<Record<string, string>>,
  call: Invocation,
): Promise<void> {
  const [program = "", ...args] = argv;
  const child = spawn(program, args, {
    cwd,
    env: { ...process.env, ...env },
    stdio: ["ignore", "pipe", "pipe"],
  });
  child.stdout.on("data", (chunk: Buffer) => call.out(chunk.toString()));
  child.stderr.on("data", (chunk: Buffer) => call.err(chunk.toString()));
  return new Promise((resolve, reject) => {
    child.once("error", reject);
    // `exit`, not `close`: servers that are left running may hold the pipes.
    child.once("exit", (code) => {
      if (code === 0) setImmediate(resolve);
      else reject(new CommandFailure(`${program} failed`, { exitCode: 1 }));
    });
  });
}

/** Stops the servers and empties the directory. */
async function rollBack(dir: string, call: Invocation): Promise<void> {
  const quiet = { ...call, out: () => {}, err: () => {} };
  const script = join(dir, "shutdownall");
  if (existsSync(script)) await run(["sh", script], dir, {}, quiet).catch(() => {});
  for (const name of readdirSync(dir)) {
    const path = join(dir, name);
    rmSync(path, { recursive: lstatSync(path).isDirectory(), force: true });
  }
}

const nextSteps = (
  { noStop }: WatchdogSetupOptions,
  dir: string,
  pgpools: readonly PgpoolPorts[],
): string =>
  `${noStop ? "" : `start:    ${dir}/startall\n`}stop:     ${dir}/shutdownall
connect:  psql -h localhost -p ${pgpools.map(({ port }) => port).join("|")} test
watchdog: pgpool watchdog info -f ${dir}/pgpool0/etc/pgpool.conf
`;
