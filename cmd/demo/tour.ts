/** The tour of `npm run demo`: what a client of pgpool sees. */
import { setTimeout as delay } from "node:timers/promises";
import { replicates } from "../../core/base/state.ts";
import {
  connectTo,
  type DemoContext,
  heading,
  nodeCount,
  nodeOfPort,
  portOfNode,
  query,
  show,
  showNodes,
} from "./context.ts";
import { tourReplication } from "./replication.ts";

/** Resolves to the problems found. */
export async function tour(context: DemoContext): Promise<readonly string[]> {
  return [
    ...(await tourIdentity(context)),
    ...(await tourReads(context)),
    ...(await tourWrite(context)),
    ...(replicates(context) ? await tourReplication(context) : []),
    ...(await tourNodes(context)),
  ];
}

/** The role that SHOW pool_nodes shows right after the start, when node 0 is the primary or main node. */
function roleOf({ mode }: DemoContext, node: number): string {
  if (mode === "raw") return "";
  if (mode === "streaming_replication" || mode === "logical_replication") {
    return node === 0 ? "primary" : "standby";
  }
  return node === 0 ? "main" : "replica";
}

function nodeName(context: DemoContext, port: string | null): string {
  const node = nodeOfPort(context, port);
  const role = roleOf(context, node);
  return role === "" ? `node ${node}` : `node ${node} (${role})`;
}

async function tourIdentity(context: DemoContext): Promise<readonly string[]> {
  heading("Who am I connected to?");
  const sql =
    "SELECT current_user, current_database(), inet_server_port(), current_setting('server_version')";
  const { rows } = await query(context, sql);
  const [user, database, port = null, version] = rows[0] ?? [];
  show(sql);
  console.log(`  user ${user}, database ${database}, PostgreSQL ${version}`);
  console.log(
    `  connected to port ${context.port}, served by port ${port}: ${nodeName(context, port)}`,
  );
  return user === context.user ? [] : [`connected as ${user} instead of ${context.user}`];
}

const readCount = 10;
const readsMax = 100;

/** Load balancing is per session, so each read uses a new one. */
async function tourReads(context: DemoContext): Promise<readonly string[]> {
  heading(`${readCount} reads, each in a new session`);
  const sql = "SELECT inet_server_port()";
  show(sql);
  const counts = new Map<string, number>();
  // Nodes are chosen at random, so keep reading if the first ten all hit one node.
  for (let read = 0; read < readCount || (counts.size < 2 && read < readsMax); read++) {
    const { rows } = await query(context, sql);
    const name = nodeName(context, rows[0]?.[0] ?? null);
    counts.set(name, (counts.get(name) ?? 0) + 1);
    if (context.mode === "raw" && read + 1 === readCount) break;
  }
  for (const [name, count] of [...counts].sort()) {
    console.log(`  ${name.padEnd(18)} ${"#".repeat(count)} ${count}`);
  }
  if (context.mode !== "raw") return counts.size > 1 ? [] : ["all reads went to one node"];
  return counts.size === 1 ? [] : ["raw mode must route every statement to one node"];
}

async function tourWrite(context: DemoContext): Promise<readonly string[]> {
  heading("A write");
  const create = "CREATE TABLE visits (number int PRIMARY KEY)";
  const sql = "INSERT INTO visits VALUES (42) RETURNING inet_server_port()";
  if (context.mode === "logical_replication") {
    console.log("  Logical replication does not copy DDL, so the table is created on every node.");
    await createSubscribedTable(context, create);
  } else {
    show(create);
    await query(context, create);
  }
  show(sql);
  const { rows } = await query(context, sql);
  const port = rows[0]?.[0] ?? null;
  const problems =
    Number(port) === portOfNode(context, 0) ? [] : [`the write went to port ${port}`];
  const everywhere = replicates(context);
  console.log(
    everywhere
      ? `  went to every node; the response is from port ${port}: ${nodeName(context, port)}`
      : `  went to port ${port}: ${nodeName(context, port)}`,
  );
  if (context.mode === "raw" || context.mode === "slony") return problems;
  const missing = await nodesWithout(context, 42);
  if (missing.length === 0) console.log(`  and all ${nodeCount} nodes have it`);
  return [...problems, ...missing.map((node) => `node ${node} is missing the write`)];
}

async function createSubscribedTable(context: DemoContext, create: string): Promise<void> {
  for (let node = 0; node < nodeCount; node++) {
    await query(context, create, portOfNode(context, node));
    if (node === 0) continue;
    const refresh = `ALTER SUBSCRIPTION pgpool_test_${node} REFRESH PUBLICATION`;
    await query(context, refresh, portOfNode(context, node));
  }
}

/** The nodes that do not have the row within ten seconds. */
async function nodesWithout(context: DemoContext, number: number): Promise<readonly number[]> {
  const missing: number[] = [];
  for (let node = 0; node < nodeCount; node++) {
    const sql = await connectTo(context, portOfNode(context, node));
    const seen = `SELECT count(*) FROM pg_class WHERE relname = 'visits'`;
    const found = `SELECT count(*) FROM visits WHERE number = ${number}`;
    try {
      const end = performance.now() + 10_000;
      const has = async () => (await sql.value(seen)) === "1" && (await sql.value(found)) === "1";
      while (!(await has()) && performance.now() < end) await delay(20);
      if (!(await has())) missing.push(node);
    } finally {
      sql.close();
    }
  }
  return missing;
}

async function tourNodes(context: DemoContext): Promise<readonly string[]> {
  heading("Node status");
  const nodes = await showNodes(context);
  const wanted = context.mode === "raw" ? "main" : roleOf(context, 0);
  const primaries = nodes.filter(({ role }) => role === wanted);
  return [
    ...(nodes.length === nodeCount ? [] : [`pgpool reports ${nodes.length} nodes`]),
    ...nodes.filter(({ status }) => status === "down").map(({ id }) => `node ${id} is down`),
    ...(primaries.length === 1 ? [] : [`${primaries.length} nodes have the role ${wanted}`]),
  ];
}
