/** Shared by all demos: the installation, query helpers and output. */
import { spawn } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import type { ClusteringMode } from "../../core/base/state.ts";
import { SqlClient, type SqlLogin, type SqlResult } from "../cli/sql_client.ts";
import { formatTable } from "../cli/table.ts";

export const nodeCount = 3;
const root = fileURLToPath(new URL("../..", import.meta.url).href);

export type DemoContext = {
  readonly dir: string;
  /** pgpool's port, followed by those of PCP and the nodes. */
  readonly port: number;
  readonly user: string;
  readonly mode: ClusteringMode;
  readonly binary: string;
  /** Aborted on interrupt. */
  readonly signal: AbortSignal;
};

export const portOfNode = (context: DemoContext, node: number): number => context.port + 2 + node;
export const nodeOfPort = (context: DemoContext, port: string | number | null): number =>
  Number(port) - portOfNode(context, 0);

const loginOf = (context: DemoContext, database = "test"): SqlLogin => ({
  user: context.user,
  database,
  applicationName: "demo",
});

export const connectTo = (context: DemoContext, port = context.port): Promise<SqlClient> =>
  SqlClient.connect({ host: "127.0.0.1", port }, loginOf(context));

/** Runs one query in a new session, through pgpool unless a port is given. */
export const query = (
  context: DemoContext,
  sql: string,
  port = context.port,
  database?: string,
): Promise<SqlResult> =>
  SqlClient.queryOnce({ host: "127.0.0.1", port }, loginOf(context, database), sql);

type NodeRow = { readonly id: number; readonly status: string; readonly role: string };

export const poolNodes = async (context: DemoContext): Promise<readonly NodeRow[]> =>
  nodeRows(await query(context, "SHOW pool_nodes"));

function nodeRows({ columns, rows }: SqlResult): readonly NodeRow[] {
  const at = (name: string) => columns.indexOf(name);
  return rows.map((row) => ({
    id: Number(row[at("node_id")]),
    status: row[at("status")] ?? "",
    role: row[at("role")] ?? "",
  }));
}

/** Prints and returns the result of SHOW pool_nodes. */
export async function showNodes(context: DemoContext): Promise<readonly NodeRow[]> {
  show("SHOW pool_nodes");
  const result = await query(context, "SHOW pool_nodes");
  const wanted = ["node_id", "hostname", "port", "status", "lb_weight", "role", "select_cnt"];
  const at = wanted.map((name) => result.columns.indexOf(name));
  const rows = result.rows.map((row) => at.map((index) => row[index] ?? ""));
  const table = formatTable({ columns: wanted, rows }).replaceAll(/^/gm, "  ");
  console.log(
    table
      .replaceAll(/\b(up|waiting|primary|main)\b/g, (word) => colorize("green", word))
      .replaceAll(/\bdown\b/g, (word) => colorize("red", word)),
  );
  return nodeRows(result);
}

/**
 * Polls until `condition` returns true.
 *
 * @throws Error on timeout or interrupt
 */
export async function waitFor(
  context: DemoContext,
  what: string,
  condition: () => Promise<boolean> | boolean,
  timeoutMs = 30_000,
): Promise<void> {
  const end = performance.now() + timeoutMs;
  for (;;) {
    context.signal.throwIfAborted();
    let last = "";
    try {
      if (await condition()) return;
    } catch (error) {
      last = error instanceof Error ? `: ${error.message}` : "";
    }
    if (performance.now() >= end) {
      throw new Error(`timed out after ${timeoutMs / 1000} s waiting for ${what}${last}`);
    }
    await delay(10);
  }
}

const escapes = { bold: 1, red: 31, green: 32, dim: 2 } as const;

/** Returns the text unchanged unless the terminal has colors enabled. */
export function colorize(style: keyof typeof escapes, text: string): string {
  const { TERM } = process.env;
  const colors = process.stdout.isTTY && !("NO_COLOR" in process.env) && TERM !== "dumb";
  return colors ? `\x1b[${escapes[style]}m${text}\x1b[0m` : text;
}

export function heading(text: string): void {
  console.log(`\n${colorize("bold", text)}`);
}

export function show(...statements: readonly string[]): void {
  for (const sql of statements) console.log(`  ${sql};`);
}

/** The log of the pgpool installed in `dir`. */
export function readLog(dir: string): string {
  const path = join(dir, "log/pgpool.log");
  return existsSync(path) ? readFileSync(path, "utf8") : "";
}

/** For failures, since the log is removed on exit. Omits the statement log. */
export function printLogTail(dir: string): void {
  const lines = readLog(dir)
    .split("\n")
    .filter((line) => line !== "" && !line.includes(" statement: "));
  if (lines.length > 0) console.log([`--- log of ${dir}`, ...lines.slice(-12)].join("\n"));
}

type RunOptions = {
  readonly cwd?: string;
  readonly env?: Readonly<Record<string, string>>;
  /** Run in a new session, so that Ctrl-C does not reach it. */
  readonly detached?: boolean;
  /** Shows the output only when the program fails. */
  readonly quiet?: boolean;
  /** Kills it after this time. */
  readonly timeoutMs?: number;
};

/** Runs a program, whose output goes to the terminal. Resolves to its exit code. */
export function run(argv: readonly string[], options: RunOptions = {}): Promise<number> {
  const [program = "", ...args] = argv;
  const child = spawn(program, args, {
    cwd: options.cwd ?? root,
    env: { ...process.env, ...options.env },
    stdio: options.quiet === true ? ["ignore", "ignore", "pipe"] : ["ignore", "inherit", "inherit"],
    detached: options.detached === true,
    ...(options.timeoutMs === undefined
      ? {}
      : { timeout: options.timeoutMs, killSignal: "SIGKILL" }),
  });
  return new Promise((resolve, reject) => {
    child.once("error", reject);
    let output = "";
    child.stderr?.on("data", (chunk: Buffer) => {
      output += chunk.toString();
    });
    child.once("close", (code) => {
      if (code !== 0) process.stderr.write(output);
      resolve(code ?? 1);
    });
  });
}
