/** Collects client, pgpool and server state for the failure report when a response times out. */
import { type Postgres, RawClient, superuser, type Target } from "./harness.ts";

const activity = `
  SELECT concat_ws(' ', pid, datname, state, wait_event_type, wait_event,
                   'for ' || round(extract(epoch FROM now() - state_change)) || ' s',
                   'blocked by ' || nullif(pg_blocking_pids(pid)::text, '{}'), left(query, 200))
  FROM pg_stat_activity WHERE backend_type IN ('client backend', 'startup') ORDER BY pid`;

async function requested(
  target: Target,
  database: string,
  sql: string,
): Promise<readonly string[]> {
  try {
    const client = await RawClient.login(target, { user: superuser, database }, 3000);
    const { rows } = await client.during((each) => each.query(sql));
    return rows
      .filter((row) => !row.includes("Wait for connection"))
      .map((row) => `  ${row.join(" ")}`);
  } catch (error) {
    return [`  ${error}`];
  }
}

export async function diagnostics(
  pgpool: Target,
  servers: readonly Postgres[],
): Promise<readonly string[]> {
  const lines = [`pgpool's processes:`, ...(await requested(pgpool, "w0", "SHOW pool_processes"))];
  for (const { host, port } of servers) {
    lines.push(`server ${port}:`, ...(await requested({ host, port }, "postgres", activity)));
  }
  return lines;
}
