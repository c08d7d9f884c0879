/** The loads of `npm run bench -- --overload`. */
import { pause } from "../../cluster/harness/machine.ts";
import { bind, execute, parse, sync } from "../../cluster/harness/messages.ts";
import { gatherResult, type RawClient } from "../../cluster/harness/raw_client.ts";
import { cString, frame } from "../../cluster/harness/raw_peer.ts";
import { settledMemoryMb } from "../measure.ts";
import { percentile } from "../table.ts";
import { blockedTableLoads } from "./blocked_table.ts";
import { inParallel, type Load, scaled } from "./load.ts";
import { newStatements } from "./new_statements.ts";
import { retries } from "./retries.ts";

export const CLIENT_COUNT = 2000;
const LARGE_CLIENT_COUNT = 100;
const LARGE_BYTES = 3 * 2 ** 20;
const PREPARING_CLIENT_COUNT = 20;
const PREPARED_PER_CLIENT = 1000;
const PREPARED_BYTES = 1024;
/** Long enough for a pooler to read as much as it will accept. */
const BLOCKED_MS = 5000;

export const READ = "SELECT abalance FROM pgbench_accounts WHERE aid = 1";

const logins: Load = async ({ scale }, clients) => {
  const startedAt = performance.now();
  const times = await inParallel(scaled(CLIENT_COUNT, scale), async () => {
    const client = await clients.login();
    await client.rows(READ);
    return { client, ms: performance.now() - startedAt };
  });
  for (const { client } of times) clients.close(client);
  const latencies = times.map(({ ms }) => ms);
  return { "First result p95, ms": percentile(latencies, 0.95) ?? NaN };
};

/** The clients stay connected, so a buffer that they retain counts in the later RSS. */
const waitWith =
  (requestOf: (value: string) => Buffer[]): Load =>
  async ({ scale, poolSize }, clients) => {
    const waiters = await inParallel(scaled(LARGE_CLIENT_COUNT, scale), () => clients.login());
    const holders = await inParallel(poolSize, () => clients.login());
    await Promise.all(holders.map((holder) => holder.rows(`BEGIN; ${READ}`)));
    const request = Buffer.concat(requestOf("x".repeat(LARGE_BYTES)));
    for (const waiter of waiters) waiter.send(request);
    await pause(BLOCKED_MS);
    const releasedAt = performance.now();
    await Promise.all(holders.map((holder) => holder.rows("COMMIT")));
    await Promise.all(waiters.map(expectLength));
    return { "Drain, s": (performance.now() - releasedAt) / 1000 };
  };

const largeRequests = waitWith((value) => [
  parse("", "SELECT length($1::text)"),
  bind("", [value]),
  execute(),
  sync,
]);
const largeQueries = waitWith((value) => [frame("Q", cString(`SELECT length('${value}')`))]);
const largeUnnamed = waitWith((value) => [
  parse("", `SELECT length('${value}')`),
  bind("", []),
  execute(),
  sync,
]);

const preparedStatements: Load = async ({ scale }, clients) => {
  const padding = "x".repeat(PREPARED_BYTES);
  await inParallel(scaled(PREPARING_CLIENT_COUNT, scale), async (id) => {
    const client = await clients.login();
    for (let n = 0; n < PREPARED_PER_CLIENT; n++) {
      client.send(
        parse(`s${n}`, `SELECT length('${id} ${n} ${padding}')`),
        bind(`s${n}`, []),
        execute(),
      );
    }
    client.send(sync);
    const [error] = gatherResult(await client.until("Z")).errors;
    if (error !== undefined) throw new Error(error.M);
    clients.close(client);
  });
  return {};
};

async function expectLength(client: RawClient): Promise<void> {
  const { rows, errors } = gatherResult(await client.until("Z"));
  if (rows[0]?.[0] !== `${LARGE_BYTES}`) throw new Error(errors[0]?.M ?? "wrong or missing result");
}

const idleClients: Load = async ({ scale, pid }, clients) => {
  const count = scaled(CLIENT_COUNT, scale);
  const before = await settledMemoryMb(pid);
  const idle: RawClient[] = [];
  while (idle.length < count) {
    const client = await clients.login();
    await client.rows(READ);
    idle.push(client);
  }
  const after = await settledMemoryMb(pid);
  for (const client of idle) clients.close(client);
  return { "kB per client": (1024 * (after - before)) / count };
};

export const overloads: Readonly<Record<string, Load>> = {
  logins,
  "large-requests": largeRequests,
  "large-queries": largeQueries,
  "large-unnamed": largeUnnamed,
  "prepared-statements": preparedStatements,
  "new-statements": newStatements,
  "idle-clients": idleClients,
  retries,
  ...blockedTableLoads,
};
