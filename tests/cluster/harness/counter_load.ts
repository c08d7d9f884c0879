/**
 * Runs concurrent readers and writers of a few counters through pgpool, and records their results.
 * `FC_SEED` chooses the order of their steps, and `SECONDS` the duration.
 */
import { type Rng, rngOf } from "../../random.ts";
import { History } from "../query_cache/query_cache_history.ts";
import { eventually, type Pgpool, pause, type QueryResult, RawClient } from "./harness.ts";

const { FC_SEED, SECONDS } = process.env;
export const seed = Number(FC_SEED ?? 20_261_129);
const seconds = Number(SECONDS ?? 6);
export const keys = 4;

export const objects = [
  "CREATE TABLE c (k int PRIMARY KEY, v int NOT NULL)",
  `INSERT INTO c SELECT k, 0 FROM generate_series(0, ${keys - 1}) k`,
  "CREATE FUNCTION bump(int) RETURNS int LANGUAGE sql AS 'UPDATE c SET v = v + 1 WHERE k = $1 RETURNING v'",
];

/** Returns the rows of a statement that must succeed. */
function numbersOf({ rows, errors }: QueryResult): number[][] {
  if (errors[0] !== undefined) throw new Error(errors[0].M);
  return rows.map((row) => row.map(Number));
}

const simple = async (client: RawClient, sql: string) => numbersOf(await client.query(sql));
const extended = async (client: RawClient, sql: string, value: number) =>
  numbersOf(await client.extended(sql, [value]));

async function writeOnce(client: RawClient, rng: Rng, history: History): Promise<void> {
  const key = rng(keys);
  const update = `UPDATE c SET v = v + 1 WHERE k = ${key} RETURNING v`;
  const kind = rng(7);
  let rows: number[][];
  if (kind === 0)
    rows = await extended(client, "UPDATE c SET v = v + 1 WHERE k = $1 RETURNING v", key);
  else if (kind === 1) rows = await simple(client, `SELECT bump(${key})`);
  else if (kind === 2) {
    // Other sessions may see the commit some time before this client is told.
    rows = await simple(client, `BEGIN; ${update}; COMMIT; SELECT pg_sleep(0.03)`);
  } else if (kind === 4 || kind === 5) {
    await simple(client, "BEGIN");
    rows = await simple(client, update);
    const seen = await simple(client, `SELECT v FROM c WHERE k = ${key}`);
    if (seen[0]?.[0] !== rows[0]?.[0]) throw new Error("a transaction does not see what it wrote");
    await simple(client, kind === 4 ? "COMMIT" : "ROLLBACK");
    if (kind === 5) return;
  } else rows = await simple(client, update);
  history.acknowledge(key, rows[0]?.[0] ?? Number.NaN, performance.now());
}

async function readOnce(
  client: RawClient,
  session: string,
  rng: Rng,
  history: History,
): Promise<void> {
  const key = rng(keys);
  const note = (of: number, value: number | undefined, sentAt: number) =>
    history.read({ session, key: of, value: value ?? Number.NaN, sentAt });
  const sentAt = performance.now();
  switch (rng(3)) {
    case 0: {
      const rows = await extended(client, "SELECT v FROM c WHERE k = $1", key);
      note(key, rows[0]?.[0], sentAt);
      return;
    }
    case 1: {
      const rows = await simple(client, "SELECT k, v FROM c ORDER BY k");
      for (const [k, v] of rows) note(k ?? -1, v, sentAt);
      return;
    }
    default: {
      const rows = await simple(client, `SELECT v FROM c WHERE k = ${key}`);
      note(key, rows[0]?.[0], sentAt);
    }
  }
}

type Played = { readonly watched: History; readonly others: History };

/**
 * Runs readers and writers at the same time. A writer pauses now and then, as otherwise no result could be
 * cached. On a slow machine they go on until `isEnough`, and fail when that takes minutes.
 */
export async function runLoad(
  pgpool: Pgpool,
  options: {
    readonly writers: number;
    readonly readers: readonly string[];
    readonly isEnough: (scenario: Played) => boolean | Promise<boolean>;
  },
): Promise<Played> {
  const [watched, others] = [new History(), new History()];
  let isOver = false;
  const end = async () => {
    await pause(seconds * 1000);
    const wait = { what: "enough reads and writes", deadlineMs: 60_000 };
    await eventually(async () => isOver || options.isEnough({ watched, others }), Boolean, wait);
    isOver = true;
  };
  const clients: RawClient[] = [];
  const log = async (app: string) => {
    const parameters = { application_name: app };
    const login = { user: "postgres", database: "test", parameters };
    const client = await RawClient.login(pgpool.tcp, login, 60_000);
    clients.push(client);
    return client;
  };
  try {
    const writing = Array.from({ length: options.writers }, async (_, i) => {
      const [client, rng] = [await log("writer"), rngOf(seed + i)];
      while (!isOver) {
        await writeOnce(client, rng, watched);
        await pause(rng(20));
      }
    });
    const reading = options.readers.map(async (app, i) => {
      const [client, rng] = [await log(app), rngOf(seed + 100 + i)];
      const history = app === "elsewhere" ? others : watched;
      while (!isOver) await readOnce(client, `reader ${i}`, rng, history);
    });
    await Promise.all([...writing, ...reading, end()]);
  } finally {
    isOver = true;
    for (const client of clients) client.destroy();
  }
  return { watched, others };
}
