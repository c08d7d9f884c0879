/** Runs PostgreSQL's programs. Queries use psql, so that they connect exactly as pg_rewind does. */
import { spawn } from "node:child_process";
import { once } from "node:events";
import { resolve } from "node:path";
import { createInterface } from "node:readline";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { type Conninfo, formatConninfo } from "../../core/failover/servers/conninfo.ts";
import { attempt } from "./files.ts";

type RunOptions = {
  /** Passed as the value of `option`, except for the password, which `ps` would show. */
  readonly server?: { readonly option: string; readonly conninfo: Conninfo };
  /** Receives the standard output, which is then not collected. */
  readonly onLine?: (line: string) => void;
  /** Receives the standard error, except for progress reports. */
  readonly onMessage?: (line: string) => void;
  readonly onProgress?: (fraction: number) => void;
  readonly timeoutMs?: number;
  readonly cwd?: string;
  /** Runs in its own process group, so that a timeout also terminates its children. */
  readonly isShell?: boolean;
};

export class ProgramFailed extends RejoinFailed {}

export const NO_TIMEOUT = 0;
const QUERY_TIMEOUT_MS = 20_000;
const ERROR_LINES = 5;
const FIELD_SEPARATOR = "\x1f";
/** libpq has no environment variables for these. */
const SECRET_OPTIONS = [
  "sslpassword",
  "oauth_client_secret",
  "scram_client_key",
  "scram_server_key",
];

export class Programs {
  readonly #directory: string;
  readonly #signal: AbortSignal;

  constructor(directory: string, signal: AbortSignal) {
    this.#directory = directory;
    this.#signal = signal;
  }

  /** Resolves to the lines of the standard output. */
  async run(name: string, args: readonly string[], options: RunOptions = {}): Promise<string[]> {
    this.#signal.throwIfAborted();
    const {
      server,
      onLine,
      onMessage,
      onProgress,
      timeoutMs,
      cwd = "/",
      isShell = false,
    } = options;
    const connection =
      server === undefined ? [] : [server.option, conninfoArgument(server.conninfo)];
    const child = spawn(resolve(this.#directory, name), [...args, ...connection], {
      cwd,
      // The output is parsed, so it must not be translated.
      env: { ...process.env, LANGUAGE: "C", PGPASSWORD: server?.conninfo.get("password") },
      stdio: ["ignore", "pipe", "pipe"],
      detached: isShell,
    });
    const output: string[] = [];
    const errors: string[] = [];
    createInterface(child.stdout).on("line", onLine ?? ((line) => output.push(line)));
    createInterface(child.stderr).on("line", (line) => {
      const percent = / kB \((\d+)%\)/.exec(line)?.[1];
      if (percent !== undefined) return onProgress?.(Number(percent) / 100);
      errors.push(line.trim());
      onMessage?.(line);
    });
    let isStopped = false;
    const stop = () => {
      isStopped = true;
      const { pid } = child;
      if (isShell && pid !== undefined) attempt(() => process.kill(-pid), "ESRCH", "EPERM");
      else child.kill();
      // The WAL streamer of pg_basebackup would keep the pipes open.
      child.stdout.destroy();
      child.stderr.destroy();
    };
    this.#signal.addEventListener("abort", stop);
    const timer = timeoutMs ? setTimeout(stop, timeoutMs) : undefined;
    const [code] = await once(child, "close").finally(() => {
      clearTimeout(timer);
      this.#signal.removeEventListener("abort", stop);
    });
    this.#signal.throwIfAborted();
    if (code === 0) return output;
    const detail = isStopped ? "timeout expired" : errors.slice(-ERROR_LINES).join(" ");
    throw new ProgramFailed(`${name} failed`, { detail });
  }

  /** NULL is returned as an empty string. */
  async query(conninfo: Conninfo, sql: string, timeoutMs = QUERY_TIMEOUT_MS): Promise<string[][]> {
    const server = { option: "--dbname", conninfo };
    const args = ["-XAtqw", "-F", FIELD_SEPARATOR, "-c", sql];
    const lines = await this.run("psql", args, { server, timeoutMs });
    return lines.map((line) => line.split(FIELD_SEPARATOR));
  }

  async value(conninfo: Conninfo, sql: string): Promise<string> {
    return (await this.query(conninfo, sql))[0]?.[0] ?? "";
  }
}

/** Omits the password and rejects other secrets, because `ps` shows arguments to all users. */
function conninfoArgument(conninfo: Conninfo): string {
  const secret = SECRET_OPTIONS.find((name) => conninfo.get(name));
  if (secret !== undefined) {
    throw new RejoinFailed(`connection option "${secret}" would be visible on a command line`, {
      hint: "Move it from the URL or primary_conninfo to ~/.pg_service.conf, and specify service=NAME instead.",
    });
  }
  const visible = new Map(conninfo);
  visible.delete("password");
  return formatConninfo(visible);
}

/** For `catch`: returns a program's error output, and rethrows other errors, such as an interrupt. */
export function errorOutput(error: unknown): string {
  if (error instanceof ProgramFailed) return error.detail || error.message;
  throw error;
}
