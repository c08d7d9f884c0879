/** Memory stays bounded in a burst of large unnamed statements, however the driver sends them. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { peakRssMb } from "../../bench/measure.ts";
import { gatherResult, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { bind, describeStatement, execute, flush, parse, sync } from "../harness/messages.ts";

const CLIENT_COUNT = 60;
/** Retaining every statement, as a message and as text, takes 360 MB. */
const GROWTH_MB_MAX = 220;

const large = parse("", `SELECT 1 /* ${"x".repeat(3_000_000)} */`);
const run = [bind(""), execute(), sync];
const named = (sql: string) => [parse(sql, sql), bind(sql), execute()];

/** Returns the number of rows. */
async function exchange(client: RawClient, messages: Buffer[], last = "Z"): Promise<number> {
  client.send(...messages);
  const { rows, errors } = gatherResult(await client.until(last));
  expect(errors).toEqual([]);
  return rows.length;
}

const drivers: Record<string, (client: RawClient) => Promise<number>> = {
  "one request": (client) => exchange(client, [large, ...run]),
  async "a transaction block"(client) {
    const rows = await exchange(client, [...named("BEGIN"), large, ...run]);
    await exchange(client, [...named("COMMIT"), sync]);
    return rows;
  },
  async "Flush before Bind"(client) {
    await exchange(client, [large, describeStatement(""), flush], "T");
    return exchange(client, run);
  },
  async "Sync before Bind"(client) {
    await exchange(client, [large, describeStatement(""), sync]);
    return exchange(client, run);
  },
  async "repeated Binds"(client) {
    await exchange(client, [large, ...run]);
    await exchange(client, run);
    return exchange(client, run);
  },
  async "repeated Parses"(client) {
    await exchange(client, [large, ...run]);
    return exchange(client, [large, ...run]);
  },
};

const scope = new Scope();
let server: Postgres;

beforeAll(async () => {
  server = await Postgres.create(scope);
}, 300_000);
afterAll(() => scope.close());

async function start(own: Scope, poolSize: number, clientCount: number) {
  const config = { pool_mode: "transaction", default_pool_size: poolSize };
  const pgpool = await Pgpool.create(own, { backends: [server], config });
  await pgpool.untilServing();
  const login = () => RawClient.login(pgpool.tcp, { user: "postgres", database: "test" }, 100_000);
  return { pgpool, clients: await Promise.all(Array.from({ length: clientCount }, login)) };
}

test.each(Object.entries(drivers))("a burst with %s", async (_, driver) => {
  await using own = new Scope();
  const { pgpool, clients } = await start(own, 10, CLIENT_COUNT);
  const before = peakRssMb(pgpool.pid);
  expect(await Promise.all(clients.map(driver))).toEqual(clients.map(() => 1));
  expect(peakRssMb(pgpool.pid) - before).toBeLessThan(GROWTH_MB_MAX);
  for (const client of clients) await client.terminate();
});

test("clients that keep binding beyond the budget share a connection", async () => {
  await using own = new Scope();
  const { clients } = await start(own, 1, 8);
  let servedCount = 0;
  await Promise.all(
    clients.map(async (client) => {
      expect(await exchange(client, [large, ...run])).toBe(1);
      servedCount++;
      while (servedCount < clients.length) expect(await exchange(client, run)).toBe(1);
      await client.terminate();
    }),
  );
});
