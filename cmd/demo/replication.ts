/** Demo of native replication and snapshot isolation: writes reach every server. */
import { join } from "node:path";
import { canRun } from "../setup/owner.ts";
import { findPostgres } from "../setup/postgres_finder.ts";
import { type DemoContext, heading, nodeCount, portOfNode, query, run } from "./context.ts";

const database = "bench_replication";
const tables = ["pgbench_accounts", "pgbench_branches", "pgbench_tellers", "pgbench_history"];

/** Runs createdb and pgbench through pgpool, then compares the servers. Resolves to what differs. */
export async function tourReplication(context: DemoContext): Promise<readonly string[]> {
  const { port, user } = context;
  heading("Creating and loading a database through pgpool");
  const { bin } = await findPostgres();
  if (!canRun(join(bin, "pgbench"))) {
    console.log("  Skipped: createdb and pgbench are required.");
    return [];
  }
  const where = ["-h", "localhost", "-p", String(port), "-U", user];
  const commands: readonly (readonly [string, ...string[]])[] = [
    ["createdb", ...where, database],
    ["pgbench", "-i", "-q", ...where, database],
    ["pgbench", "-n", "-c", "4", "-t", "50", ...where, database],
  ];
  for (const [program, ...args] of commands) {
    console.log(`  ${program} ${args.join(" ")}`);
    const exitCode = await run([join(bin, program), ...args], { quiet: true });
    if (exitCode !== 0) return [`${program} exited with code ${exitCode}`];
  }
  return await compareNodes(context);
}

async function compareNodes(context: DemoContext): Promise<readonly string[]> {
  heading("Comparing rows directly on every server");
  const problems: string[] = [];
  for (const table of tables) {
    const sql = `SELECT count(*), coalesce(sum(hashtext(t::text)::bigint), 0) FROM ${table} t`;
    const found: string[] = [];
    for (let node = 0; node < nodeCount; node++) {
      const { rows } = await query(context, sql, portOfNode(context, node), database);
      const [count, sum] = rows[0] ?? [];
      found.push(`${count} rows, sum ${sum}`);
    }
    const same = new Set(found).size === 1;
    console.log(
      `  ${table.padEnd(18)} ${same ? `${found[0]} on all ${nodeCount}` : found.join("; ")}`,
    );
    if (!same) problems.push(`${table} is not the same on every node: ${found.join("; ")}`);
  }
  return problems;
}
