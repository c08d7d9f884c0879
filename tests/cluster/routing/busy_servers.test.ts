/** A full pool delays only the work of its own server, and adaptive load balancing avoids it. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";

/** One connection is not enough, because a background scan can briefly fill the pool. */
const POOL_SIZE = 2;

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  const tables = ["t", "simple", "extended", "named", "unread"];
  await primary.sql(tables.map((name) => `CREATE TABLE ${name} AS SELECT 1 AS id`).join(";"));
  standby = await primary.createSynchronousStandby();
  pgpool = await Pgpool.create(scope, {
    backends: [primary, standby],
    config: {
      pool_mode: "transaction",
      default_pool_size: POOL_SIZE,
      read_consistency: "strict",
      wal_fence_timeout: 30_000,
      load_balance_policy: "adaptive",
      load_balance_transactions: "read_only",
      app_name_redirect_preference_list: "standby:1,primary:primary",
    },
  });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

/** The application names `primary` and `standby` redirect reads. */
async function login(own: Scope, application_name = "any", at = pgpool): Promise<RawClient> {
  const startup = { user: "postgres", database: "test", parameters: { application_name } };
  const client = await RawClient.login(at.tcp, startup, 30_000);
  own.defer(() => client.destroy());
  return client;
}

const query = (sql: string) => frame("Q", cString(sql));
const parse = (sql: string, name = "") => frame("P", cString(name), cString(sql), Buffer.alloc(2));
const execute = (name = "") => [
  frame("B", cString(""), cString(name), Buffer.alloc(6)),
  frame("E", Buffer.alloc(5)),
];
const sync = frame("S");

/** Sends the messages, if any, and returns the first value of the next response. */
async function next(client: RawClient, ...messages: Buffer[]): Promise<string | undefined> {
  if (messages.length > 0) client.send(...messages);
  const response = await client.until("Z");
  expect(gatherResult(response).errors).toEqual([]);
  return response
    .find(({ type }) => type === "D")
    ?.body.subarray(6)
    .toString();
}

const portSql = "SELECT current_setting('port') FROM t";

/** Returns a client whose open transaction holds a connection to the server. */
async function hold(own: Scope, server: Postgres): Promise<RawClient> {
  const holder = await login(own, server === primary ? "primary" : "standby");
  await holder.rows(portSql); // caches the catalog lookup
  await eventually(async () => {
    await holder.rows("BEGIN READ ONLY");
    if ((await next(holder, query(portSql))) === String(server.port)) return true;
    await holder.rows("COMMIT");
    return false;
  });
  return holder;
}

/** Fills the server's pool. The returned function releases the connections. */
async function fill(own: Scope, server: Postgres): Promise<() => Promise<unknown>> {
  const holders: RawClient[] = [];
  while (holders.length < POOL_SIZE) holders.push(await hold(own, server));
  return () => Promise.all(holders.map((holder) => holder.rows("COMMIT")));
}

const untilWaiting = (observer: RawClient, count: number) =>
  eventually(async () =>
    (await observer.rows("SHOW pool_server_pools")).some(({ waiting }) => Number(waiting) >= count),
  );

describe("while the standby's pool is full", () => {
  test.each([
    ["a read after its catalog lookup", [query("SELECT id FROM simple")]],
    ["an extended-protocol read", [parse("SELECT id FROM extended"), ...execute(), sync]],
    ["a named Parse", [parse("SELECT id FROM named", "s"), sync]],
  ])("%s waits without a primary connection", async (_, messages) => {
    await using own = new Scope();
    const waiters = [await login(own, "standby"), await login(own, "standby")];
    const writer = await login(own, "primary");
    const release = await fill(own, standby);
    for (const waiter of waiters) waiter.send(...messages);
    await untilWaiting(writer, POOL_SIZE);
    await hold(own, primary); // the write then needs the only other connection
    await writer.rows("UPDATE t SET id = 1");
    await (await login(own)).rows("UPDATE t SET id = 1");
    await release();
    for (const waiter of waiters) await next(waiter);
  });

  test.each([
    ["SET work_mem = '7MB'", "7MB"],
    ["SET work_mem = '6MB'; SET lock_timeout = 0", "6MB"],
    ["RESET ALL", "4MB"],
    ["DISCARD ALL", "4MB"],
  ])("a pipelined %s does not wait, and later reads see it", async (sql, expected) => {
    await using own = new Scope();
    const client = await login(own, "standby");
    const read = query("SELECT current_setting('work_mem') FROM t");
    await client.rows("SET work_mem = '5MB'");
    const release = await fill(own, standby);
    await next(client, query(sql), query("UPDATE t SET id = 1"));
    await next(client);
    await release();
    expect(await next(client, read)).toBe(expected);
    await eventually(async () => (await next(client, query(portSql))) === String(standby.port));
    expect(await next(client, read)).toBe(expected);
  });
});

describe.each(["strict", "global"])("while the primary's pool is full, with %s", (level) => {
  let impatient: Pgpool;
  beforeAll(async () => {
    impatient = await Pgpool.create(scope, {
      backends: [primary, standby],
      config: {
        pool_mode: "transaction",
        default_pool_size: 1,
        read_consistency: level,
        wal_fence_timeout: 50,
        app_name_redirect_preference_list: "standby:1,primary:primary",
      },
    });
    await impatient.untilServing();
  }, 300_000);

  async function fillPrimary(own: Scope): Promise<RawClient> {
    const holder = await login(own, "primary", impatient);
    await holder.rows("BEGIN; SELECT txid_current()");
    return holder;
  }

  const read = "SELECT current_setting('port') || ' ' || id FROM t";
  test.each([
    ["simple", 11, [query(read)]],
    ["extended", 12, [parse(read), ...execute(), sync]],
  ])("a %s read moves to a standby that has caught up", async (_, id, messages) => {
    await using own = new Scope();
    const client = await login(own, "standby", impatient);
    const observer = await login(own, "standby", impatient);
    // Repeats take the fast path.
    for (let count = 0; count < 5; count++) await next(client, ...messages);
    own.defer(async () => {
      await standby.sql("SELECT pg_wal_replay_resume()");
    });
    await standby.sql("SELECT pg_wal_replay_pause()");
    await eventually(
      async () => (await standby.value("SELECT pg_get_wal_replay_pause_state()")) === "paused",
    );
    await observer.rows(`SET LOCAL synchronous_commit = local; UPDATE t SET id = ${id}`);
    await fillPrimary(own);
    client.send(...messages);
    await untilWaiting(observer, 1);
    await standby.sql("SELECT pg_wal_replay_resume()");
    expect(await next(client)).toBe(`${standby.port} ${id}`);
  });

  test("the first read of a table uses the standby's catalogs", async () => {
    await using own = new Scope();
    const client = await login(own, "standby", impatient);
    await client.rows(read);
    await fillPrimary(own);
    const port = await next(client, query("SELECT current_setting('port') FROM unread"));
    expect(port).toBe(String(standby.port));
  });

  test("the first call of a function that writes still waits for the primary", async () => {
    await using own = new Scope();
    const client = await login(own, "standby", impatient);
    await client.rows(read);
    const holder = await fillPrimary(own);
    await primary.sql(`CREATE FUNCTION locked_port_${level}() RETURNS text LANGUAGE sql
      AS $$ SELECT current_setting('port') FROM pg_advisory_xact_lock(1) $$`);
    client.send(query(`SELECT locked_port_${level}()`));
    await eventually(async () =>
      (await holder.rows("SHOW pool_server_pools")).some(
        ({ longest_wait }) => Number(longest_wait) > 2,
      ),
    );
    await holder.rows("COMMIT");
    expect(await next(client)).toBe(String(primary.port));
  });

  test("a call of a known function keeps its place when a catalog poll becomes due", async () => {
    await using own = new Scope();
    const client = await login(own, "standby", impatient);
    await primary.sql(`CREATE FUNCTION volatile_port_${level}() RETURNS text LANGUAGE sql
      AS $$ SELECT current_setting('port') $$`);
    const call = query(`SELECT volatile_port_${level}()`);
    await next(client, call);
    const holder = await fillPrimary(own);
    client.send(call);
    // Longer than a model stays current while the full pool delays the background poll.
    await eventually(async () =>
      (await holder.rows("SHOW pool_server_pools")).some(
        ({ longest_wait }) => Number(longest_wait) > 4,
      ),
    );
    await holder.rows("COMMIT");
    expect(await next(client)).toBe(String(primary.port));
  });
});

describe("load_balance_policy = adaptive", () => {
  const sql = "SELECT current_setting('port') || ' ' || current_setting('work_mem') || ' ' || id";
  const read = `${sql} FROM t, generate_series(1, 10000) GROUP BY id`; // too slow for faster_on_primary
  const inBlock = async (client: RawClient) => {
    await client.rows("BEGIN READ ONLY");
    const result = await next(client, query(read));
    expect(await next(client, query(read))).toBe(result);
    await client.rows("COMMIT");
    return result;
  };
  const kinds = [
    ["simple", (client: RawClient) => next(client, query(read))],
    ["unnamed", (client: RawClient) => next(client, parse(read), ...execute(), sync)],
    ["prepared", (client: RawClient) => next(client, ...execute("s"), sync)],
    ["read-only block", inBlock],
  ] as const;

  async function prepared(own: Scope): Promise<RawClient> {
    const client = await login(own);
    await next(client, parse(read, "s"), sync);
    return client;
  }

  test.each(kinds)("one client's %s reads use both servers and are current", async (_, run) => {
    await using own = new Scope();
    const client = await prepared(own);
    for (const id of [2, 3]) {
      await client.rows(`SET work_mem = '${id}MB'`);
      const unused = new Set([primary.port, standby.port].map(String));
      for (let count = 0; count < 12 || unused.size > 0; count++) {
        expect(count).toBeLessThan(500);
        if (count % 4 === 0) await client.rows(`UPDATE t SET id = ${id}`);
        const [port = "", ...rest] = (await run(client))?.split(" ") ?? [];
        expect(rest).toEqual([`${id}MB`, `${id}`]);
        unused.delete(port);
      }
    }
  });

  test.each(["standby", "primary"])("reads avoid the full pool of the %s", async (role) => {
    await using own = new Scope();
    const [full, other] = role === "primary" ? [primary, standby] : [standby, primary];
    const client = await prepared(own);
    await client.rows(read);
    await fill(own, full);
    for (const [, run] of kinds)
      for (let count = 0; count < 6; count++)
        expect(await run(client)).toStartWith(`${other.port} `);
  });

  test.each(["standby", "primary"])(
    "a waiting read is rerouted when the %s has a free connection",
    async (role) => {
      await using own = new Scope();
      const [client, observer] = [await login(own), await login(own)];
      await client.rows(read);
      const release = { standby: await fill(own, standby), primary: await fill(own, primary) };
      client.send(query(read));
      await untilWaiting(observer, 1);
      await release[role]();
      expect(await next(client)).toStartWith(`${{ primary, standby }[role].port} `);
    },
  );
});
