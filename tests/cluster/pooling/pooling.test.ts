/**
 * Session pooling: isolation between clients, connection lifetime, queue order, and secrets in the
 * log.
 */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { createHash } from "node:crypto";
import { derivePoolKey, encryptPassword } from "../../../core/auth/pool_key.ts";
import {
  type ConfigValue,
  cString,
  eventually,
  frame,
  type LoginResult,
  Pgpool,
  Postgres,
  pause,
  RawClient,
  Scope,
} from "../harness/harness.ts";

let scope: Scope;
let primary: Postgres;
let standby: Postgres;
const login = { user: "postgres", database: "test" };

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  standby = await primary.createStandby();
}, 300_000);

afterAll(() => scope.close());

async function startPgpool(own: Scope, config: Record<string, ConfigValue> = {}): Promise<Pgpool> {
  const pgpool = await Pgpool.create(own, {
    backends: [primary, standby],
    // One slot: the next client comes only when the last one's connections are pooled or closed.
    config: { num_init_children: 1, ...config },
  });
  await pgpool.untilServing();
  return pgpool;
}

/** Backend process of a client's main node, its greeting and its own view of some settings. */
async function visit(
  pgpool: Pgpool,
  body: (client: RawClient) => Promise<unknown> = async () => undefined,
): Promise<LoginResult & { readonly pid: number | undefined }> {
  const client = await RawClient.connect(pgpool.tcp, 20_000);
  const result = await client.login(login);
  expect(result.error).toBeUndefined();
  await body(client);
  await client.terminate();
  return { ...result, pid: result.key?.pid };
}

async function isConnected(pid: number | undefined): Promise<boolean> {
  return (await primary.value(`SELECT count(*) FROM pg_stat_activity WHERE pid = ${pid}`)) === "1";
}

test("the next client receives and has the settings of a new connection", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const names = ["application_name", "TimeZone", "client_encoding", "DateStyle", "IntervalStyle"];
  const shown = async (client: RawClient) => {
    const columns = names.map((name) => `current_setting('${name}') AS "${name}"`).join();
    return (await client.rows(`SELECT ${columns}`))[0];
  };
  let fresh: unknown;
  const first = await visit(pgpool, async (client) => {
    fresh = await shown(client);
    // One by one: several in one query would be set on the primary alone.
    for (const setting of [
      "application_name = 'mine'",
      "TimeZone = 'Asia/Tokyo'",
      "client_encoding = 'LATIN1'",
      "DateStyle = 'German'",
      "IntervalStyle = 'iso_8601'",
    ]) {
      await client.rows(`SET ${setting}`);
    }
    expect(await shown(client)).not.toEqual(fresh as never);
  });
  let pooled: unknown;
  const second = await visit(pgpool, async (client) => {
    pooled = await shown(client);
  });
  expect(second.pid).toBe(first.pid as number);
  expect(pooled).toEqual(fresh);
  expect(Object.fromEntries(second.parameters)).toEqual(Object.fromEntries(first.parameters));
});

test.each([
  ["idle", async () => undefined],
  ["in a transaction", (client: RawClient) => client.rows("BEGIN; CREATE TABLE ghost ()")],
  [
    "in a statement",
    async (client: RawClient) => client.send(frame("Q", cString("SELECT pg_sleep(1)"))),
  ],
  [
    "in COPY",
    async (client: RawClient) => {
      client.send(frame("Q", cString("COPY pg_temp.none FROM STDIN")));
    },
  ],
])("a client that disconnects without Terminate while %s leaves no connection", async (_, body) => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const client = await RawClient.connect(pgpool.tcp);
  const { key } = await client.login(login);
  await body(client);
  client.destroy();
  const gone = await visit(pgpool);
  expect(gone.pid).not.toBe(key?.pid as number);
  await eventually(
    () => isConnected(key?.pid),
    (still) => !still,
  );
  expect(await primary.value("SELECT to_regclass('ghost')")).toBeNull();
});

test("child_max_connections closes a slot's connections after that many clients", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { child_max_connections: 3 });
  const pids: (number | undefined)[] = [];
  while (pids.length < 7) pids.push((await visit(pgpool)).pid);
  await pgpool.logged(/child exiting, 3 connections reached/);
  const runs = pids.map((pid) => pids.filter((other) => other === pid).length);
  expect(Math.max(...runs)).toBe(3);
  expect(new Set(pids).size).toBeLessThanOrEqual(4);
});

test("child_life_time closes the connections of an idle slot", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { child_life_time: 1 });
  const { pid } = await visit(pgpool);
  await eventually(
    () => isConnected(pid),
    (still) => !still,
    { what: "the connection to end" },
  );
  expect((await visit(pgpool)).pid).not.toBe(pid as number);
});

test("waiting clients get slots in FIFO order", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own, { log_connections: true });
  const holder = await RawClient.login(pgpool.tcp, login);
  const arrivals = () => pgpool.log().split("new connection received").length;
  const order: number[] = [];
  const waiting: Promise<void>[] = [];
  for (let i = 0; i < 12; i++) {
    const before = arrivals();
    waiting.push(
      visit(pgpool, async () => {
        order.push(i);
      }).then(() => undefined),
    );
    await eventually(() => arrivals() > before);
  }
  // Answered after all of them have been read, for its bytes came later.
  expect(await holder.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  expect(order).toEqual([]);
  await holder.terminate();
  await Promise.all(waiting);
  expect(order).toEqual([...Array(12).keys()]);
});

test("a client that cannot get a slot receives an error before drivers time out", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const holder = await RawClient.login(pgpool.tcp, login);
  const client = await RawClient.connect(pgpool.tcp, 20_000);
  const { error } = await client.login(login);
  expect(error).toMatchObject({ C: "53300", M: "sorry, too many clients already" });
  expect(error?.H).toContain("num_init_children");
  await holder.terminate();
  await visit(pgpool);
});

test("a server restart with idle pooled connections does not affect the next client", async () => {
  await using own = new Scope();
  const pgpool = await startPgpool(own);
  const { pid } = await visit(pgpool);
  await primary.stop("fast");
  await primary.start();
  const next = await visit(pgpool, (client) => client.rows("SELECT 1"));
  expect(next.pid).not.toBe(pid as number);
}, 300_000);

test("no secret is in the log, at debug5 and with everything logged", async () => {
  await using own = new Scope();
  const secrets = {
    password: "correct-horse-7431",
    mistyped: "battery-staple-9126",
    changed: "nobody-knows-5567",
    poolKey: "a-pool-key-3388",
  };
  const aes = encryptPassword(
    Buffer.from(secrets.password),
    derivePoolKey(Buffer.from(secrets.poolKey)),
  );
  const hash = createHash("md5").update(`${secrets.password}hashed`).digest("hex");
  await primary.createRole("clear", secrets.password);
  await primary.createRole("hashed", secrets.password, "md5");
  await primary.createRole("asked", secrets.password);
  await primary.setHba([
    "host all postgres all trust",
    "host all hashed all md5",
    "host all all all scram-sha-256",
  ]);
  const pgpool = await Pgpool.create(own, {
    backends: [primary],
    key: secrets.poolKey,
    passwd: [`clear:AES${aes}`, `hashed:md5${hash}`],
    hba: [
      "host all postgres all trust",
      "host all clear all scram-sha-256",
      "host all hashed all md5",
      "host all all all password",
    ],
    config: {
      log_min_messages: "debug5",
      client_min_messages: "debug5",
      log_connections: true,
      log_disconnections: true,
      log_statement: true,
      log_per_node_statement: true,
      notice_per_node_statement: true,
    },
  });
  const keys: string[] = [];
  for (const user of ["clear", "hashed", "asked"]) {
    for (const password of [secrets.password, secrets.mistyped, secrets.password]) {
      const client = await RawClient.connect(pgpool.tcp);
      const { error, key } = await client.login({ user, password, database: "test" });
      expect({ user, failed: error !== undefined }).toEqual({
        user,
        failed: password === secrets.mistyped,
      });
      if (error !== undefined) continue;
      keys.push(key?.secret.toString("hex") ?? "", String(key?.secret.readInt32BE(0)));
      await client.rows(`ALTER ROLE ${user} SET work_mem = '5MB'`);
      await client.rows("SELECT 1");
      await client.terminate();
    }
  }
  await pgpool.sql(`ALTER ROLE asked PASSWORD '${secrets.changed}'`);
  await pgpool.sql(
    `CREATE ROLE newer LOGIN ENCRYPTED PASSWORD '${secrets.changed}' VALID UNTIL 'infinity'`,
  );
  await pgpool.logged(/ALTER ROLE asked/);
  expect(await pgpool.stop("fast")).toBe("exit 0");
  const log = pgpool.log();
  for (const secret of [...Object.values(secrets), hash, aes, ...keys]) {
    expect(log).not.toContain(secret);
  }
  await primary.setHba(["host all all all trust"]);
}, 300_000);

describe("pooled connections", () => {
  const own = new Scope();
  let pgpool: Pgpool;

  /** What another administrator does meanwhile, on the server itself. */
  const refusals: readonly [user: string, change: string, code: string][] = [
    ["ann", "ALTER ROLE ann PASSWORD 'new'", "28P01"],
    ["ben", "ALTER ROLE ben NOLOGIN", "28000"],
    ["cat", "ALTER ROLE cat VALID UNTIL '2001-01-01'", "28P01"],
    ["dan", "DROP OWNED BY dan; DROP ROLE dan", "28P01"],
    ["eve", "REVOKE CONNECT ON DATABASE shop FROM eve", "42501"],
  ];

  beforeAll(async () => {
    const config = { num_init_children: 4, allow_clear_text_frontend_auth: true };
    pgpool = await startPgpool(own, config);
    await primary.sql("CREATE DATABASE shop");
    await primary.sql("REVOKE CONNECT ON DATABASE shop FROM PUBLIC");
    for (const [user] of [...refusals, ["fay"]]) {
      await primary.sql(`CREATE ROLE ${user} LOGIN PASSWORD 'old'`);
      await primary.sql(`GRANT CONNECT ON DATABASE shop TO ${user}`);
    }
    await eventually(
      () => standby.value("SELECT count(*) FROM pg_roles WHERE rolname = 'fay'"),
      (count) => count === "1",
    );
    for (const server of [primary, standby]) {
      await server.setHba(["host shop all all scram-sha-256", "host all all all trust"]);
    }
  }, 300_000);

  afterAll(async () => {
    for (const server of [primary, standby]) await server.setHba(["host all all all trust"]);
    await own.close();
  });

  async function shop(user: string, ...texts: readonly string[]) {
    await pause(20); // logins less than 5 ms apart share one access check
    const client = await RawClient.connect(pgpool.tcp, 20_000);
    const { error, key } = await client.login({ user, database: "shop", password: "old" });
    const rows: unknown[] = [];
    if (error === undefined) {
      for (const sql of texts) rows.push(...(await client.rows(sql)));
      await client.terminate();
    }
    return { code: error?.C, pid: key?.pid, rows };
  }

  test.each(refusals)("reject %s after %s", async (user, change, code) => {
    const { pid } = await shop(user);
    expect(await shop(user)).toEqual({ code: undefined, pid, rows: [] });
    await primary.sql(change);
    expect(await shop(user)).toMatchObject({ code });
  });

  test("have the settings that a new connection would have", async () => {
    const ask =
      "/*NO LOAD BALANCE*/ SELECT current_setting('work_mem') AS of_role, current_setting('TimeZone') AS of_database";
    await shop("fay", ask);
    await primary.sql("ALTER ROLE fay SET work_mem = '7MB'");
    expect((await shop("fay", ask)).rows).toMatchObject([{ of_role: "7MB" }]);
    await primary.sql("ALTER DATABASE shop SET TimeZone = 'Europe/Lisbon'");
    expect((await shop("fay", ask)).rows).toEqual([
      { of_role: "7MB", of_database: "Europe/Lisbon" },
    ]);
  });

  test.each([
    "ALTER DATABASE spare RENAME TO other",
    "CREATE DATABASE other TEMPLATE spare",
    "DROP DATABASE spare",
  ])("do not block %s", async (sql) => {
    await primary.sql("CREATE DATABASE spare");
    const client = await RawClient.login(pgpool.tcp, { user: "postgres", database: "test" });
    await (await RawClient.login(pgpool.tcp, { user: "postgres", database: "spare" })).terminate();
    await client.rows(sql);
    await client.terminate();
    for (const name of ["spare", "other"]) await primary.sql(`DROP DATABASE IF EXISTS ${name}`);
  });
});
