/** A reload gives the only server, or an entry of pools_file, another address or database. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { type Config, withDiagnostics } from "../harness/failover_fixture.ts";
import {
  bind,
  cancelRequest,
  cString,
  describeStatement,
  errorFields,
  eventually,
  execute,
  flush,
  frame,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  RawClient,
  runCommand,
  Scope,
  superuser,
  sync,
} from "../harness/harness.ts";

const hba = [
  "local all all trust",
  `host all ${superuser} 127.0.0.1/32 trust`,
  "host all all 127.0.0.1/32 scram-sha-256",
];
const app = { user: "app", password: "secret", database: "test" };
const scope = new Scope();
let a: Postgres;
let b: Postgres;

async function createServer(name: string, setup: string): Promise<Postgres> {
  const server = await Postgres.create(scope, { hba });
  await server.createRole(app.user, app.password);
  await server.sql(`${setup}; CREATE TYPE mood AS ENUM ('good');
    CREATE TABLE server AS SELECT '${name}'::text AS name; CREATE TABLE writes (tag text);
    GRANT ALL ON server, writes TO app`);
  return server;
}

beforeAll(async () => {
  // The extra table gives the enum another OID.
  [a, b] = await Promise.all([createServer("a", ""), createServer("b", "CREATE TABLE extra ()")]);
}, 300_000);
afterAll(() => scope.close());

/** The only server of pgpool.conf, and the lines of [databases]. */
type Layout = { readonly main: Postgres; readonly entries?: readonly string[] };
const at = ({ host, port }: Postgres) => `host=${host} port=${port} dbname=test`;
const poolsFile = ({ entries = [] }: Layout) => ["[databases]", ...entries, ""].join("\n");

async function start(own: Scope, layout: Layout, config: Config, clients: RawClient[]) {
  const pgpool = await Pgpool.create(own, {
    backends: [layout.main],
    config: {
      pool_mode: "transaction",
      admin_users: superuser,
      ...(layout.entries && { pools_file: "pools.ini" }),
      ...config,
    },
    files: { "pools.ini": poolsFile(layout) },
    passwd: "auth_user" in config ? [] : [`${app.user}:TEXT${app.password}`],
    hba,
  });
  await pgpool.untilServing();
  const connect = async (login = {}) => {
    const client = await RawClient.connect(pgpool.tcp, 60_000);
    clients.push(client);
    const { error, key } = await client.login({ ...app, ...login });
    expect(error).toBeUndefined();
    return Object.assign(client, { key });
  };
  const operator = await connect({ user: superuser, database: "pgbouncer" });
  const reload = async (next: Layout, changes: Config = {}) => {
    pgpool.writeFiles({ backend_port0: next.main.port, ...changes });
    writeFileSync(join(pgpool.dir, "pools.ini"), poolsFile(next));
    await operator.rows("RELOAD");
    await operator.rows("SHOW POOLS"); // a round trip to each worker
  };
  const untilWaiting = (count: number) =>
    eventually(
      () => operator.rows("SHOW POOLS"),
      (pools) => pools.reduce((sum, { cl_waiting }) => sum + Number(cl_waiting), 0) === count,
    );
  return { pgpool, connect, operator, reload, untilWaiting };
}

async function withPgpool(
  layout: Layout,
  config: Config,
  body: (fixture: Awaited<ReturnType<typeof start>>) => Promise<void>,
): Promise<void> {
  await using own = new Scope();
  const clients: RawClient[] = [];
  try {
    const fixture = await start(own, layout, config, clients);
    await withDiagnostics([fixture.pgpool], () => body(fixture));
  } finally {
    for (const client of clients) client.destroy();
  }
}

const WHICH = "SELECT name FROM server";
const query = (sql: string) => frame("Q", cString(sql));

/** Sends the messages, and returns the values of the next response. */
async function values(client: RawClient, ...messages: Buffer[]) {
  if (messages.length > 0) client.send(...messages);
  const { rows, errors } = gatherResult(await client.until("Z"));
  expect(errors).toEqual([]);
  return rows.flat();
}

const serverOf = async (client: RawClient) => (await values(client, query(WHICH)))[0];
const writesOn = async (server: Postgres, tag: string) =>
  Number(await server.value(`SELECT count(*) FROM writes WHERE tag = '${tag}'`));
const untilBackends = (server: Postgres, condition: string, count: number) =>
  eventually(
    () => server.value(`SELECT count(*) FROM pg_stat_activity WHERE ${condition}`),
    (found) => Number(found) === count,
  );

async function expectDisconnected(client: RawClient, detail: string): Promise<void> {
  const [error] = (await client.closed()).map(({ body }) => errorFields(body));
  expect(error).toMatchObject({ S: "FATAL", C: "57P01", D: expect.stringContaining(detail) });
}

const moves: Record<string, (server: Postgres) => Layout> = {
  "the only server": (server) => ({ main: server }),
  "an entry that leaves the cluster": (server) => ({ main: a, entries: [`test = ${at(server)}`] }),
  "an entry that joins the cluster": (server) => ({ main: b, entries: [`test = ${at(server)}`] }),
  "an entry in session mode": (server) => ({
    main: a,
    entries: [`test = ${at(server)} pool_mode=session`],
  }),
};

for (const [name, layout] of Object.entries(moves)) {
  test(`${name}: clients keep their settings, prepared statements and cancel key`, () =>
    withPgpool(layout(a), { memory_cache_enabled: true }, async (fixture) => {
      const { pgpool, connect, operator, reload, untilWaiting } = fixture;
      const [client, preparing] = [await connect(), await connect()];
      for (const sql of ["SET work_mem = '7MB'", "SET app.tenant = 42", `PREPARE s AS ${WHICH}`])
        await client.rows(sql);
      await client.rows("PGPOOL SET client_idle_limit = 999");
      const typed = parse("typed", "SELECT name, $1::mood FROM server");
      await values(client, typed, describeStatement("typed"), sync);
      await values(client, parse("internal", "PGPOOL SHOW client_idle_limit"), sync);
      expect([await serverOf(client), await serverOf(client)]).toEqual(["a", "a"]);
      preparing.send(parse("", WHICH), flush);
      await preparing.until("1");

      await operator.rows("PAUSE test");
      client.send(bind("typed", ["good"]), execute(), sync);
      const login = connect().then(serverOf);
      await untilWaiting(2);
      await reload(layout(b));
      await operator.rows("RESUME test");

      expect(await values(client)).toEqual(["b", "good"]);
      expect(await values(preparing, bind(""), execute(), sync)).toEqual(["b"]);
      expect([await serverOf(client), await login]).toEqual(["b", "b"]);
      expect(await values(client, query("EXECUTE s"))).toEqual(["b"]);
      expect(await values(client, query("SHOW work_mem; SHOW app.tenant"))).toEqual(["7MB", "42"]);
      expect(await values(client, bind("internal"), execute(), sync)).toEqual(["999s"]);
      await untilBackends(a, "usename = 'app'", 0);

      const sleeping = client.query("SELECT pg_sleep(100)");
      await untilBackends(b, "wait_event = 'PgSleep'", 1);
      const canceller = await RawClient.connect(pgpool.tcp);
      canceller.send(cancelRequest(client.key?.pid ?? 0, client.key?.secret ?? Buffer.alloc(0)));
      await canceller.closed();
      expect((await sleeping).errors).toMatchObject([{ C: "57014" }]);
    }));
}

const entryOn = (server: Postgres): Layout => ({ main: a, entries: [`test = ${at(server)}`] });

test("the only server is replaced by another cluster only while its clients are paused", () =>
  withPgpool({ main: a }, {}, async ({ connect, operator, reload }) => {
    const client = await connect();
    await (await connect({ database: "postgres" })).rows("SELECT 1");
    await expect(reload({ main: b })).rejects.toThrow();
    const refusal = async () => (await operator.query("RELOAD")).errors[0]?.D;
    expect(await refusal()).toContain("clients are not paused");
    await operator.rows("PAUSE postgres");
    expect(await refusal()).toContain("clients are not paused");
    expect(await serverOf(client)).toBe("a");
    await operator.rows("RESUME postgres");
    await reload({ main: a }, { backend_hostname0: "localhost" });
    expect(await serverOf(client)).toBe("a");
  }));

test("a promoted standby replaces the only server without a pause", async () => {
  const standby = await a.createStandby();
  await standby.sql("SELECT pg_promote()");
  await withPgpool({ main: a }, {}, async ({ connect, reload }) => {
    const client = await connect();
    await reload({ main: standby });
    expect(await values(client, query("SHOW port"))).toEqual([String(standby.port)]);
  });
  await standby.stop("immediate");
});

test("a new server must have the databases and roles in use, unless they were dropped", async () => {
  await a.createRole("clerk", app.password);
  await a.sql("CREATE DATABASE crm");
  await withPgpool({ main: a }, { auth_user: superuser }, async ({ connect, operator, reload }) => {
    const client = await connect({ database: "crm", user: "clerk" });
    await client.rows("SELECT 1");
    await operator.rows("PAUSE");
    await expect(reload({ main: b })).rejects.toThrow();
    expect((await operator.query("RELOAD")).errors[0]?.D).toMatch(/Database "crm".*Role "clerk"/s);
    client.destroy();
    await a.sql("DROP DATABASE crm WITH (FORCE)");
    await reload({ main: b });
  });
});

test("without PAUSE a transaction ends on an entry's old server, and a waiting statement moves", () =>
  withPgpool(entryOn(a), { default_pool_size: 1 }, async ({ connect, reload, untilWaiting }) => {
    const [running, waiting] = [await connect(), await connect()];
    await running.rows("BEGIN; SET work_mem = '7MB'; INSERT INTO writes VALUES ('running')");
    waiting.send(query(WHICH));
    await untilWaiting(1);
    await reload(entryOn(b));
    expect(await values(waiting)).toEqual(["b"]);
    expect(await serverOf(running)).toBe("a");
    await running.rows("COMMIT");
    expect(await values(running, query(`${WHICH}; SHOW work_mem`))).toEqual(["b", "7MB"]);
    expect(await writesOn(a, "running")).toBe(1);
  }));

test("a block whose first statement waits for a dead server moves with it", async () => {
  const lost = await createServer("lost", "");
  await withPgpool({ main: lost }, {}, async ({ connect, reload, untilWaiting }) => {
    const client = await connect();
    await client.rows("BEGIN; COMMIT");
    await lost.stop("immediate");
    await client.rows("BEGIN");
    client.send(query("INSERT INTO writes VALUES ('block')"));
    await untilWaiting(1);
    await reload({ main: b });
    await values(client);
    expect(await writesOn(b, "block")).toBe(0);
    await client.rows("COMMIT");
    expect(await writesOn(b, "block")).toBe(1);
  });
});

test("clients that cannot move are disconnected, and their paused writes run nowhere", () =>
  withPgpool({ main: a }, { user_pool_mode_list: `${superuser}:session` }, async (fixture) => {
    const { connect, operator, reload, untilWaiting } = fixture;
    const [pinned, listening, bound] = [await connect(), await connect(), await connect()];
    const session = await connect({ user: superuser });
    await pinned.rows("CREATE TEMP TABLE t ()");
    await listening.rows("LISTEN events");
    const insert = "INSERT INTO writes VALUES ('lost')";
    bound.send(parse("", insert), bind(""), flush);
    await bound.until("2");
    await operator.rows("PAUSE");
    for (const client of [pinned, listening, session]) client.send(query(insert));
    bound.send(execute(), sync);
    await untilWaiting(4);
    const login = connect({ user: superuser });
    await untilWaiting(5);
    await reload({ main: b });
    await operator.rows("RESUME");
    await expectDisconnected(pinned, "pinned: temporary table");
    await expectDisconnected(listening, "LISTEN");
    await expectDisconnected(session, "dedicated server connections");
    await expectDisconnected(bound, "extended query");
    expect(await serverOf(await login)).toBe("b");
    expect([await writesOn(a, "lost"), await writesOn(b, "lost")]).toEqual([0, 0]);
  }));

test("one reload moves the cluster, and leaves, changes or removes other entries", async () => {
  const before = ["test", "stays", "renamed", "removed"].map((name) => `${name} = ${at(a)}`);
  const sessions = `sessions = ${at(a)} pool_mode=session`;
  await withPgpool({ main: a, entries: [...before, sessions] }, {}, async (fixture) => {
    const { connect, operator, reload } = fixture;
    const to = (database: string) => connect({ database });
    const [moved, renamed, removed] = [await to("test"), await to("renamed"), await to("removed")];
    const [idle, pinned, begun] = [await to("stays"), await to("stays"), await to("stays")];
    const session = await to("sessions");
    await session.rows("CREATE TEMP TABLE t ()");
    await pinned.rows("CREATE TEMP TABLE t ()");
    await begun.rows("BEGIN");
    const entries = [`test = ${at(b)}`, `stays = ${at(a)}`, "renamed = dbname=postgres", sessions];
    for (const name of ["test", "renamed"]) await operator.rows(`PAUSE ${name}`);
    await reload({ main: b, entries });
    for (const name of ["test", "renamed"]) await operator.rows(`RESUME ${name}`);
    expect(await serverOf(moved)).toBe("b");
    for (const client of [idle, pinned, begun, session, await to("stays")])
      expect(await serverOf(client)).toBe("a");
    expect(await values(renamed, query("SELECT current_database()"))).toEqual(["postgres"]);
    await expectDisconnected(removed, "no longer listed");

    await reload({ main: b, entries: ["* = dbname=test"] });
    await expectDisconnected(pinned, "pinned");
    await expectDisconnected(session, "pool mode has changed");
  });
});

test("a session-mode client does not move without its locks or channels", () =>
  withPgpool({ main: a, entries: [`test = ${at(a)} pool_mode=session`] }, {}, async (fixture) => {
    const [locking, listening] = [await fixture.connect(), await fixture.connect()];
    await locking.rows("SELECT pg_advisory_lock(1)");
    await listening.rows("LISTEN events");
    await fixture.reload({ main: a, entries: [`test = ${at(b)} pool_mode=session`] });
    await expectDisconnected(locking, "advisory lock");
    await expectDisconnected(listening, "LISTEN");
  }));

test("an entry's old password is not sent to its new server", async () => {
  for (const server of [a, b]) await server.createRole("forced", `pw${server.port}`);
  const layout = (server: Postgres) => ({
    main: a,
    entries: ["test =", `forced = ${at(server)} user=forced password=pw${server.port}`],
  });
  await withPgpool(layout(a), {}, async ({ connect, reload }) => {
    const client = await connect({ database: "forced" });
    await reload(layout(b));
    expect(await values(client, query("SELECT inet_server_port()"))).toEqual([String(b.port)]);
    expect(b.log()).not.toContain('authentication failed for user "forced"');
  });
});

test("a new address replaces a detached server, and auth_query follows it", async () => {
  const lost = await a.createStandby();
  const config = {
    auth_user: superuser,
    backend_flag0: "ALLOW_TO_FAILOVER",
    health_check_user: superuser,
    health_check_period: 1,
  };
  await withPgpool({ main: lost }, config, async ({ pgpool, connect, reload }) => {
    expect(await serverOf(await connect())).toBe("a");
    await lost.stop("immediate");
    await pgpool.logged(/All the DB nodes are in down status/, 60_000);
    await reload({ main: b });
    expect(await serverOf(await connect())).toBe("b");
    expect(await pgpool.show("pool_nodes")).toMatchObject([
      { port: String(b.port), status: "up", role: "primary" },
    ]);
  });
});

test("pgbench -M prepared has no failed transaction, with two workers", () => {
  const layout = (main: Postgres, entry: Postgres) => ({ main, entries: [`test = ${at(entry)}`] });
  const config = { workers: 2, default_pool_size: 4 };
  return withPgpool(layout(a, a), config, async ({ pgpool, operator, reload }) => {
    // The script divides by zero when the test is over, so its length does not depend on timing.
    const script = join(pgpool.dir, "script.sql");
    const stop = "SELECT 1 / (1 - count(*)) FROM server WHERE name = 'stop';";
    writeFileSync(script, `BEGIN;\nINSERT INTO writes VALUES ('bench');\nCOMMIT;\n${stop}\n`);
    const url = `postgres://${app.user}:${app.password}@${pgpool.host}:${pgpool.port}/test`;
    // pgbench prepares synchronously, so clients of one thread would deadlock in a small pool.
    const options = ["-n", "-c8", "-j8", "-T300", "-Mprepared", "-f", script, url];
    const bench = runCommand([a.program("pgbench"), ...options]);
    const untilWritten = async (server: Postgres) => {
      const before = await writesOn(server, "bench");
      await eventually(
        () => writesOn(server, "bench"),
        (count) => count > before + 50,
      );
    };
    await untilWritten(a);
    for (const isPaused of [true, false]) {
      for (const [main, to, from] of [
        [b, b, a],
        [b, a, b],
        [a, b, a],
        [a, a, b],
      ] as const) {
        if (isPaused) await operator.rows("PAUSE test");
        await reload(layout(isPaused ? main : a, to));
        if (!isPaused) await untilBackends(from, "usename = 'app'", 0);
        const count = await writesOn(from, "bench");
        if (isPaused) await operator.rows("RESUME test");
        await untilWritten(to);
        if (isPaused) expect(await writesOn(from, "bench")).toBe(count);
      }
    }
    await a.sql("INSERT INTO server VALUES ('stop')");
    const { stderr } = await bench;
    await a.sql("DELETE FROM server WHERE name = 'stop'");
    const errors: string[] = stderr.match(/(?:ERROR|FATAL):.*/g) ?? [];
    expect(errors).toEqual(Array(8).fill("ERROR:  division by zero"));
  });
});
