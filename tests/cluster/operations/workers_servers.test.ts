/** To the servers, multiple workers must look like one process. */
import { expect } from "bun:test";
import {
  cancelRequest,
  eventually,
  LeakCheck,
  monitor,
  type Pgpool,
  pause,
  pcpAdmin,
  RawClient,
  superuser,
  testNeeding,
  withCluster,
} from "../harness/harness.ts";
import { describeStatement, parse, sync } from "../harness/messages.ts";
import { clientsAt, workersOf } from "../harness/worker_processes.ts";
import { WriteLoad } from "../harness/write_load.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");

pgTest("two workers share one limit and leave capacity for others", () =>
  withCluster(
    {
      standbys: 1,
      pgpool: {
        pcpUsers: [pcpAdmin],
        hba: ["host all all 127.0.0.1/32 trust"],
        config: {
          ...{ workers: 2, pool_mode: "transaction", default_pool_size: 2 },
          backend_flag1: "ALLOW_TO_FAILOVER",
        },
      },
    },
    async ({ pgpool, primary, nodes }) => {
      const enter = async (count: number, database = "test") => {
        const clients: RawClient[] = [];
        for (let i = 0; i < count; i++) {
          clients.push(await RawClient.login(pgpool.tcp, { user: superuser, database }));
        }
        return clients;
      };
      const canceled = await RawClient.connect(pgpool.tcp);
      const { key } = await canceled.login({ user: superuser, database: "test" });
      const sleeping = canceled.query("SELECT pg_sleep(60)");
      const asleep = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
      await eventually(
        () => Promise.all(nodes.map((node) => node.sql(asleep))),
        (rows) => rows.flat().length > 0,
      );
      const request = await RawClient.connect(pgpool.tcp);
      request.send(cancelRequest(key?.pid ?? 0, key?.secret ?? Buffer.alloc(0)));
      expect((await sleeping).errors[0]?.C).toBe("57014");
      request.destroy();

      // Both workers have some of them, and one connection each to every server.
      const clients = await enter(6);
      const onPrimary = "/*NO LOAD BALANCE*/ SELECT pg_sleep(0.05)";
      await Promise.all(clients.map((client) => client.rows(onPrimary)));
      const connected = `SELECT count(*)::int AS n FROM pg_stat_activity
                          WHERE datname = 'test' AND pid <> pg_backend_pid()`;
      const counts = await Promise.all(nodes.map((node) => node.sql(connected)));
      expect(Number(counts[0]?.[0]?.["n"])).toBe(2);
      expect(Number(counts[1]?.[0]?.["n"])).toBeLessThanOrEqual(2);

      // The connections that both workers keep to a database are in the way of its end.
      const [first] = clients;
      await first?.rows("CREATE DATABASE short_lived");
      const visitors = await enter(4, "short_lived");
      await Promise.all(visitors.map((client) => client.rows(onPrimary)));
      await Promise.all(visitors.map((client) => client.terminate()));
      expect((await first?.query("DROP DATABASE short_lived"))?.errors).toEqual([]);

      expect(await pgpool.pcp(["detach_node", "-n", "1"])).toMatchObject({ code: 0 });
      const ports = clients.map((client) => client.rows("SELECT inet_server_port() AS port"));
      for (const rows of await Promise.all(ports)) {
        expect(Number(rows[0]?.["port"])).toBe(primary.port);
      }
      await Promise.all([canceled, ...clients].map((client) => client.terminate()));
    },
  ),
);

pgTest("when workers die one by one, only their clients notice, and nothing is lost", () =>
  withCluster(
    { pgpool: { config: { workers: 4, num_init_children: 16, sr_check_user: monitor } } },
    async ({ pgpool, primary }) => {
      await primary.sql(`CREATE ROLE ${monitor} SUPERUSER LOGIN; CREATE TABLE acked (id int)`);
      const clientCount = 12;
      const load = new WriteLoad(pgpool, clientCount, 5);
      const victims = workersOf(pgpool);
      let lost = 0;
      for (const victim of victims) {
        const counts = await eventually(
          () => new Map(workersOf(pgpool).map((pid) => [pid, clientsAt(pid, pgpool)])),
          (all) => all.size === victims.length && sumOf(all.values()) === clientCount,
          { deadlineMs: 30_000, what: "all to be served" },
        );
        lost += counts.get(victim) ?? 0;
        process.kill(victim, "SIGKILL");
        await eventually(
          () => load.failures.length,
          (count) => count >= lost,
          { deadlineMs: 30_000, what: `${lost} clients to lose their connections` },
        );
      }
      await load.stop();
      expect(load.failures).toHaveLength(lost);
      const rows = await primary.sql("SELECT id FROM acked");
      const { missing, twice } = load.compare(rows.map(({ id }) => Number(id)));
      expect({ missing, twice }).toEqual({ missing: [], twice: 0 });
      const leakCheck = await LeakCheck.open(pgpool, primary);
      await leakCheck.expectNoLeaks();
      await leakCheck.close();
    },
  ),
);

pgTest("a client that waits for a slot gets that of a worker which was replaced meanwhile", () =>
  withCluster({ pgpool: { config: { workers: 2, num_init_children: 2 } } }, async ({ pgpool }) => {
    for (const pid of workersOf(pgpool).slice(1)) process.kill(pid, "SIGKILL");
    await pgpool.logged(/\) exited: /);
    const login = () => RawClient.login(pgpool.tcp, { user: "postgres", database: "test" });
    const clients = await Promise.all([login(), login()]);
    for (const client of clients) expect(await client.rows("SELECT 1 AS n")).toEqual([{ n: "1" }]);
    await Promise.all(clients.map((client) => client.terminate()));
  }),
);

/** One client for each worker. The main process may still count a client that has just left. */
const enterEach = (pgpool: Pgpool, ...users: [string, string]) =>
  eventually(() => enterBoth(pgpool, ...users));

async function enterBoth(pgpool: Pgpool, ...users: [string, string]) {
  const one = await pgpool.loginAllNodes({ user: users[0], database: "test" });
  const other = await pgpool.loginAllNodes({ user: users[1], database: "test" });
  if (workersOf(pgpool).every((pid) => clientsAt(pid, pgpool) === 1)) return [one, other] as const;
  await Promise.all([one.terminate(), other.terminate()]);
  throw new Error("one worker has both clients");
}

/** Shorter than anything that pgpool knows of the catalogs takes to expire. */
const soon = { deadlineMs: 2000 };

pgTest(
  "a read goes to the primary after a client of another worker has changed what it reads",
  () =>
    withCluster(
      { standbys: 1, pgpool: { config: { workers: 2, backend_weight0: 0 } } },
      async ({ pgpool, primary, nodes: [, standby] }) => {
        const stable = "RETURNS int LANGUAGE sql STABLE AS 'SELECT 1'";
        await primary.sql(`CREATE FUNCTION f() ${stable}; CREATE FUNCTION g() ${stable};
        CREATE TABLE t AS SELECT 1 AS i; CREATE TABLE u AS SELECT 1 AS i`);
        await standby?.catchUpWith(primary);
        const [changing, reading] = await enterEach(pgpool, superuser, superuser);
        const temporary = ["CREATE TEMP TABLE own (i int)", "DROP TABLE own"];
        const many = Array.from({ length: 20 }, () => temporary).flat();
        const cases = [
          ["f()", "query", ["ALTER FUNCTION f() VOLATILE"]],
          ["t", "extended", ["ALTER TABLE t SET UNLOGGED"]],
          ["g()", "query", ["BEGIN", "ALTER FUNCTION g() VOLATILE", "COMMIT"]],
          ["u", "query", [...many, "ALTER TABLE u SET UNLOGGED"]],
        ] as const;
        for (const [from, protocol, statements] of cases) {
          const read = `SELECT current_setting('port') AS port FROM ${from}`;
          const port = async () => Number((await reading.rows(read))[0]?.["port"]);
          for (const sql of statements) {
            expect(await port()).toBe(standby?.port ?? 0);
            expect((await changing[protocol](sql)).errors).toEqual([]);
          }
          await eventually(port, (each) => each === primary.port, { ...soon, what: read });
        }
        await Promise.all([changing.terminate(), reading.terminate()]);
      },
    ),
);

pgTest(
  "a shared statement is described again after a client of another worker has altered its table",
  () =>
    withCluster(
      { pgpool: { config: { workers: 2, pool_mode: "transaction" } } },
      async ({ pgpool, primary }) => {
        await primary.sql("CREATE TABLE t (i int)");
        const [changing, reading] = await enterEach(pgpool, superuser, superuser);
        let count = 0;
        const parameterType = async () => {
          const name = `s${count++}`;
          reading.send(parse(name, "INSERT INTO t VALUES ($1)"), sync);
          await reading.until("Z");
          reading.send(describeStatement(name), sync);
          return (await reading.until("Z")).find(({ type }) => type === "t")?.body.readInt32BE(2);
        };
        const [int4, int8] = [23, 20];
        for (let i = 0; i < 2; i++) expect(await parameterType()).toBe(int4);
        await changing.rows("ALTER TABLE t ALTER i TYPE int8");
        await eventually(parameterType, (type) => type === int8, soon);
        await Promise.all([changing.terminate(), reading.terminate()]);
      },
    ),
);

const byTrigger = "CREATE TRIGGER entering BEFORE INSERT ON t EXECUTE FUNCTION entering()";
const byRule = "CREATE RULE entering AS ON INSERT TO t DO ALSO SELECT enter()";
for (const [whose, workers, user, definition] of [
  ["a trigger from another worker", 2, superuser, byTrigger],
  ["a trigger from another user", 1, "ann", byTrigger],
  ["a rule from another client", 1, superuser, byRule],
] as const) {
  pgTest(`settings changed by ${whose} do not stay on a shared connection`, () =>
    withCluster(
      { pgpool: { config: { workers, pool_mode: "transaction", default_pool_size: workers } } },
      async ({ pgpool, primary }) => {
        // pgpool cannot see this SET, so the client reads whatever the connection has kept.
        await primary.sql(`CREATE ROLE ann SUPERUSER LOGIN; CREATE TABLE t (i int);
          CREATE FUNCTION enter() RETURNS void LANGUAGE plpgsql
            AS $$ BEGIN EXECUTE translate('SET_app.tenant=5', '_', ' '); END $$;
          CREATE FUNCTION entering() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN PERFORM enter(); RETURN NULL; END $$`);
        const [changing, writing] = await enterEach(pgpool, user, superuser);
        const leftByWrite = async () => {
          await writing.rows("INSERT INTO t VALUES (1)");
          // A setting that is read by name would follow its client.
          const read = "SELECT current_setting('app.' || 'tenant', true) AS tenant";
          const [row] = await writing.rows(read);
          return row?.["tenant"] ?? "";
        };
        for (let i = 0; i < 2; i++) expect(await leftByWrite()).toBe("");
        await changing.rows(definition);
        await eventually(leftByWrite, (tenant) => tenant === "", soon);
        await Promise.all([changing.terminate(), writing.terminate()]);
      },
    ),
  );
}

pgTest("statements are counted over all workers, and stay counted when these are killed", () =>
  withCluster({ pgpool: { config: { workers: 2 } } }, async ({ pgpool }) => {
    const counted = async () =>
      Number((await pgpool.show("pool_backend_stats"))[0]?.["select_cnt"]);
    /** Runs 3 statements through one worker and 4 through the other. */
    const countedWith = async (event: () => Promise<void>) => {
      const before = await counted();
      const clients = await enterEach(pgpool, superuser, superuser);
      for (let i = 0; i < 7; i++) await clients[i % 2]?.rows("SELECT 1");
      await Promise.all(clients.map((client) => client.terminate()));
      await event();
      return (await counted()) - before;
    };
    const killAll = async () => {
      const replaced = () => pgpool.log().match(/worker \d is process/g)?.length ?? 0;
      const wanted = replaced() + 2;
      for (const pid of workersOf(pgpool)) process.kill(pid, "SIGKILL");
      await eventually(replaced, (count) => count === wanted);
    };
    expect(await countedWith(async () => {})).toBe(7);
    expect(await countedWith(() => counted().then(killAll))).toBe(7);
    // Only time shows that a worker has told its counts unasked. A busy machine gets further attempts.
    await eventually(
      () => countedWith(() => pause(1200).then(killAll)),
      (count) => count === 7,
    );
  }),
);

pgTest("with the query cache one process serves all, and the log says why", () =>
  withCluster(
    { pgpool: { config: { workers: 2, memory_cache_enabled: true } } },
    async ({ pgpool }) => {
      await pgpool.logged(/WARNING: +workers = 2 is not possible: one process serves all clients/);
      await pgpool.logged(/DETAIL: +memory_cache_enabled = on/);
      expect(workersOf(pgpool)).toEqual([]);
    },
  ),
);

pgTest("max_db_connections applies across all users and workers", () =>
  withCluster(
    { pgpool: { config: { workers: 2, pool_mode: "transaction", max_db_connections: 3 } } },
    async ({ pgpool, primary }) => {
      await primary.sql("CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN");
      const clients: RawClient[] = [];
      for (const user of ["ann", "bob"]) {
        for (let i = 0; i < 6; i++) {
          clients.push(await RawClient.login(pgpool.tcp, { user, database: "test" }));
        }
      }
      // A server process outlives its connection for a moment, so each counts until its last statement.
      const lifeSql = `SELECT pid, extract(epoch FROM backend_start) AS start, pg_sleep(0.02),
        extract(epoch FROM clock_timestamp()) AS now FROM pg_stat_activity WHERE pid = pg_backend_pid()`;
      const seen: Record<string, string | null>[] = [];
      const work = async (client: RawClient) => {
        for (let i = 0; i < 5; i++) seen.push(...(await client.rows(lifeSql)));
      };
      await Promise.all(clients.map(work));
      const openAt = (time: number) => {
        const open = seen.filter(({ start, now }) => Number(start) <= time && time <= Number(now));
        return new Set(open.map(({ pid }) => pid)).size;
      };
      expect(Math.max(...seen.map(({ start }) => openAt(Number(start))))).toBe(3);
      await Promise.all(clients.map((client) => client.terminate()));
    },
  ),
);

const sumOf = (numbers: Iterable<number>) => [...numbers].reduce((sum, each) => sum + each, 0);
