/** How a pcp program finds its server and its password: options, environment, password file, prompt. */
import { existsSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import { clampDelay } from "../../core/base/timer.ts";
import { pcpPassEntry } from "../../core/pcp/auth.ts";
import { integerOf } from "../../core/pcp/request.ts";
import { encodeText } from "../../core/wire/text.ts";
import { PcpClient, PcpFailure, type PcpTarget, timeoutFailure } from "../../pcp/client.ts";
import { ownAccount } from "../cli/account.ts";
import { fileProblem } from "../cli/file_problem.ts";
import type { Values } from "../cli/options.ts";
import { HiddenPrompt } from "../cli/terminal.ts";

/** Common to all pcp programs. Help lists these, then the program's options, then `reportFlags`. */
export const callFlags = {
  username: { short: "U", arg: "NAME", brief: "user name of pcp.conf (default: yours)" },
  host: {
    short: "h",
    arg: "HOSTNAME",
    brief: "host of the server, or the directory of its Unix socket (default: a local socket)",
  },
  port: { short: "p", arg: "PORT", brief: "the server's pcp_port (default: 9898)" },
  "no-password": { short: "w", brief: "never ask for a password" },
  password: { short: "W", brief: "ask for the password, even when a file has it" },
  "connect-timeout": {
    arg: "SECONDS",
    brief: "limit for connecting and logging in (default: PGCONNECT_TIMEOUT, or none)",
  },
} as const;

export const reportFlags = {
  json: { brief: "print one JSON document; a refusal is one too, and the exit code is 1" },
  debug: { short: "d", brief: "print the packets sent and received" },
  verbose: { short: "v", brief: "print titles" },
  help: { short: "?", brief: "print this help" },
  version: { short: "V", brief: "print the version" },
} as const;

export type CallValues = Values<typeof callFlags>;

/** Replaced in tests. */
export type PcpMachine = {
  readonly env: NodeJS.ProcessEnv;
  readonly account: () => { readonly name: string; readonly home: string } | undefined;
  readonly prompt: Pick<HiddenPrompt, "ask">;
};

export const thisMachine: PcpMachine = {
  env: process.env,
  account: () => ownAccount(),
  prompt: new HiddenPrompt(),
};

const DEFAULT_PORT = 9898;
/** Searched without -h: Pgpool-II's default, then Debian's. */
const SOCKET_DIRS = ["/tmp", "/var/run/postgresql"] as const;

/** Undefined when the port is out of the range that Pgpool-II allows. */
export function portOf({ port }: CallValues): number | undefined {
  if (port === undefined) return DEFAULT_PORT;
  const number = integerOf(port);
  return number !== undefined && number > 1024 && number <= 65_535 ? number : undefined;
}

/** Logs in. @throws PcpFailure */
export async function openCall(
  values: CallValues,
  machine: PcpMachine,
  options: {
    readonly warn: (line: string) => void;
    readonly trace?: ((line: string) => void) | undefined;
  },
): Promise<PcpClient> {
  const port = portOf(values) ?? DEFAULT_PORT;
  const { target, passName } = placeOf(values.host ?? "", port);
  const user = values.username ?? machine.account()?.name;
  if (user === undefined) throw new PcpFailure("the current user has no name: use -U");
  const question = { host: passName, port, user };
  const limitMs = connectLimitMs(values, machine);
  const password = await passwordFor(question, values, machine, options.warn);
  const late = new AbortController();
  const timer = limitMs > 0 ? setTimeout(() => late.abort(), limitMs) : undefined;
  let client: PcpClient | undefined;
  try {
    client = await PcpClient.connect(target, { trace: options.trace, signal: late.signal });
    await client.logIn(user, password);
    return client;
  } catch (error) {
    client?.abandon();
    throw late.signal.aborted ? timeoutFailure(target) : error;
  } finally {
    clearTimeout(timer);
  }
}

/** As in libpq, 0 or less disables the timeout. @throws PcpFailure */
function connectLimitMs(values: CallValues, { env }: PcpMachine): number {
  const { PGCONNECT_TIMEOUT: usual = "" } = env;
  const text = values["connect-timeout"];
  // The variable may be meant for other programs, so an invalid value is ignored.
  const seconds = text === undefined ? (integerOf(usual) ?? 0) : integerOf(text);
  if (seconds === undefined)
    throw new PcpFailure(`invalid integer value "${text}" for the connect timeout`);
  return clampDelay(seconds * 1000);
}

/** `passfileHost` is the host to match in the password file. */
function placeOf(
  host: string,
  port: number,
): { readonly target: PcpTarget; readonly passName: string } {
  if (host !== "" && !host.startsWith("/")) {
    return { target: { kind: "tcp", host, port }, passName: host };
  }
  const pathIn = (dir: string) => `${dir}/.s.PGSQL.${port}`;
  const dir =
    host === "" ? (SOCKET_DIRS.find((one) => existsSync(pathIn(one))) ?? SOCKET_DIRS[0]) : host;
  const passName = host === "" || host === SOCKET_DIRS[0] ? "localhost" : host;
  return { target: { kind: "unix", path: pathIn(dir) }, passName };
}

/** From the prompt with -W, else from the password file, else from the prompt unless -w forbids it. */
async function passwordFor(
  question: { readonly host: string; readonly port: number; readonly user: string },
  values: CallValues,
  machine: PcpMachine,
  warn: (line: string) => void,
): Promise<Uint8Array> {
  const ask = async () => encodeText(await machine.prompt.ask("Password: "));
  if (values.password) return await ask();
  const { PCPPASSFILE: named = "" } = machine.env;
  const home = machine.account()?.home;
  const path = named || (home && join(home, ".pcppass"));
  const file = path && readPasswordFile(path, { isNamed: named !== "", warn });
  const found = file ? pcpPassEntry(file, question) : undefined;
  if (found?.remark !== undefined) warn(`WARNING: password file "${path}", ${found.remark}`);
  if (found !== undefined) return found.password;
  if (!values["no-password"]) return await ask();
  const { host, port, user } = question;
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
      const cure = hint === undefined ? "" : `. ${hint}`;
      warn(`WARNING: could not read password file "${path}": ${reason}${cure}`);
    }
    return undefined;
  }
}
