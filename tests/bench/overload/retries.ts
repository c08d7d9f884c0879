/** Three times a pool's capacity, from clients that time out and retry. pg_sleep keeps the CPU idle. */
import { pause } from "../../cluster/harness/machine.ts";
import type { RawClient } from "../../cluster/harness/raw_client.ts";
import { frame } from "../../cluster/harness/raw_peer.ts";
import { type Clients, inParallel, type Load, type LoadContext } from "./load.ts";

const OVERLOAD_FACTOR = 3;
/** One client in this many continues after the overload, which is half the capacity. */
const REMAINING_ONE_IN = 2 * OVERLOAD_FACTOR;
const STATEMENT_MS = 500;
/** Each client starts a statement this often. */
const INTERVAL_MS = 2000;
const TIMEOUT_MS = 2000;
const BACKOFF_MS = 500;
const PEAK_MS = 3000;
const RECOVERY_MS = 10_000;
/** Latency is normal if it exceeds the statement's duration by no more than this. */
const NORMAL_DELAY_MS = 250;

type Outcome = "completed" | "timeout" | "error";
type Attempt = { readonly outcome: Outcome; readonly endedAt: number; readonly ms: number };

export const retries: Load = async (context, clients) => {
  const { poolSize, scale, seconds } = context;
  // A longer statement would time out without any overload.
  const statementMs = STATEMENT_MS / Math.max(1, scale);
  const sql = `SELECT pg_sleep(${statementMs / 1000})`;
  const peakCount = seconds * (await peakRate(poolSize, clients, sql));
  const count = Math.ceil((OVERLOAD_FACTOR * poolSize * INTERVAL_MS) / statementMs);
  const start = performance.now();
  const end = start + seconds * 1000;
  const [server, byClient] = await Promise.all([
    observeServer(context, end),
    inParallel(count, (n) => {
      const until = n % REMAINING_ONE_IN === 0 ? end + RECOVERY_MS : end;
      return runClient(clients, sql, start + (n * INTERVAL_MS) / count, until);
    }),
  ]);
  const attempts = byClient.flat();
  const countOf = (wanted: Outcome) =>
    attempts.filter(({ outcome, endedAt }) => outcome === wanted && endedAt <= end).length;
  const abnormal = attempts.filter(
    ({ outcome, ms }) => outcome !== "completed" || ms > statementMs + NORMAL_DELAY_MS,
  );
  return {
    "Completed × peak": countOf("completed") / peakCount,
    "Executed × peak": server.executed / peakCount,
    Timeouts: countOf("timeout"),
    Errors: countOf("error"),
    "Most running": server.mostRunning,
    "Recovery, s": (recoveredAt(abnormal, end) - end) / 1000,
  };
};

/** The start of the first interval without an abnormal attempt, so that a later outlier is ignored. */
function recoveredAt(abnormal: readonly Attempt[], overloadEnd: number): number {
  const startOf = ({ endedAt, ms }: Attempt) => endedAt - ms;
  let at = overloadEnd;
  for (const attempt of abnormal.toSorted((a, b) => startOf(a) - startOf(b)))
    if (startOf(attempt) < at + INTERVAL_MS) at = Math.max(at, attempt.endedAt);
  return at;
}

/** Statements per second with one client per server connection. */
async function peakRate(poolSize: number, clients: Clients, sql: string): Promise<number> {
  const all = await inParallel(poolSize, () => clients.login());
  const rates = all.map(async (client) => {
    const start = performance.now();
    let count = 0;
    for (; performance.now() - start < PEAK_MS; count++) await client.rows(sql);
    clients.close(client);
    return (count * 1000) / (performance.now() - start);
  });
  return (await Promise.all(rates)).reduce((sum, rate) => sum + rate);
}

async function observeServer({ primary }: LoadContext, until: number) {
  const valueFrom = async (sql: string) => Number(await primary.value(sql, "postgres"));
  const isLoad = "query LIKE 'SELECT pg_sleep%'";
  const calls = `SELECT sum(calls) FROM pg_stat_statements WHERE ${isLoad}`;
  const running = `SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND ${isLoad}`;
  const before = await valueFrom(calls);
  let mostRunning = 0;
  while (performance.now() < until) {
    mostRunning = Math.max(mostRunning, await valueFrom(running));
    await pauseUntil(Math.min(until, performance.now() + 1000));
  }
  return { executed: (await valueFrom(calls)) - before, mostRunning };
}

const pauseUntil = (time: number) => pause(Math.max(0, time - performance.now()));

async function runClient(
  clients: Clients,
  sql: string,
  firstAt: number,
  until: number,
): Promise<Attempt[]> {
  const attempts: Attempt[] = [];
  let client: RawClient | undefined;
  for (let nextAt = firstAt; nextAt < until;) {
    await pauseUntil(nextAt);
    const startedAt = performance.now();
    client ??= await clients.login().catch(() => undefined);
    const result = client === undefined ? "closed" : await execute(client, sql);
    if (client !== undefined && (result === "timeout" || result === "closed")) {
      // As PQfinish does: Terminate, without a cancel request.
      if (result === "timeout") client.send(frame("X"));
      clients.close(client);
      client = undefined;
    }
    const endedAt = performance.now();
    const outcome = result === "closed" ? "error" : result;
    attempts.push({ outcome, endedAt, ms: endedAt - startedAt });
    // Each client returns to its own phase, so that arrivals are evenly spaced.
    if (outcome === "completed")
      nextAt = endedAt + INTERVAL_MS - ((endedAt - firstAt) % INTERVAL_MS);
    else nextAt = endedAt + Math.random() * BACKOFF_MS;
  }
  if (client !== undefined) clients.close(client);
  return attempts;
}

function execute(client: RawClient, sql: string): Promise<Outcome | "closed"> {
  const response = client.query(sql).then(
    ({ status, errors }) => {
      if (status === undefined) return "closed" as const;
      return errors.length > 0 ? ("error" as const) : ("completed" as const);
    },
    () => "closed" as const,
  );
  return Promise.race([response, pause(TIMEOUT_MS).then(() => "timeout" as const)]);
}
