/** Entries of pools_file with their own host, or a list of hosts. */
import { afterAll, afterEach, beforeAll, describe, expect, test } from "bun:test";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import {
  type ConfigValue,
  eventually,
  freePort,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  serverPid,
  superuser,
} from "../harness/harness.ts";
import { cancelRequest } from "../harness/raw_peer.ts";

const scope = new Scope();
const hba = [
  "local all all trust",
  `host all ${superuser} 127.0.0.0/8 trust`,
  "host all all 127.0.0.0/8 scram-sha-256",
];
let main: Postgres;
let other: Postgres;
let listPort: number;
const clients: RawClient[] = [];

async function createPostgres(name: string, listHost: string): Promise<Postgres> {
  const server = await Postgres.create(scope, { hba });
  await server.createRole("app", `${name} password`);
  await server.sql(`CREATE TABLE origin AS SELECT '${name}' AS name; GRANT ALL ON origin TO app`);
  // The hosts of a list share one port.
  const relay = createServer((client) => {
    const upstream = connect(server.port, server.host);
    client.on("error", () => upstream.destroy());
    upstream.on("error", () => client.destroy());
    client.pipe(upstream).pipe(client);
  });
  await once(relay.listen(listPort, listHost), "listening");
  scope.defer(async () => void relay.close());
  return server;
}

beforeAll(async () => {
  listPort = await freePort();
  main = await createPostgres("main", "127.0.0.2");
  other = await createPostgres("other", "127.0.0.3");
}, 300_000);
afterEach(() => {
  for (const client of clients.splice(0)) client.destroy();
});
afterAll(() => scope.close());

async function start(
  config: Record<string, ConfigValue>,
  backends: PgpoolOptions["backends"] = [main],
) {
  const dead = `${scope.dir}/none`;
  const pools = [
    "[databases]",
    "test = dbname=test",
    `other = dbname=test host=${other.host} port=${other.port}`,
    `list = dbname=test host=${dead},127.0.0.2,127.0.0.3 port=${listPort}`,
    `dead = dbname=test host=${dead}`,
  ];
  const pgpool = await Pgpool.create(scope, {
    backends,
    hba,
    files: { "pools.ini": pools.join("\n") },
    config: {
      pools_file: "pools.ini",
      admin_users: superuser,
      auth_user: superuser,
      auth_query_lifetime: 60,
      backend_flag0: "ALLOW_TO_FAILOVER",
      failover_on_backend_error: true,
      ...config,
    },
  });
  await pgpool.untilServing("other");
  return pgpool;
}

const originOf = async (client: RawClient) =>
  (await client.query("SELECT name FROM origin")).rows.join();

describe.each<Record<string, ConfigValue>>([
  { pool_mode: "session", memory_cache_enabled: true },
  { pool_mode: "transaction", workers: 2 },
])("%j", (config) => {
  let pgpool: Pgpool;
  let httpPort: number;
  beforeAll(async () => {
    httpPort = await freePort();
    pgpool = await start({ ...config, http_port: httpPort });
  }, 120_000);
  afterAll(() => pgpool.stop());

  const admin = (command: string) => pgpool.sql(command, "pgbouncer");
  const asApp = (database: string, password: string) =>
    RawClient.session(pgpool.tcp, { user: "app", database, password }, originOf);

  async function begin(database: string) {
    const client = await RawClient.connect(pgpool.tcp, 60_000);
    clients.push(client);
    const { key, error } = await client.login({ user: superuser, database });
    if (key === undefined) throw new Error(error?.M);
    const [[pid] = []] = (await client.query(`BEGIN; SELECT ${serverPid}`)).rows;
    return { client, key, pid, origin: await originOf(client) };
  }

  test("servers with the same database and role share no results or passwords", async () => {
    for (let i = 0; i < 2; i++) {
      expect(await asApp("test", "main password")).toBe("main");
      await expect(asApp("other", "main password")).rejects.toThrow("28P01");
      expect(await asApp("other", "other password")).toBe("other");
      await expect(asApp("test", "other password")).rejects.toThrow("28P01");
    }
  });

  test("a list uses its live hosts, and SHOW and cancel requests find the right one", async () => {
    const sessions = [];
    for (let i = 0; i < 6; i++) sessions.push(await begin("list"));
    expect(new Set(sessions.map(({ origin }) => origin))).toEqual(new Set(["main", "other"]));
    for (const { client, key, pid, origin } of sessions) {
      const [server, host] = origin === "main" ? [main, "127.0.0.2"] : [other, "127.0.0.3"];
      await eventually(
        async () =>
          (await admin("SHOW SERVERS")).map(
            ({ remote_pid, addr, port }) => `${remote_pid} ${addr}:${port}`,
          ),
        (rows) => rows.includes(`${pid} ${host}:${listPort}`),
      );
      const sleeping = client.query("SELECT pg_sleep(100)");
      await eventually(
        () => server.value(`SELECT wait_event FROM pg_stat_activity WHERE pid = ${pid}`),
        (event) => event === "PgSleep",
      );
      const canceller = await RawClient.connect(pgpool.tcp);
      canceller.send(cancelRequest(key.pid, key.secret));
      await canceller.closed();
      expect((await sleeping).errors[0]?.C).toBe("57014");
    }
  });

  test("an unreachable server causes no failover", async () => {
    await expect(begin("dead")).rejects.toThrow(
      `could not connect to server ${scope.dir}/none:5432`,
    );
    expect(await pgpool.show("pool_nodes")).not.toMatchObject([{ status: "down" }]);
  });

  test("metrics name the server", async () => {
    await begin("other");
    await eventually(
      async () => await (await fetch(`http://127.0.0.1:${httpPort}/metrics`)).text(),
      (text) =>
        text.includes(
          `database="other",user="postgres",node="${other.host}:${other.port}",state="in_use"} 1`,
        ),
    );
  });

  test("a superuser sees client addresses only for its own server", async () => {
    await begin("test");
    await eventually(
      async () =>
        (await pgpool.show("pool_clients", "other")).map(
          ({ database, client_host }) => `${database} ${client_host}`,
        ),
      (rows) => rows.includes("test ") && rows.includes("other 127.0.0.1"),
    );
  });

  test.each(["PAUSE", "DISABLE"])("%s refuses an unlisted database", async (command) => {
    await expect(admin(`${command} otter`)).rejects.toThrow("no such database: otter");
  });

  test("KILL closes the clients and connections of one entry", async () => {
    const [kept, killed] = [await begin("test"), await begin("other")];
    await asApp("other", "other password");
    await admin("KILL other");
    await killed.client.closed();
    await eventually(
      () => admin("SHOW SERVERS"),
      (rows) => rows.every(({ database }) => database !== "other"),
    );
    expect(await originOf(kept.client)).toBe("main");
    await admin("RESUME other");
    expect((await begin("other")).origin).toBe("other");
  });
});

test("a server is used while the cluster is down, and again after its own restart", async () => {
  const pgpool = await start({ pool_mode: "transaction" }, [
    { host: `${scope.dir}/none`, port: 5432 },
  ]);
  await RawClient.session(pgpool.tcp, { user: superuser, database: "other" }, async (client) => {
    await expect(pgpool.sql("SELECT 1")).rejects.toThrow();
    await eventually(
      () => pgpool.show("pool_nodes", "other"),
      (nodes) => nodes.every(({ status }) => status === "down"),
    );
    expect(await originOf(client)).toBe("other");
    await other.stop();
    await other.start();
    expect(await originOf(client)).toBe("other");
  });
  expect(await pgpool.stop("smart")).toBe("exit 0");
});

describe("an auth_user only for another server", () => {
  let pgpool: Pgpool;
  beforeAll(async () => {
    const pools = `[databases]
test =
dead = host=${scope.dir}/none
* = host=${other.host} port=${other.port} auth_user=${superuser}`;
    pgpool = await Pgpool.create(scope, {
      backends: [main],
      hba,
      files: { "pools.ini": pools },
      config: {
        pools_file: "pools.ini",
        admin_users: "app",
        backend_clustering_mode: "raw",
        sr_check_user: "",
        health_check_user: "",
      },
    });
    await pgpool.untilServing();
  }, 120_000);
  afterAll(() => pgpool.stop());

  test("is not used on the cluster to look up console users", async () => {
    const login = { user: "app", database: "pgbouncer", password: "main password" };
    await expect(RawClient.session(pgpool.tcp, login, async () => {})).rejects.toThrow("28P01");
  });

  test("is tested by check --connect, like every host", async () => {
    const { code, stdout, stderr } = await runCommand([
      pgpool.argv[0],
      "check",
      "--connect",
      "-f",
      pgpool.configPath,
    ]);
    const output = stdout + stderr;
    expect(output).toContain(`auth_query succeeded on server ${other.host}:${other.port}`);
    expect(output).toContain(`could not connect to server ${scope.dir}/none:5432`);
    expect(output).toContain(`backend 0 (${main.host}:${main.port}) is reachable\n`);
    expect(code).toBe(1);
  });
});
