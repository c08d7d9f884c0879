/** A client gets all notifications in their order, whatever pgpool itself runs on its connection meanwhile. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { cString, frame, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import type { ConfigValue } from "../harness/pgpool.ts";
import type { RawFrame } from "../harness/raw_peer.ts";

const COUNT = 1000;
const login = { user: "postgres", database: "test" };
const definitions = `
  CREATE TABLE t (id serial, at timestamptz DEFAULT now());
  CREATE FUNCTION job() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'`;
/** Some notifications are so long, and some follow each other so closely, that they arrive in pieces. */
const chatter = `DO $$BEGIN
  FOR n IN 1..${COUNT} LOOP
    PERFORM pg_notify('news', n || repeat(' ', CASE WHEN n % 50 < 25 THEN 7900 ELSE 0 END));
    IF n % 50 > 20 THEN COMMIT; PERFORM pg_sleep(0.001); END IF;
  END LOOP;
END$$`;

let scope: Scope;
let primary: Postgres;
let standby: Postgres;
let replica: Postgres;

beforeAll(async () => {
  scope = new Scope();
  [primary, replica] = await Promise.all([Postgres.create(scope), Postgres.create(scope)]);
  for (const server of [primary, replica]) await server.sql(definitions);
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

const query = (sql: string) => [frame("Q", cString(sql))];
const run = (sql: string) => [parse("", sql), bind(""), execute(), sync];
/** Each of these makes pgpool ask the server something in some mode. */
const requests = (turn: number) => [
  query("SELECT job()"),
  query(`SELECT count(*) FROM t, missing${turn}`),
  run(`SELECT unknown${turn}()`),
  query("SELECT count(*) FROM t"),
  [bind("job"), execute(), sync],
  run("INSERT INTO t DEFAULT VALUES"),
  query(`SET application_name = listener${turn}`),
  query("RESET application_name"),
  run("LISTEN other"),
];

const numbersIn = (frames: readonly RawFrame[]) =>
  frames
    .filter(({ type }) => type === "A")
    .map(({ body }) => Number(body.toString("latin1", 4).split("\0")[1]));

async function start(own: Scope, config: Record<string, ConfigValue>): Promise<Pgpool> {
  const second = "backend_clustering_mode" in config ? replica : standby;
  const pgpool = await Pgpool.create(own, { backends: [primary, second], config });
  await pgpool.untilServing();
  return pgpool;
}

test.each<Record<string, ConfigValue>>([
  { backend_weight0: 0 },
  { backend_weight1: 0, memory_cache_enabled: true },
  { backend_weight0: 0, read_consistency: "session" },
  { backend_weight0: 0, pool_mode: "transaction" },
  { backend_clustering_mode: "native_replication" },
])(
  "a busy client misses no notification with %j",
  async (config) => {
    await using own = new Scope();
    const pgpool = await start(own, config);
    const parameters = { application_name: "listener" };
    const client = await RawClient.login(pgpool.tcp, { ...login, parameters });
    client.send(parse("job", "SELECT job()"), sync);
    await client.until("Z");
    await client.rows("LISTEN news");
    const numbers: number[] = [];
    let isSent = false;
    const sending = primary.sql(chatter).finally(() => {
      isSent = true;
    });
    for (let turn = 0; !isSent && !client.ended; turn++) {
      for (const request of requests(turn)) {
        client.send(...request);
        numbers.push(...numbersIn(await client.until("Z")));
      }
    }
    await sending;
    await primary.sql(`NOTIFY news, '${COUNT + 1}'`);
    while (numbers.at(-1) !== COUNT + 1 && !client.ended)
      numbers.push(...numbersIn(await client.until("A")));
    expect(numbers).toEqual(Array.from({ length: COUNT + 1 }, (_, i) => i + 1));
    await client.terminate();
  },
  120_000,
);

test.each([
  ["Asia/Tokyo", [], "SELECT job()"],
  ["Europe/Rome", ["BEGIN", "SELECT 1"], "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"],
])(
  "a client receives a reloaded %s that the server reports to pgpool",
  async (zone, before, sql) => {
    await using own = new Scope();
    const pgpool = await start(
      own,
      before.length === 0 ? { backend_weight1: 0 } : { backend_weight0: 0 },
    );
    await RawClient.session(pgpool.tcp, login, async (client) => {
      for (const each of before) await client.rows(each);
      await primary.sql(`ALTER SYSTEM SET TimeZone = '${zone}'`);
      // The standby gets no reads while its TimeZone differs.
      own.defer(async () => {
        await primary.sql("ALTER SYSTEM RESET TimeZone");
        await primary.reload();
      });
      await primary.reload();
      client.send(...query(sql));
      const reports = (await client.until("Z")).filter(({ type }) => type === "S");
      expect(reports.map(({ body }) => String(body))).toEqual([`TimeZone\0${zone}\0`]);
    });
  },
  120_000,
);
