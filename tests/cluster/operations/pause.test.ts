/** PAUSE with clients that pipeline, disconnect, or pin a connection that others wait for. */

import { expect, test } from "bun:test";
import { rmSync, writeFileSync } from "node:fs";
import { rotatedRows } from "../../runs.ts";
import { healthCheckConfig, pcp, script, withDiagnostics } from "../harness/failover_fixture.ts";
import {
  bind,
  cString,
  eventually,
  execute,
  frame,
  gatherResult,
  parse,
  pcpAdmin,
  RawClient,
  Scope,
  startCluster,
  sync,
} from "../harness/harness.ts";
import { maintenanceFixture } from "../harness/maintenance_fixture.ts";
import { cancelRequest } from "../harness/raw_peer.ts";
import { untilWaiting } from "../harness/replicated_fixture.ts";

const withFixture = maintenanceFixture();
const statement = (sql: string) => [parse("", sql), bind(""), execute()];
const untilPaused = (watcher: RawClient) =>
  eventually(
    () => watcher.rows("SHOW DATABASES"),
    (all) => all.some(({ paused }) => paused === "1"),
  );
const console = { user: "postgres", database: "pgbouncer" };

const modes = {
  session: { pool_mode: "session" },
  transaction: {},
  replicating: { pool_mode: "session", backend_clustering_mode: "native_replication" },
};
for (const [mode, config] of rotatedRows(Object.entries(modes))) {
  test(
    `${mode}: PAUSE stops a client that always has a request under way`,
    withFixture(config, async ({ connect, operator }) => {
      const client = await connect();
      const read = "SELECT pg_sleep(0.03)";
      for (const texts of [[read], ["BEGIN", read, "COMMIT", read, read]]) {
        let [sent, answered, isOver] = [0, 0, false];
        const send = () => client.send(...statement(texts[sent++ % texts.length] ?? ""), sync);
        const work = async () => {
          for (send(), send(); answered < sent; answered++) {
            expect(gatherResult(await client.until("Z")).errors).toEqual([]);
            if (!isOver) send();
          }
        };
        const working = work();
        await eventually(
          () => answered,
          (count) => count > 3,
        );
        await operator.rows("PAUSE test");
        isOver = true;
        await operator.rows("RESUME test");
        await working;
      }
    }),
  );

  test(
    `${mode}: PAUSE waits for the Sync that commits a write, but not for one behind a Parse`,
    withFixture(config, async ({ primary, user, connect, operator }) => {
      const [client, watcher, preparing] = [
        await connect(),
        await connect(console),
        await connect(),
      ];
      preparing.send(parse("s", "SELECT 1"), frame("H"));
      await preparing.until("1");
      client.send(...statement(`INSERT INTO ${user} VALUES (1)`), frame("H"));
      await client.until("C");
      const paused = operator.rows("PAUSE test");
      await untilPaused(watcher);
      client.send(sync);
      await paused;
      expect(await primary.value(`SELECT count(*) FROM ${user}`)).toBe("1");
    }),
  );
}

for (const mode of rotatedRows(["session", "transaction"], 1)) {
  test(
    `${mode}: PAUSE waits for the write of a client that has sent Terminate`,
    withFixture({ pool_mode: mode }, async ({ primary, user, connect, operator }) => {
      const client = await connect();
      const server = { host: primary.host, port: primary.port };
      await RawClient.session(server, { user: "postgres", database: "test" }, async (locker) => {
        await locker.rows(`BEGIN; LOCK ${user} IN SHARE MODE`);
        client.send(...statement(`INSERT INTO ${user} VALUES (1)`), sync, frame("X"));
        await untilWaiting(primary);
        client.destroy();
        const { errors } = await operator.query("PAUSE FOR 1s");
        expect(errors).toMatchObject([{ D: expect.stringContaining("Waited for") }]);
        await locker.rows("COMMIT");
      });
      await operator.rows("PAUSE");
      expect(await primary.value(`SELECT count(*) FROM ${user}`)).toBe("1");
    }),
  );

  test(
    `${mode}: a client whose statement waits for RESUME is shown as waiting`,
    withFixture({ pool_mode: mode }, async ({ connect, operator, untilPool }) => {
      const client = await connect();
      await operator.rows("PAUSE test");
      const response = client.rows("SELECT 1");
      await untilPool("cl_waiting", 1);
      await untilPool("cl_active", 0);
      expect(await operator.rows("SHOW CLIENTS")).toMatchObject([
        { state: "waiting" },
        { database: "pgbouncer" },
      ]);
      await operator.rows("RESUME test");
      await response;
      await untilPool("cl_waiting", 0);
    }),
  );
}

test(
  "a connection that a session has lost is not shown",
  withFixture({ pool_mode: "session" }, async ({ primary, user, connect, operator, untilPool }) => {
    await connect();
    await untilPool("sv_active", 1);
    await operator.rows("PAUSE test");
    await primary.stop();
    try {
      await untilPool("sv_active", 0);
      expect(await operator.rows("SHOW CLIENTS")).toMatchObject([
        { user, link: "" },
        { database: "pgbouncer" },
      ]);
    } finally {
      await primary.start();
    }
  }),
);

test(
  "a client that leaves during a pause frees its place, and its statement does not run",
  withFixture({}, async ({ primary, user, connect, operator, untilPool }) => {
    const client = await connect();
    await client.rows("CREATE TEMP TABLE pin ()");
    await operator.rows("PAUSE test");
    client.send(frame("Q", cString(`INSERT INTO ${user} VALUES (1)`)));
    client.destroy();
    await untilPool("cl_active", 0);
    await untilPool("cl_waiting", 0);
    await operator.rows("RESUME test");
    expect(await primary.value(`SELECT count(*) FROM ${user}`)).toBe("0");
  }),
);

test(
  "a client may give back the connection for which another one waits, and that wait is counted",
  withFixture({ default_pool_size: 1 }, async ({ connect, operator, untilPool }) => {
    const [keeper, waiter, watcher] = [await connect(), await connect(), await connect(console)];
    await keeper.rows("LISTEN x");
    const response = waiter.rows("SELECT 1 AS n");
    await untilPool("cl_waiting", 1);
    const paused = operator.rows("PAUSE test");
    await untilPaused(watcher);
    await keeper.rows("UNLISTEN x");
    expect([await paused, await response]).toEqual([[], [{ n: "1" }]]);
    await eventually(
      () => operator.rows("SHOW STATS"),
      (all) => all.some(({ total_wait_time: time }) => Number(time) > 0),
    );
  }),
);

test(
  "a pinned client's write stays paused while no statement waits for its connection",
  withFixture({ default_pool_size: 1 }, async ({ primary, user, connect, operator, untilPool }) => {
    const client = await connect();
    // The function pins the only connection.
    await client.rows(`SELECT pg_advisory_lock(1), count(*) FROM ${user}`);
    await operator.rows("PAUSE test");
    const inserted = client.rows(`INSERT INTO ${user} VALUES (1)`);
    await untilPool("cl_waiting", 1);
    expect(await primary.value(`SELECT count(*) FROM ${user}`)).toBe("0");
    await operator.rows("RESUME test");
    await inserted;
    expect(await primary.value(`SELECT count(*) FROM ${user}`)).toBe("1");
  }),
);

test(
  "canceling a BEGIN that waits for an internal query leaves a block that can be ended",
  withFixture({}, async ({ primary, pgpool, connect, operator }) => {
    const login = { user: "postgres", database: "test" };
    const watcher = await connect(console);
    await using own = new Scope();
    const client = await RawClient.connect(pgpool.tcp);
    own.defer(() => client.destroy());
    const { key } = await client.login(login);
    const query = (sql: string) => frame("Q", cString(sql));
    await RawClient.session({ host: primary.host, port: primary.port }, login, async (locker) => {
      await locker.rows("BEGIN; LOCK pg_catalog.pg_cursors");
      await client.rows("DO $$ BEGIN SET work_mem = '7MB'; END $$");
      client.send(query("BEGIN"));
      await untilWaiting(primary);
      const paused = operator.rows("PAUSE test");
      await untilPaused(watcher);
      client.send(query("COMMIT"));
      const canceller = await RawClient.connect(pgpool.tcp);
      canceller.send(cancelRequest(key?.pid ?? 0, key?.secret ?? Buffer.alloc(0)));
      await canceller.closed();
      await locker.rows("COMMIT");
      const response = async () => gatherResult(await client.until("Z"));
      expect(await response()).toMatchObject({ tags: ["BEGIN"], status: "T" });
      expect(await response()).toMatchObject({ tags: ["COMMIT"], status: "I" });
      await paused;
    });
  }),
);

test(
  "a running transaction is committed when COMMIT and Terminate follow it",
  withFixture({}, async ({ primary, user, connect, operator }) => {
    const [client, locker, watcher] = [await connect(), await connect(), await connect(console)];
    await locker.rows(`BEGIN; LOCK ${user}`);
    client.send(frame("Q", cString(`BEGIN; INSERT INTO ${user} VALUES (1)`)));
    await untilWaiting(primary);
    const paused = operator.rows("PAUSE test");
    await untilPaused(watcher);
    client.send(frame("Q", cString("COMMIT")), frame("X"));
    await locker.rows("COMMIT");
    await Promise.all([paused, client.closed()]);
    await eventually(
      () => primary.value(`SELECT count(*) FROM ${user}`),
      (count) => count === "1",
    );
  }),
);

test(
  "a Sync may release the lock of a Parse for which another client waits",
  withFixture({}, async ({ primary, user, connect, operator }) => {
    const [client, other, watcher] = [await connect(), await connect(), await connect(console)];
    client.send(parse("", `TABLE ${user}`), frame("H"));
    await client.until("1");
    const truncated = other.query(`TRUNCATE ${user}`);
    await untilWaiting(primary);
    const paused = operator.rows("PAUSE test");
    await untilPaused(watcher);
    client.send(sync);
    expect([await paused, (await truncated).tags]).toEqual([[], ["TRUNCATE TABLE"]]);
  }),
);

test(
  "a client that gets its place during a PAUSE does not connect to the server before RESUME",
  withFixture(
    { pool_mode: "session", num_init_children: 1, connection_cache: false },
    async ({ primary, connect, operator, untilPool }) => {
      const holder = await connect();
      const waiting = connect();
      await untilPool("cl_waiting", 1);
      await operator.rows("PAUSE");
      await primary.stop();
      try {
        await holder.terminate();
        await untilPool("cl_active", 0);
      } finally {
        await primary.start();
      }
      await operator.rows("RESUME");
      expect(await (await waiting).rows("SELECT 1 AS n")).toEqual([{ n: "1" }]);
    },
  ),
);

for (const mode of rotatedRows(["session", "transaction"])) {
  test(`${mode}: a login that waits for a primary when a PAUSE begins does not connect before RESUME`, async () => {
    await using scope = new Scope();
    const mark = `${scope.dir}/held`;
    writeFileSync(mark, "");
    const failover = script(scope, "failover", `while test -e ${mark}; do sleep 0.05; done`);
    const config = { pool_mode: mode, admin_users: "postgres", failover_command: failover.path };
    const { pgpool, standbys } = await startCluster(scope, {
      standbys: 1,
      pgpool: {
        config: { ...healthCheckConfig(2), ...config },
        hba: ["host all all 127.0.0.1/32 trust"],
        pcpUsers: [pcpAdmin],
      },
    });
    await withDiagnostics([pgpool], async () => {
      const operator = await RawClient.login(pgpool.tcp, console);
      const client = await RawClient.connect(pgpool.tcp, 30_000);
      const detached = pcp(pgpool, "detach-node", "0");
      await eventually(() => failover.calls(), Boolean);
      let isIn = false;
      const loggedIn = client.login({ user: "postgres" }).finally(() => {
        isIn = true;
      });
      await standbys[0]?.promote();
      await operator.rows("PAUSE");
      rmSync(mark);
      await detached;
      const isWaiting = async () =>
        (await operator.rows("SHOW POOLS")).some(({ cl_waiting: count }) => count === "1");
      await eventually(async () => isIn || (await isWaiting()), Boolean);
      expect(isIn).toBe(false);
      await operator.rows("RESUME");
      expect((await loggedIn).error).toBeUndefined();
      expect(await client.rows("SELECT 1 AS n")).toEqual([{ n: "1" }]);
      for (const each of [client, operator]) each.destroy();
    });
  });

  test(
    `${mode}: a client that gives its password during a PAUSE does not connect before RESUME`,
    withFixture({ pool_mode: mode }, async ({ pgpool, user, operator, untilPool }) => {
      const client = await RawClient.connect(pgpool.tcp);
      const [requested, paused] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
      const next = client.next.bind(client);
      client.next = async () => {
        const received = await next();
        requested.resolve();
        await paused.promise;
        return received;
      };
      const loggedIn = client.login({ user, database: "test", password: "old" });
      await requested.promise;
      await operator.rows("PAUSE");
      paused.resolve();
      await untilPool("cl_waiting", 1);
      await operator.rows("RESUME");
      expect((await loggedIn).error).toBeUndefined();
      client.destroy();
    }),
  );
}

test(
  "an operator can log in and RESUME while pgpool waits for its paused clients to leave",
  withFixture({}, async ({ connect, operator }) => {
    const client = await connect();
    await operator.rows("PAUSE test");
    const waiting = client.rows("SELECT 1 AS n");
    await operator.rows("SHUTDOWN WAIT_FOR_CLIENTS");
    const refusalOf = () => connect().then(() => undefined, String);
    await eventually(async () => (await refusalOf())?.includes("shutting down") === true);
    await (await connect(console)).rows("RESUME test");
    expect(await waiting).toEqual([{ n: "1" }]);
  }),
);

for (const workers of rotatedRows([1, 2], 1)) {
  test(
    `workers = ${workers}: a PAUSE that does not come to its end fails, and takes back only itself`,
    withFixture({ workers }, async ({ pgpool, connect, operator }) => {
      const [busy, idle] = [await connect(), await connect()];
      await busy.rows("BEGIN; SELECT 1");
      const other = await RawClient.connect(pgpool.tcp);
      const { key } = await other.login(console);
      const cancel = async () => {
        const request = await RawClient.connect(pgpool.tcp);
        request.send(cancelRequest(key?.pid ?? 0, key?.secret ?? Buffer.alloc(4)));
        await request.closed();
      };
      const untilAll = (paused: string) =>
        eventually(
          () => operator.rows("SHOW STATE"),
          (rows) => rows.some(({ key, value }) => key === "paused" && value === paused),
        );
      const endPause = async (end: () => unknown) => {
        const response = other.query("PAUSE");
        await untilAll("yes");
        await end();
        const { errors } = await response;
        await untilAll("no");
        await idle.rows("SELECT 1");
        return errors;
      };
      expect(await endPause(() => operator.rows("RESUME"))).toMatchObject([{ C: "08P01" }]);
      await operator.rows("PAUSE postgres");
      expect(await endPause(cancel)).toMatchObject([{ C: "57014" }]);
      await endPause(() => other.destroy());
      await pgpool.pcp(["pause"], (child) => void untilAll("yes").then(() => child.kill("SIGINT")));
      await untilAll("no");
      await operator.rows("RESUME postgres"); // fails unless still paused
    }),
  );
}
