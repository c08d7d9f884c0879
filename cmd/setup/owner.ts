/**
 * The user who runs the servers of a test installation, and programs run as that user. PostgreSQL refuses
 * to run as root, so root runs them as an unprivileged user.
 */
import { execFileSync, spawn } from "node:child_process";
import { accessSync, constants, readFileSync } from "node:fs";
import { userInfo } from "node:os";
import { findAccountSync } from "../cli/account.ts";
import { CommandFailure } from "../cli/failure.ts";

/** `switchesUser` is true for root, which runs the programs as another user. */
export type Owner = {
  readonly name: string;
  readonly uid: number;
  readonly gid: number;
  readonly switchesUser: boolean;
};

/**
 * The invoking user; for root the one of `asUser`, else `postgres` where it exists, else `nobody`.
 *
 * @throws CommandFailure when there is no such user, or when only root could become that user
 */
export function serverOwner(asUser: string | undefined): Owner {
  const { uid, gid } = userInfo();
  if (uid !== 0) {
    const name = currentUserName();
    if (asUser === undefined || asUser === name) return { name, uid, gid, switchesUser: false };
    throw new CommandFailure(`only root can run the servers as user "${asUser}"`, { exitCode: 1 });
  }
  const passwd = readFileSync("/etc/passwd", "utf8");
  const wanted = asUser === undefined ? ["postgres", "nobody"] : [asUser];
  const entry = wanted.map((user) => findUser(passwd, user)).find((found) => found !== undefined);
  if (entry === undefined || entry.uid === 0) {
    const who = wanted.map((user) => `"${user}"`).join(" or ");
    throw new CommandFailure(
      `PostgreSQL refuses to run as root, and no unprivileged user ${who} was found`,
      {
        hint: "Specify an unprivileged user: --as-user NAME",
        exitCode: 1,
      },
    );
  }
  return { ...entry, switchesUser: true };
}

/** Bun's `userInfo` returns $USER, which is wrong after `su` and in services. */
const currentUserName = (): string => execFileSync("id", ["-un"], { encoding: "utf8" }).trim();

/** A user's entry in the text of /etc/passwd. */
export function findUser(
  passwd: string,
  name: string,
): { readonly name: string; readonly uid: number; readonly gid: number } | undefined {
  const line = passwd.split("\n").find((entry) => entry.startsWith(`${name}:`));
  const [, , uid, gid] = line?.split(":") ?? [];
  return uid === undefined || gid === undefined
    ? undefined
    : { name, uid: Number(uid), gid: Number(gid) };
}

/** Whether the current user can run a program. For another user, run it as that user. */
export function canRun(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return true;
  } catch {
    return false; // missing or forbidden
  }
}

type RunResult = { readonly exitCode: number; readonly output: string };

type RunOptions = {
  readonly cwd: string;
  readonly env?: Readonly<Record<string, string>>;
  readonly signal?: AbortSignal | undefined;
};

/**
 * Runs a program as the owner, and collects stdout and stderr together. It gets a new process
 * group, so Ctrl-C does not reach it. Aborting `signal` sends SIGTERM to the group, and rejects
 * after the program exits.
 */
export function runAs(
  owner: Owner,
  argv: readonly [string, ...string[]],
  options: RunOptions,
): Promise<RunResult> {
  const [program, ...args] = argv;
  const child = spawn(program, args, {
    cwd: options.cwd,
    env: { ...cleanEnv(), ...homeOf(owner), ...options.env },
    detached: true,
    stdio: ["ignore", "pipe", "pipe"],
    ...(owner.switchesUser ? { uid: owner.uid, gid: owner.gid } : {}),
  });
  let output = "";
  const onData = (chunk: Buffer) => {
    output += chunk.toString();
  };
  child.stdout.on("data", onData);
  child.stderr.on("data", onData);
  const { signal } = options;
  const stop = () => killGroup(child.pid, "SIGTERM");
  signal?.addEventListener("abort", stop);
  return new Promise<RunResult>((resolve, reject) => {
    child.once("error", reject);
    // `exit`, not `close`: a server that the program left running holds the pipes open
    child.once("exit", (code) => {
      if (signal?.aborted) reject(signal.reason);
      else setImmediate(() => resolve({ exitCode: code ?? 1, output }));
    });
  }).finally(() => signal?.removeEventListener("abort", stop));
}

function killGroup(pid: number | undefined, signal: NodeJS.Signals): void {
  if (pid === undefined) return;
  try {
    process.kill(-pid, signal);
  } catch {
    // already exited
  }
}

/** Servers look for key files in $HOME, and other users cannot access root's. */
const homeOf = (owner: Owner): Record<string, string> =>
  owner.switchesUser ? { HOME: findAccountSync(owner.uid)?.home ?? "/" } : {};

/** The environment without variables that change what PostgreSQL's programs do: PG* and the locale. */
function cleanEnv(): Record<string, string> {
  const entries = Object.entries(process.env).filter(
    ([name, value]) => value !== undefined && !/^(PG|LC_|LANG)/.test(name),
  );
  return { ...(Object.fromEntries(entries) as Record<string, string>), LC_ALL: "C" };
}
