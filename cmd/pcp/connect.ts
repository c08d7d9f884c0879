/** How a pcp program finds its server and its password: options, environment, password file, prompt. */
import { existsSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import { clampDelay } from "../../core/base/timer.ts";
import { pcpPassEntry } from "../../core/pcp/auth.ts";
import { integerOf } from "../../core/pcp/request.ts";
import { encodeText } from "../../core/wire/text.ts";
import { PcpClient, PcpFailure, type PcpTarget, timeoutFailure } from "../../pcp/client.ts";
import { findAccountSync } from "../cli/account.ts";
import type { Identity } from "../cli/control_socket.ts";
import { fileProblem } from "../cli/file_problem.ts";
import type { Values } from "../cli/options.ts";
import { PasswordPrompt } from "../cli/terminal.ts";

/** Common to all pcp programs. Help lists these, then the program's options, then `reportFlags`. */
export const connectionFlags = {
  username: { short: "U", arg: "NAME", brief: "user name in pcp.conf (default: current user)" },
  host: {
    short: "h",
    arg: "HOSTNAME",
    brief: "server host or socket directory (default: local socket)",
  },
  port: { short: "p", arg: "PORT", brief: "the server's pcp_port (default: 9898)" },
  "no-password": { short: "w", brief: "never prompt for a password" },
  password: { short: "W", brief: "force a password prompt" },
  "connect-timeout": {
    arg: "SECONDS",
    brief: "connection and login timeout (default: PGCONNECT_TIMEOUT, or none)",
  },
  "config-file": {
    short: "f",
    arg: "FILE",
    brief: "take the address from this pgpool.conf, and the login from the pcppass beside it",
    lowPriority: true,
  },
} as const;

export const reportFlags = {
  json: { brief: "print the result or error as JSON; exit with 1 on error" },
  debug: { short: "d", brief: "print the packets sent and received" },
  verbose: { short: "v", brief: "print titles" },
  help: { short: "?", brief: "print this help" },
  version: { short: "V", brief: "print the version" },
} as const;

export type ConnectionValues = Values<typeof connectionFlags>;

/** Replaced in tests. */
export type PcpClientDeps = {
  readonly env: NodeJS.ProcessEnv;
  readonly account: () => { readonly name: string; readonly home: string } | undefined;
  readonly prompt: Pick<PasswordPrompt, "ask">;
  readonly socketDirs?: readonly string[];
  /** The private PCP socket of this user's pgpool; see cli/control_socket.ts. */
  readonly findPrivateLogin?: () => Promise<Identity["pcp"] | undefined>;
};

export const defaultClientDeps: PcpClientDeps = {
  env: process.env,
  account: () => findAccountSync(),
  prompt: new PasswordPrompt(),
  async findPrivateLogin() {
    const { listLocalServers, onlyServer } = await import("../cli/control_socket.ts");
    return onlyServer(await listLocalServers(process.env))?.pcp;
  },
};

/** Prompts only once, even if a command opens several connections. */
export function withCachedPassword(deps: PcpClientDeps): PcpClientDeps {
  let password: Promise<string> | undefined;
  const ask = (question: string) => {
    password ??= deps.prompt.ask(question);
    return password;
  };
  return { ...deps, prompt: { ask } };
}

const DEFAULT_PORT = 9898;
/** Searched without -h: Pgpool-II's default, then Debian's. */
const SOCKET_DIRS = ["/tmp", "/var/run/postgresql"] as const;

/** Undefined when the port is out of the range that Pgpool-II allows. */
export function portOf({ port }: ConnectionValues): number | undefined {
  if (port === undefined) return DEFAULT_PORT;
  const number = integerOf(port);
  return number !== undefined && number > 1024 && number <= 65_535 ? number : undefined;
}

/** Logs in. @throws PcpFailure */
export async function connectPcp(
  values: ConnectionValues,
  deps: PcpClientDeps,
  options: {
    readonly warn: (line: string) => void;
    readonly trace?: ((line: string) => void) | undefined;
  },
): Promise<PcpClient> {
  const timeoutMs = connectTimeoutMs(values, deps);
  const { target, user, password } =
    (await privateLogin(values, deps)) ?? (await configuredLogin(values, deps, options.warn));
  const timeout = new AbortController();
  const timer = timeoutMs > 0 ? setTimeout(() => timeout.abort(), timeoutMs) : undefined;
  let client: PcpClient | undefined;
  try {
    client = await PcpClient.connect(target, { trace: options.trace, signal: timeout.signal });
    await client.login(user, password);
    return client;
  } catch (error) {
    client?.destroy();
    throw timeout.signal.aborted ? timeoutFailure(target) : error;
  } finally {
    clearTimeout(timer);
  }
}

type Login = { readonly target: PcpTarget; readonly user: string; readonly password: Uint8Array };

/** Redirects no script: it applies only if it was selected by port, or nothing points to the default server. */
async function privateLogin(
  values: ConnectionValues,
  deps: PcpClientDeps,
): Promise<Login | undefined> {
  const { PCPPASSFILE, PGPOOL_PARAMS_PORT } = deps.env;
  if (values.host || values.port || values.username || values.password || PCPPASSFILE)
    return undefined;
  const { socket, hasLogin } = defaultServer(deps);
  if (!PGPOOL_PARAMS_PORT && (socket !== undefined || hasLogin)) return undefined;
  const login = await deps.findPrivateLogin?.();
  if (login === undefined) return undefined;
  const { path, user, password } = login;
  return { target: { kind: "unix", path }, user, password: encodeText(password) };
}

async function configuredLogin(
  values: ConnectionValues,
  deps: PcpClientDeps,
  warn: (line: string) => void,
): Promise<Login> {
  const port = portOf(values) ?? DEFAULT_PORT;
  const { target, passfileHost } = resolveTarget(values.host ?? "", port, deps);
  const user = values.username ?? deps.account()?.name;
  if (user === undefined) throw new PcpFailure("the current user has no name: use -U");
  const password = await passwordFor({ host: passfileHost, port, user }, values, deps, warn);
  return { target, user, password };
}

/**
 * The socket that is used without options, if it exists, and whether ~/.pcppass has a login for it.
 * With a login, that server is meant even while it is stopped.
 */
export function defaultServer(deps: PcpClientDeps): {
  readonly socket: string | undefined;
  readonly hasLogin: boolean;
} {
  const socket = findSocket(deps.socketDirs ?? SOCKET_DIRS, DEFAULT_PORT);
  const { name: user = "", home } = deps.account() ?? {};
  const file = home && readPasswordFile(join(home, ".pcppass"), { isNamed: false, warn() {} });
  const entry = file && pcpPassEntry(file, { host: "localhost", port: DEFAULT_PORT, user });
  return { socket, hasLogin: Boolean(entry) };
}

export const socketPath = (dir: string, port: number | string): string => `${dir}/.s.PGSQL.${port}`;

const findSocket = (dirs: readonly string[], port: number): string | undefined =>
  dirs.map((dir) => socketPath(dir, port)).find((path) => existsSync(path));

/** As in libpq, 0 or less disables the timeout. @throws PcpFailure */
function connectTimeoutMs(values: ConnectionValues, { env }: PcpClientDeps): number {
  const { PGCONNECT_TIMEOUT: envTimeout = "" } = env;
  const text = values["connect-timeout"];
  // The variable may be meant for other programs, so an invalid value is ignored.
  const seconds = text === undefined ? (integerOf(envTimeout) ?? 0) : integerOf(text);
  if (seconds === undefined)
    throw new PcpFailure(`invalid integer value "${text}" for the connect timeout`);
  return clampDelay(seconds * 1000);
}

/** `passfileHost` is the host to match in the password file. */
function resolveTarget(
  host: string,
  port: number,
  { socketDirs = SOCKET_DIRS }: PcpClientDeps,
): { readonly target: PcpTarget; readonly passfileHost: string } {
  if (host !== "" && !host.startsWith("/")) {
    return { target: { kind: "tcp", host, port }, passfileHost: host };
  }
  const path =
    host === ""
      ? (findSocket(socketDirs, port) ?? socketPath(socketDirs[0] ?? SOCKET_DIRS[0], port))
      : socketPath(host, port);
  const passfileHost = host === "" || host === SOCKET_DIRS[0] ? "localhost" : host;
  return { target: { kind: "unix", path }, passfileHost };
}

/** From the prompt with -W, else from the password file, else from the prompt unless -w forbids it. */
async function passwordFor(
  key: { readonly host: string; readonly port: number; readonly user: string },
  values: ConnectionValues,
  deps: PcpClientDeps,
  warn: (line: string) => void,
): Promise<Uint8Array> {
  const ask = async () => encodeText(await deps.prompt.ask("Password: "));
  if (values.password) return await ask();
  const { PCPPASSFILE: envPath = "" } = deps.env;
  const home = deps.account()?.home;
  const path = envPath || (home && join(home, ".pcppass"));
  const file = path && readPasswordFile(path, { isNamed: envPath !== "", warn });
  const found = file ? pcpPassEntry(file, key) : undefined;
  if (found?.warning !== undefined) warn(`WARNING: password file "${path}", ${found.warning}`);
  if (found !== undefined) return found.password;
  if (!values["no-password"]) return await ask();
  const { host, port, user } = key;
  if (file) warn(`WARNING: password file "${path}" has no line for ${host}:${port}:${user}`);
  return new Uint8Array(0);
}

/** Undefined when there is no file, or when others can read it. */
function readPasswordFile(
  path: string,
  { isNamed, warn }: { readonly isNamed: boolean; readonly warn: (line: string) => void },
): Uint8Array | undefined {
  try {
    const stat = statSync(path);
    if (!stat.isFile()) {
      warn(`WARNING: password file "${path}" is not a plain file`);
      return undefined;
    }
    if ((stat.mode & 0o077) !== 0) {
      warn(
        `WARNING: password file "${path}" has group or world access; permissions should be u=rw (0600) or less`,
      );
      return undefined;
    }
    return readFileSync(path);
  } catch (error) {
    const { reason, hint } = fileProblem(path, error);
    // Most users have no ~/.pcppass, so warn only if it exists or PCPPASSFILE is set.
    if (hint !== undefined || isNamed) {
      const suffix = hint === undefined ? "" : `. ${hint}`;
      warn(`WARNING: could not read password file "${path}": ${reason}${suffix}`);
    }
    return undefined;
  }
}
