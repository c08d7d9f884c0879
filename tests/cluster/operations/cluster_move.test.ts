/** A reload moves a cluster with standbys, or changes only a standby. */

import { afterAll, beforeAll, expect } from "bun:test";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { rotatedRows } from "../../runs.ts";
import { type Config, withDiagnostics } from "../harness/failover_fixture.ts";
import {
  bind,
  eventually,
  execute,
  findPostgres,
  freePort,
  gatherResult,
  mustRun,
  Pgpool,
  Postgres,
  parse,
  pcpAdmin,
  RawClient,
  Scope,
  superuser,
  sync,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");
const upgradeTest = await testNeeding("postgres (system)", "postgres (conda-forge)", "dist/pgpool");

const scope = new Scope();
let blue: Postgres;
let blue1: Postgres;
let blue2: Postgres;
let green: Postgres;
let green1: Postgres;

beforeAll(async () => {
  [blue, green] = await Promise.all([Postgres.create(scope), Postgres.create(scope)]);
  for (const server of [blue, green]) await server.sql("CREATE TABLE t (n int)");
  [blue1, green1] = await Promise.all([blue.createStandby(), green.createStandby()]);
  blue2 = await blue.createStandby();
}, 300_000);
afterAll(() => scope.close());

const WRITE = "INSERT INTO t VALUES (1) RETURNING current_setting('port') AS port";
const READ = "SELECT current_setting('port') AS port FROM t LIMIT 1";
const portOf = async (client: RawClient, sql: string) =>
  Number((await client.rows(sql))[0]?.["port"]);

/** Replaces all servers in pgpool.conf. Only standbys get reads. */
function setServers(pgpool: Pgpool, servers: readonly { port: number }[], primary = 0): void {
  const others = readFileSync(pgpool.configPath, "utf8").replace(/^backend_\w+\d .*\n/gm, "");
  const lines = servers.map(
    ({ port }, id) =>
      `backend_hostname${id} = '127.0.0.1'\nbackend_port${id} = ${port}\n` +
      `backend_weight${id} = ${Number(id !== primary)}\n`,
  );
  writeFileSync(pgpool.configPath, others + lines.join(""));
}

async function start(own: Scope, servers: Postgres[], config: Config = {}) {
  const pgpool = await Pgpool.create(own, {
    backends: servers,
    config: { pool_mode: "transaction", admin_users: superuser, ...config },
    hba: ["host all all all trust"],
    startLater: true,
  });
  setServers(pgpool, servers);
  await pgpool.start();
  await pgpool.untilServing();
  const connect = async (database = "test") => {
    const client = await RawClient.login(pgpool.tcp, { user: superuser, database });
    own.defer(() => client.destroy());
    return client;
  };
  return { pgpool, connect, operator: await connect("pgpool") };
}

const untilReadsOn = ({ port }: Postgres, client: RawClient) =>
  eventually(
    () => portOf(client, READ),
    (found) => found === port,
  );

test("a move is refused unless clients are paused and the new servers are one cluster", async () => {
  await using own = new Scope();
  const { pgpool, connect, operator } = await start(own, [blue, blue1]);
  const client = await connect();
  const refusalOf = async (...servers: { port: number }[]) => {
    setServers(pgpool, servers);
    return (await operator.query("RELOAD")).errors[0]?.D;
  };
  expect(await refusalOf(green, green1)).toContain("clients are not paused");
  await operator.rows("PAUSE");
  expect(await refusalOf(green, blue1)).toContain("its system identifier is");
  expect(await refusalOf(green, blue)).toContain("Several servers accept writes");
  expect(await refusalOf(green1, blue1)).toContain("No server is a primary");
  expect(await refusalOf(green, { port: await freePort() })).toContain("Could not query node 1");
  await operator.rows("RESUME");
  await operator.rows("PAUSE FOR 1s");
  await pgpool.logged(/reached its deadline/);
  expect(await refusalOf(green, green1)).toContain("expired at");
  expect(await portOf(client, WRITE)).toBe(blue.port);
});

for (const config of rotatedRows([
  { workers: 2 },
  { memory_cache_enabled: true, sr_check_period: 0 },
])) {
  test(`clients follow to fewer servers, another primary node and back: ${JSON.stringify(config)}`, async () => {
    await using own = new Scope();
    const { pgpool, connect, operator } = await start(own, [blue, blue1], config);
    const clients = [await connect(), await connect()];
    for (const client of clients) await client.rows("SET work_mem = '7MB'");
    const layouts = [[green1, green], [blue2, blue2, blue], [green], [blue, blue1]];
    await withDiagnostics([pgpool], async () => {
      for (const servers of layouts) {
        const primary = servers.findIndex((each) => each === blue || each === green);
        await operator.rows("PAUSE");
        const writes = [
          ...clients.map((client) => portOf(client, WRITE)),
          connect().then((client) => portOf(client, WRITE)),
        ];
        setServers(pgpool, servers, primary);
        await operator.rows("RELOAD");
        await operator.rows("RESUME");
        expect(await Promise.all(writes)).toEqual(writes.map(() => servers[primary]?.port ?? 0));
        for (const client of clients) {
          await untilReadsOn(servers.find((_, id) => id !== primary) ?? green, client);
          expect(await client.rows("SHOW work_mem")).toEqual([{ work_mem: "7MB" }]);
        }
        expect((await pgpool.show("pool_nodes")).map(({ port }) => Number(port))).toEqual(
          servers.map(({ port }) => port),
        );
      }
    });
  });
}

for (const pool_mode of rotatedRows(["transaction", "session"], 1)) {
  test(`a standby is replaced and removed, and the primary's connections stay: ${pool_mode}`, async () => {
    await using own = new Scope();
    const { pgpool, connect, operator } = await start(own, [blue, blue1], { pool_mode });
    const writer = await connect();
    const reader = await pgpool.loginAllNodes({ user: superuser, database: "test" });
    own.defer(() => reader.destroy());
    await writer.rows(WRITE);
    await untilReadsOn(blue1, reader);
    await writer.rows(`BEGIN; ${WRITE}`);
    const untilUnused = (server: Postgres) =>
      eventually(
        async () =>
          (await server.value(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = 'test' AND pid <> pg_backend_pid()",
          )) === "0",
      );

    setServers(pgpool, [blue, blue2]);
    await operator.rows("RELOAD");
    expect(await portOf(reader, READ)).not.toBe(blue1.port);
    await eventually(
      () => pgpool.sql(READ),
      ([row]) => Number(row?.["port"]) === blue2.port,
    );
    await untilUnused(blue1);

    setServers(pgpool, [blue]);
    await operator.rows("RELOAD");
    expect(await portOf(reader, READ)).toBe(blue.port);
    await untilUnused(blue2);
    expect((await writer.query("COMMIT")).errors).toEqual([]);
  });
}

test("an upgrade with another primary disconnects the clients of the old process", async () => {
  await using own = new Scope();
  const { pgpool, connect } = await start(own, [blue, blue1]);
  const client = await connect();
  await client.rows(WRITE);
  setServers(pgpool, [green, green1]);
  const pidFile = join(pgpool.dir, "pgpool.pid");
  await mustRun([pgpool.argv[0], "upgrade", "-f", pgpool.configPath], {
    env: { NOTIFY_SOCKET: "" },
  });
  const successor = Number.parseInt(readFileSync(pidFile, "utf8"), 10);
  own.defer(() => void process.kill(successor, "SIGKILL"));
  await client.closed();
  expect(await portOf(await connect(), WRITE)).toBe(green.port);
});

/** Inserts rows with a prepared statement, reads each one back, and keeps its connection throughout. */
async function runOrders(client: RawClient, acknowledged: string[], signal: AbortSignal) {
  const run = async (...messages: Buffer[]) => {
    client.send(...messages, sync);
    const { rows, errors } = gatherResult(await client.until("Z"));
    expect(errors).toEqual([]);
    return String(rows[0]?.[0]);
  };
  await run(parse("add", "INSERT INTO orders (note) VALUES ($1) RETURNING id"));
  while (!signal.aborted) {
    await client.rows("BEGIN");
    const id = await run(bind("add", ["new"]), execute());
    await client.rows(`UPDATE orders SET note = 'paid' WHERE id = ${id}; COMMIT`);
    acknowledged.push(id);
    expect(
      await run(parse("", "SELECT note FROM orders WHERE id = $1"), bind("", [id]), execute()),
    ).toBe("paid");
    await Bun.sleep(5);
  }
}

upgradeTest(
  "a major upgrade by pgpool move and the way back lose no write, and no client sees an error",
  async () => {
    await using own = new Scope();
    const [settings, databases] = [
      { wal_level: "logical", wal_retrieve_retry_interval: "200ms" },
      ["test", "crm"],
    ];
    const install = await findPostgres("conda-forge");
    const [from, to] = await Promise.all([
      Postgres.create(own, { settings, databases }),
      Postgres.create(own, { settings, install }),
    ]);
    await from.sql(`CREATE TABLE orders (id serial PRIMARY KEY, note text);
    CREATE SEQUENCE "Not used"; ALTER SEQUENCE "Not used" RESTART 50;
    CREATE ROLE clerk; CREATE ROLE chief SUPERUSER; CREATE ROLE staff;
    GRANT staff TO clerk GRANTED BY chief; CREATE TABLE notes (id int PRIMARY KEY); INSERT INTO notes VALUES (1);
    ALTER TABLE notes OWNER TO clerk, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY`);
    await from.sql(
      "CREATE TABLE people (id serial PRIMARY KEY); INSERT INTO people DEFAULT VALUES",
      "crm",
    );
    const oldServers = [from, await from.createStandby()];
    const newServers = [await to.createStandby(), to];

    const ports = [await freePort(), await freePort()];
    const peers = ports.map((port, at) => `${at + 1} = host=127.0.0.1 port=${port}`);
    const pgpools: Pgpool[] = [];
    for (const [at, port] of ports.entries()) {
      const pgpool = await Pgpool.create(own, {
        backends: oldServers,
        ports: { port, pcpPort: await freePort() },
        config: {
          ...{ pool_mode: "transaction", read_consistency: "strict", workers: at + 1 },
          ...{ peer_id: at + 1, pools_file: "pools.ini" },
          ...(at === 0 && { failover_method: "promote", recovery_user: superuser }),
        },
        files: { "pools.ini": ["[databases]", "* =", "[peers]", ...peers].join("\n") },
        pcpUsers: [pcpAdmin],
      });
      await pgpool.untilServing();
      pgpools.push(pgpool);
    }

    const [first] = pgpools as [Pgpool];
    writeFileSync(join(first.dir, "pcppass"), "*:*:*:secret\n", { mode: 0o600 });
    const urlOf = ({ host, port }: Postgres) => `postgres://${superuser}@${host}:${port}`;
    const move = (step: string, source: Postgres, target: Postgres) => {
      const pcp = ["--peers", "-h", first.host, "-p", String(first.pcpPort), "-U", "admin"];
      return mustRun([first.argv[0], "move", step, ...pcp, urlOf(source), urlOf(target)], {
        env: { PGBIN: to.install.bin, PCPPASSFILE: join(first.dir, "pcppass") },
        deadlineMs: 120_000,
      });
    };

    const acknowledged: string[] = [];
    const stop = new AbortController();
    own.defer(() => stop.abort());
    const logins = [...pgpools, ...pgpools, ...pgpools].map(({ tcp }) =>
      RawClient.login(tcp, { user: superuser, database: "test" }, 60_000),
    );
    const clients = await Promise.all(logins);
    own.defer(() => {
      for (const client of clients) client.destroy();
    });
    const load = Promise.all(clients.map((client) => runOrders(client, acknowledged, stop.signal)));
    const whileLoaded = async (work: () => Promise<unknown>) => {
      await Promise.race([load, work()]);
      const count = acknowledged.length;
      await Promise.race([load, eventually(() => acknowledged.length > count + 100)]);
    };
    const lastIdOn = async (server: Postgres) =>
      Number(await server.value("SELECT max(id) FROM orders"));

    await withDiagnostics(pgpools, async () => {
      await from.sql(`CREATE TABLE totals (n int, twice int GENERATED ALWAYS AS (2 * n) STORED);
        ALTER TABLE totals REPLICA IDENTITY FULL`);
      await expect(move("check", from, to)).rejects.toThrow("FULL and a generated column");
      await from.sql("DROP TABLE totals");
      await whileLoaded(() => move("copy", from, to));
      setServers(first, newServers, 1);
      await first.pcp(["pause", "--peers"]);
      expect(await first.pcp(["reload_config", "--peers"])).toMatchObject({
        code: 1,
        stderr: expect.stringContaining("on different primaries"),
      });
      await first.pcp(["resume", "--peers"]);
      for (const pgpool of pgpools) setServers(pgpool, newServers, 1);
      await whileLoaded(() => move("switch", from, to));
      for (const pgpool of pgpools)
        expect(
          await pgpool.sql(
            "SELECT current_setting('port') AS port, nextval('\"Not used\"') >= 50 AS is_copied",
          ),
        ).toEqual([{ port: String(to.port), is_copied: "t" }]);
      expect(await first.sql("INSERT INTO people DEFAULT VALUES RETURNING id", "crm")).toEqual([
        { id: "2" },
      ]);
      for (const pgpool of pgpools) setServers(pgpool, oldServers);
      await whileLoaded(() => move("switch", to, from));
      stop.abort();
      await load;
    });

    const stored = await from.sql("SELECT id FROM orders WHERE note = 'paid' ORDER BY id");
    expect(stored.map(({ id }) => id)).toEqual(
      acknowledged.toSorted((a, b) => Number(a) - Number(b)),
    );
    await eventually(async () => (await lastIdOn(to)) === (await lastIdOn(from)));
    expect(await from.value("SELECT count(*) FROM people", "crm")).toBe("2");
    await move("finish", to, from);
    expect(
      await from.value("SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical'"),
    ).toBe("0");
  },
  300_000,
);
