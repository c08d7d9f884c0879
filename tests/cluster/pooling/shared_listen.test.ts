/** Idle listeners of a transaction pool share one server connection. */

import { expect, test } from "bun:test";
import { rotatedRows } from "../../runs.ts";
import { primaryOf, withTestCluster } from "../harness/failover_fixture.ts";
import {
  bind,
  cString,
  eventually,
  execute,
  frame,
  type Pgpool,
  type Postgres,
  parse,
  RawClient,
  superuser,
  sync,
} from "../harness/harness.ts";
import { maintenanceFixture } from "../harness/maintenance_fixture.ts";
import type { RawFrame } from "../harness/raw_peer.ts";

const withFixture = maintenanceFixture();
const query = (sql: string) => [frame("Q", cString(sql))];
const extended = (sql: string) => [parse("", sql), bind(""), execute(), sync];
const sharedBackends = "pg_stat_activity WHERE application_name = 'pgpool listener'";

const payloadsIn = (frames: readonly RawFrame[]) =>
  frames
    .filter(({ type }) => type === "A")
    .map(({ body }) => body.toString("latin1", 4).split("\0")[1]);
const nextPayload = async (client: RawClient) => payloadsIn(await client.until("A"))[0];
const channelsOf = async (client: RawClient) =>
  (await client.query("SELECT pg_listening_channels() ORDER BY 1")).rows.join();

/** Waits until only shared LISTEN connections are in use. */
const untilShared = ({ pgpool, primary }: { pgpool: Pgpool; primary: Postgres }, count = 1) =>
  eventually(
    async () => [
      (await pgpool.show("pool_server_pools")).reduce((sum, { in_use }) => sum + Number(in_use), 0),
      Number(await primary.value(`SELECT count(*) FROM ${sharedBackends}`)),
    ],
    (counts) => counts.every((each) => each === count),
  );

const sharingCount = async (pgpool: Pgpool) =>
  (await pgpool.show("pool_clients")).filter((row) => row["shares_connection_for"] === "LISTEN")
    .length;

async function expectDisconnect(client: RawClient, detail: string): Promise<void> {
  const error = String((await client.closed()).at(-1)?.body);
  for (const part of ["FATAL", "57P01", "notifications may have been lost", detail])
    expect(error).toContain(part);
}

for (const config of rotatedRows([
  { default_pool_size: 2 },
  { max_db_connections: 2, backend_weight0: 0, read_consistency: "session" },
  { default_pool_size: 4, workers: 2 },
])) {
  test(
    `busy listeners get each notification once, in order and between transactions: ${JSON.stringify(config)}`,
    withFixture(config, async ({ primary, user, connect }) => {
      const count = 1000;
      const clients = await Promise.all(Array.from({ length: 6 }, () => connect()));
      for (const client of clients) {
        client.send(parse("job", `INSERT INTO ${user} VALUES (1)`), ...extended("LISTEN jobs"));
        await client.until("Z");
      }
      const requests = [
        ...["SELECT 1", "BEGIN", `TABLE ${user} LIMIT 1`, "COMMIT", "LISTEN other"].map(query),
        [bind("job"), execute(), sync],
        ...["SELECT 1", "UNLISTEN other", "SET work_mem = 999"].map(extended),
      ];
      const receive = async (client: RawClient, index: number) => {
        const payloads = [];
        let status = "I";
        while (payloads.length < count && !client.ended) {
          if (index === 0) payloads.push(await nextPayload(client));
          for (const request of index === 0 ? [] : requests) {
            client.send(...request);
            const frames = await client.until("Z");
            expect(frames.filter(({ type }) => type === "E").map(({ body }) => `${body}`)).toEqual(
              [],
            );
            const before = status;
            status = String(frames.at(-1)?.body);
            if (before === "T" && status === "T") expect(payloadsIn(frames)).toEqual([]);
            payloads.push(...payloadsIn(frames));
          }
        }
        expect(payloads.map(Number)).toEqual(Array.from({ length: count }, (_, n) => n + 1));
      };
      // Long notifications arrive in several chunks.
      const sending = primary.sql(`DO $$BEGIN FOR n IN 1..${count} LOOP
        PERFORM pg_notify('jobs', n || repeat(' ', n % 2 * 7900));
        IF n % 50 > 15 THEN COMMIT; PERFORM pg_sleep(0.002); END IF;
      END LOOP; END$$`);
      await Promise.all([sending, ...clients.map(receive)]);
    }),
  );
}

test(
  "UNLISTEN, DISCARD ALL and rollbacks affect only their own client",
  withFixture({ default_pool_size: 2, backend_weight0: 0 }, async (fixture) => {
    const { primary, connect } = fixture;
    const [first, client, other] = [await connect(), await connect(), await connect()];
    await first.rows(`SET app.tenant = 1; LISTEN a; LISTEN "B""b"`);
    for (const [statements, channels] of [
      [["UNLISTEN a"], "c"],
      [["BEGIN", "UNLISTEN *", "LISTEN d", "ROLLBACK"], "a,c"],
      [["DO 'BEGIN UNLISTEN c; END'"], "a"],
      [["DISCARD ALL"], ""],
      [["DISCARD ALL"], ""], // its response is cached by now
      [["SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL"], ""],
    ] as const) {
      await client.rows("LISTEN a; LISTEN c");
      await untilShared(fixture);
      for (const sql of statements) await client.rows(sql);
      expect(await channelsOf(other)).toBe("");
      expect(await channelsOf(client)).toBe(channels);
    }
    await client.rows("LISTEN c");
    await untilShared(fixture);
    await primary.sql(`NOTIFY "B""b", '1'; NOTIFY c, '2'; NOTIFY a, '3'`);
    for (const [listener, payload] of [
      [first, "1"],
      [client, "2"],
      [first, "3"],
    ] as const)
      expect(await nextPayload(listener)).toBe(payload);
    client.send(...query("NOTIFY c, 'own'"));
    expect(payloadsIn(await client.until("Z"))).toEqual(["own"]);

    await client.rows("UNLISTEN *");
    first.destroy();
    await untilShared(fixture, 0);
    for (const each of [client, other]) {
      await each.rows("BEGIN");
      expect(await channelsOf(each)).toBe("");
      const tenant = "/*NO LOAD BALANCE*/ SELECT current_setting('app.tenant', true)";
      expect((await each.query(tenant)).rows.join()).toBe("");
    }
  }),
);

test(
  "each listener gets notifications in its client encoding",
  withFixture({ backend_weight0: 0 }, async (fixture) => {
    const { primary, connect } = fixture;
    const login = { parameters: { client_encoding: "LATIN1" } };
    const clients = [await connect(), await connect(login), await connect(login)] as const;
    for (const client of clients) await client.rows(String.raw`LISTEN U&"caf\00e9"`);
    const receive = async () => {
      await untilShared(fixture, 2);
      await primary.sql("NOTIFY café, 'é'");
      return await Promise.all(clients.map(nextPayload));
    };
    expect(await receive()).toEqual(["\xc3\xa9", "\xe9", "\xe9"]);
    await clients[1].rows("SET client_encoding = UTF8");
    expect(await receive()).toEqual(["\xc3\xa9", "\xc3\xa9", "\xe9"]);
  }),
);

test(
  "a listener stays pinned while it holds an advisory lock",
  withFixture({ default_pool_size: 2 }, async (fixture) => {
    const { connect, pgpool } = fixture;
    const client = await connect();
    await client.rows("LISTEN jobs");
    await untilShared(fixture);
    await client.rows("SELECT pg_advisory_lock(1)");
    await pgpool.logged(/pinned to DB node 0: LISTEN and advisory lock/);
    expect(await client.rows("SELECT pg_advisory_unlock(1) AS held")).toEqual([{ held: "t" }]);
    await untilShared(fixture);
  }),
);

for (const limit of ["default_pool_size", "max_user_connections"]) {
  test(
    `a listener stays pinned with ${limit} = 1`,
    withFixture({ [limit]: 1 }, async ({ pgpool, connect }) => {
      const client = await connect();
      await client.rows("LISTEN jobs");
      await pgpool.logged(/would leave no connection for statements/);
      expect(await channelsOf(client)).toBe("jobs");
    }),
  );
}

const listenToMany = Array.from({ length: 100 }, (_, n) => `LISTEN user_${n}`).join("; ");
const untilDedicated = (pgpool: Pgpool) => pgpool.logged(/listens on more than 32 channels/);

test(
  "a listener with many channels needs no handover, and yields to clients that wait long",
  withFixture({ default_pool_size: 4, kept_connection_timeout: 1 }, async (fixture) => {
    const { primary, pgpool, connect } = fixture;
    const [client, few] = [await connect(), await connect()];
    await few.rows("LISTEN jobs");
    await untilShared(fixture);
    await client.rows(listenToMany);
    await untilDedicated(pgpool);
    for (const sql of ["LISTEN added", "UNLISTEN user_0"]) await client.rows(sql);
    const notify = () => primary.sql("NOTIFY user_0, 'removed'; NOTIFY added, 'added'");
    await notify();
    expect(await nextPayload(client)).toBe("added");
    expect(await primary.value(`SELECT query FROM ${sharedBackends}`)).not.toContain("user_");

    // The third transaction needs the listener's connection.
    for (let n = 0; n < 3; n++) await (await connect()).rows("BEGIN; NOTIFY unused");
    await notify();
    expect(await nextPayload(client)).toBe("added");
  }),
);

for (const limit of ["default_pool_size", "max_db_connections"]) {
  test(
    `listeners with many channels keep at most half of ${limit}`,
    withFixture({ [limit]: 4 }, async ({ primary, pgpool, connect }) => {
      const clients = await Promise.all(Array.from({ length: 5 }, () => connect()));
      for (const client of clients) await client.rows(listenToMany);
      await eventually(
        () => sharingCount(pgpool),
        (count) => count >= 4,
      );
      await primary.sql("NOTIFY user_99, 'all'");
      for (const client of clients) expect(await nextPayload(client)).toBe("all");
    }),
  );
}

/** 63 MB: more than a listener's queue and the socket buffers hold. */
const BURST = 8000;

/** Returns when the server waits for pgpool to read. */
async function sendBurst(primary: Postgres): Promise<void> {
  await primary.sql(
    `SELECT count(pg_notify('jobs', rpad(n::text, 7900))) FROM generate_series(1, ${BURST}) n`,
  );
  await eventually(
    () => primary.value(`SELECT wait_event FROM ${sharedBackends}`),
    (event) => event === "ClientWrite",
  );
}

async function expectBurst(client: RawClient): Promise<void> {
  for (let n = 1; n <= BURST; n++) expect(Number(await nextPayload(client))).toBe(n);
}

test(
  "a burst waits for busy listeners, even if one sends a statement or disconnects",
  withFixture({}, async (fixture) => {
    const { primary, connect } = fixture;
    const [idle, active, leaving] = [await connect(), await connect(), await connect()];
    for (const client of [idle, active]) await client.rows("LISTEN jobs");
    await leaving.rows("LISTEN other");
    await untilShared(fixture);
    for (const client of [idle, active]) client.pause();
    await sendBurst(primary);
    leaving.destroy();
    active.send(...query("NOTIFY jobs, 'last'"));
    for (const client of [idle, active]) client.resume();
    await Promise.all([idle, active].map(expectBurst));
    expect(payloadsIn(await active.until("Z"))).toEqual(["last"]);
    expect(await nextPayload(idle)).toBe("last");
  }),
);

test(
  "a listener that blocks the internal query before a handover is disconnected",
  withFixture({}, async (fixture) => {
    const { primary, pgpool, connect } = fixture;
    const [slow, active, leaving] = [await connect(), await connect(), await connect()];
    await slow.rows("LISTEN jobs");
    await active.rows("LISTEN backlog");
    await leaving.rows("LISTEN other");
    await untilShared(fixture);
    for (const client of [slow, active]) client.pause();
    // More than the socket buffers hold, but less than the queue.
    await primary.sql(
      "SELECT count(pg_notify('backlog', rpad(n::text, 7900))) FROM generate_series(1, 1900) n",
    );
    await sendBurst(primary);
    leaving.destroy();
    const untilSharing = (most: number) =>
      eventually(
        () => sharingCount(pgpool),
        (count) => count <= most,
        { deadlineMs: 30_000 },
      );
    await untilSharing(2);
    active.send(...query("SELECT 1"));
    await untilSharing(1);
    active.resume();
    expect(payloadsIn(await active.until("Z"))).toHaveLength(1900);
  }),
);

test(
  "a listener that blocks another is disconnected",
  withFixture({}, async (fixture) => {
    const { primary, connect } = fixture;
    const [slow, fast] = [await connect(), await connect()];
    await slow.rows("LISTEN jobs");
    await fast.rows("LISTEN other");
    await untilShared(fixture);
    slow.pause();
    await sendBurst(primary);
    await primary.sql("NOTIFY other, 'delayed'");
    await eventually(
      () => sharingCount(fixture.pgpool),
      (count) => count === 1,
      { deadlineMs: 60_000 },
    );
    slow.resume();
    await expectDisconnect(slow, "blocked other clients");
    expect(await nextPayload(fast)).toBe("delayed");
  }),
);

test(
  "listeners survive PAUSE, and are disconnected if the shared connection is lost",
  withFixture({}, async (fixture) => {
    const { primary, connect, operator } = fixture;
    const clients = [await connect(), await connect()];
    for (const client of clients) await client.rows("LISTEN jobs");
    await untilShared(fixture);
    await operator.rows("PAUSE test");
    await primary.sql("NOTIFY jobs, 'paused'");
    expect(await Promise.all(clients.map(nextPayload))).toEqual(["paused", "paused"]);
    await operator.rows("RESUME test");
    for (const client of clients) expect(await channelsOf(client)).toBe("jobs");
    await untilShared(fixture);
    await primary.sql(`SELECT pg_terminate_backend(pid) FROM ${sharedBackends}`);
    for (const client of clients) await expectDisconnect(client, "administrator command");

    const next = await connect();
    await next.rows("LISTEN jobs");
    await untilShared(fixture);
    await fixture.pgpool.stop();
    expect(String((await next.closed()).at(-1)?.body)).toContain("57P01");
  }),
);

test(
  "draining the primary disconnects its listeners",
  withFixture(
    { backend_weight0: 1, backend_flag0: "ALLOW_TO_FAILOVER", search_primary_node_timeout: 1 },
    async (fixture) => {
      const client = await fixture.connect();
      await client.rows("LISTEN jobs");
      await untilShared(fixture);
      const dedicated = await fixture.connect();
      await dedicated.rows(listenToMany);
      await untilDedicated(fixture.pgpool);
      await fixture.pgpool.pcp(["detach-node", "-g", "-n", "0"]);
      await expectDisconnect(client, "the node was detached");
      expect(String((await dedicated.closed()).at(-1)?.body)).toContain("57P01");
    },
  ),
);

test.each(rotatedRows(["promote", "external"], 1))(
  "listeners are disconnected when the primary changes, with failover_method = %s",
  (failover_method) =>
    withTestCluster(1, { pool_mode: "transaction", failover_method }, async ({ nodes, pgpool }) => {
      const [primary, standby] = nodes as [Postgres, Postgres];
      const login = { user: superuser, database: "test" };
      const listen = async (server: Postgres) => {
        const client = await RawClient.login(pgpool.tcp, login, 60_000);
        await client.rows("LISTEN jobs");
        await untilShared({ pgpool, primary: server });
        return client;
      };
      const before = await listen(primary);
      const dedicated = await RawClient.login(pgpool.tcp, login, 60_000);
      await dedicated.rows(listenToMany);
      await untilDedicated(pgpool);
      // After an external promotion, the old primary keeps the shared connection open.
      await (failover_method === "external" ? standby.promote() : primary.stop("fast"));
      await expectDisconnect(before, "");
      expect(String((await dedicated.closed()).at(-1)?.body)).toContain("57P01");
      await eventually(
        () => primaryOf(pgpool),
        (node) => node === 1,
      );
      const after = await listen(standby);
      await standby.sql("NOTIFY jobs, 'after'");
      expect(await nextPayload(after)).toBe("after");
      await after.terminate();
    }),
);
