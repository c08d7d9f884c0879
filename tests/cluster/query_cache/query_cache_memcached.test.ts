/**
 * The query cache in memcached is shared between pgpools and survives restarts. Its loss or
 * corruption affects only performance.
 */

import { afterAll, afterEach, beforeAll, expect, test } from "bun:test";
import { connect } from "node:net";
import {
  cString,
  eventually,
  findProgram,
  frame,
  freePort,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  type ServerProcess,
} from "../harness/harness.ts";
import { countHits, hitsOf, SessionPair } from "./query_cache_fixture.ts";

let scope: Scope;
let server: Postgres;
let memcached: ServerProcess;
let port: number;
let pgpools: [Pgpool, Pgpool];

async function startMemcached(): Promise<ServerProcess> {
  const program = findProgram("memcached");
  if (program === undefined) throw new Error("memcached is not installed");
  const started = scope.start({
    name: "memcached",
    argv: [program, "-u", "nobody", "-l", "127.0.0.1", "-p", String(port), "-m", "64"],
    logPath: `${scope.dir}/memcached.log`,
  });
  await started.untilReady(async () => (await send("version")).startsWith("VERSION"));
  return started;
}

/** One command of memcached's text protocol, up to a line that ends an answer. */
async function send(command: string): Promise<string> {
  const socket = connect(port, "127.0.0.1");
  try {
    return await new Promise((resolve, reject) => {
      let received = "";
      socket.on("error", reject);
      socket.on("data", (chunk: Buffer) => {
        received += chunk.toString("latin1");
        if (/(?:^|\n)(?:END|STORED|OK|DELETED|ERROR|VERSION [^\r]*)\r\n$/.test(received))
          resolve(received);
      });
      socket.on("close", () => reject(new Error(`memcached hung up after ${received}`)));
      socket.write(Buffer.from(`${command}\r\n`, "latin1"));
    });
  } finally {
    socket.destroy();
  }
}

const startPgpool = (args: readonly string[] = []) =>
  Pgpool.create(scope, {
    backends: [server],
    args,
    config: {
      num_init_children: 16,
      log_disconnections: true,
      memory_cache_enabled: true,
      memqcache_method: "memcached",
      memqcache_memcached_host: "127.0.0.1",
      memqcache_memcached_port: port,
    },
  });

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope);
  await server.sql("CREATE TABLE t (i int PRIMARY KEY, b text); INSERT INTO t VALUES (1, 'one')");
  port = await freePort();
  memcached = await startMemcached();
  pgpools = [await startPgpool(), await startPgpool()];
  for (const pgpool of pgpools) await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

const open: SessionPair[] = [];
afterEach(() => {
  for (const each of open.splice(0)) each.disconnect();
});
async function twins(pgpool: Pgpool): Promise<SessionPair> {
  const created = await SessionPair.login(pgpool, server);
  open.push(created);
  return created;
}

const sql = "SELECT * FROM t ORDER BY i";

/** Until an answer has come from memory; what was answered is right each time. */
async function untilHit(client: SessionPair, pgpool: Pgpool, text = sql): Promise<void> {
  const before = await hitsOf(pgpool);
  await eventually(
    async () => {
      await client.expectSame(text);
      return await hitsOf(pgpool);
    },
    (hits) => hits > before,
    { what: "an answer from memory", deadlineMs: 20_000 },
  );
}

async function write(pgpool: Pgpool, text: string): Promise<void> {
  await pgpool.sql(text);
}

test("two pgpools share results and invalidations", async () => {
  const [first, second] = [await twins(pgpools[0]), await twins(pgpools[1])];
  await untilHit(first, pgpools[0]);
  const before = await hitsOf(pgpools[1]);
  await eventually(
    async () => {
      await second.expectSame(sql);
      return await hitsOf(pgpools[1]);
    },
    (hits) => hits > before,
    { what: "the other's result" },
  );
  for (let i = 2; i < 8; i++) {
    await write(pgpools[i % 2] as Pgpool, `INSERT INTO t VALUES (${i}, 'new')`);
    await first.expectSame(sql);
    await second.expectSame(sql);
    await second.expectSame(sql);
  }
  await untilHit(second, pgpools[1]);
});

test("DDL and privilege changes through one pgpool apply to the other", async () => {
  await write(pgpools[0], "CREATE ROLE eve LOGIN; GRANT SELECT ON t TO eve");
  const eve = await SessionPair.login(pgpools[1], server, { user: "eve" });
  open.push(eve);
  await untilHit(eve, pgpools[1]);
  await write(pgpools[0], "REVOKE SELECT ON t FROM eve");
  expect((await eve.expectSame(sql)).codes).toEqual(["42501"]);
  await write(pgpools[0], "GRANT SELECT ON t TO eve; ALTER TABLE t ENABLE ROW LEVEL SECURITY");
  expect((await eve.expectSame(sql)).rows).toEqual([]);
  await write(pgpools[0], "ALTER TABLE t DISABLE ROW LEVEL SECURITY");
  expect((await eve.expectSameThrice(sql)).rows.length).toBeGreaterThan(0);
});

test("triggers created through one pgpool apply to the other's writes", async () => {
  await write(pgpools[0], "CREATE TABLE log (i int); CREATE TABLE noted (i int)");
  const reader = await twins(pgpools[0]);
  await untilHit(reader, pgpools[0], "SELECT count(*) FROM log");
  await write(pgpools[1], "INSERT INTO noted VALUES (0)");
  await write(
    pgpools[0],
    `CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
       'BEGIN INSERT INTO log VALUES (NEW.i); RETURN NEW; END'`,
  );
  await write(
    pgpools[0],
    "CREATE TRIGGER note AFTER INSERT ON noted FOR EACH ROW EXECUTE FUNCTION note()",
  );
  await untilHit(reader, pgpools[0], "SELECT count(*) FROM log");
  await write(pgpools[1], "INSERT INTO noted VALUES (1)");
  expect((await reader.expectSame("SELECT count(*) FROM log")).rows).toEqual([["1"]]);
});

test("results survive a restart, but not one with --clear-oidmaps", async () => {
  const before = await startPgpool();
  await before.untilServing();
  await untilHit(await twins(before), before);
  await before.stop();
  const after = await startPgpool();
  await after.untilServing();
  await after.logged(/query cache uses memcached/);
  const client = await twins(after);
  expect(await countHits(after, () => client.expectSame(sql))).toBe(1);
  await after.stop();
  const cleared = await startPgpool(["-C"]);
  await cleared.untilServing();
  await cleared.logged(/query cache uses memcached/);
  const another = await twins(cleared);
  expect(await countHits(cleared, () => another.expectSame(sql))).toBe(0);
  await untilHit(another, cleared);
});

test("truncated, modified or foreign entries are ignored", async () => {
  const client = await twins(pgpools[0]);
  const texts = [1, 2, 3, 4].map((i) => `SELECT b, ${i} FROM t WHERE i = 1`);
  for (const text of texts) await untilHit(client, pgpools[0], text);
  const dump = await send("lru_crawler metadump all");
  const keys = [...dump.matchAll(/key=(pgpool%3Ar%3A\S+)/g)].map(([, key = ""]) =>
    decodeURIComponent(key),
  );
  expect(keys.length).toBeGreaterThanOrEqual(texts.length);
  const values = new Map<string, string>();
  for (const key of keys) {
    const found = /^VALUE \S+ \d+ \d+\r\n(.*)\r\nEND\r\n$/s.exec(await send(`get ${key}`));
    if (found?.[1] !== undefined) values.set(key, found[1]);
  }
  const all = [...values.values()];
  for (const [i, key] of [...values.keys()].entries()) {
    const value = values.get(key) ?? "";
    const spoilt = [
      value.slice(0, value.length - 7),
      `${value.slice(0, -9)}${String.fromCharCode(value.charCodeAt(value.length - 9) ^ 1)}${value.slice(-8)}`,
      all[(i + 1) % all.length] ?? "",
      "somebody else's",
    ][i % 4] as string;
    const received = await send(`set ${key} 0 0 ${spoilt.length}\r\n${spoilt}`);
    expect(received).toBe("STORED\r\n");
  }
  const before = await hitsOf(pgpools[0]);
  for (const text of texts) await client.expectSame(text);
  expect(await hitsOf(pgpools[0])).toBe(before);
  for (const text of texts) await untilHit(client, pgpools[0], text);
});

test("queries work during a memcached outage, and old entries are invalid afterwards", async () => {
  const [reader, other] = [await twins(pgpools[0]), await twins(pgpools[1])];
  await untilHit(reader, pgpools[0]);
  memcached.signal("SIGSTOP");
  await write(pgpools[0], "INSERT INTO t VALUES (20, 'while it hangs')");
  await reader.expectSame(sql);
  await write(pgpools[1], "INSERT INTO t VALUES (21, 'while it hangs')");
  await other.expectSame(sql);
  memcached.signal("SIGCONT");
  await reader.expectSame(sql);
  await other.expectSame(sql);
  await untilHit(reader, pgpools[0]);
  await untilHit(other, pgpools[1]);
  await memcached.stop("SIGKILL");
  await write(pgpools[0], "INSERT INTO t VALUES (22, 'while it is gone')");
  await reader.expectSameThrice(sql);
  await other.expectSameThrice(sql);
  memcached = await startMemcached();
  await untilHit(reader, pgpools[0]);
  await untilHit(other, pgpools[1]);
  await write(pgpools[1], "INSERT INTO t VALUES (23, 'it is back')");
  await reader.expectSameThrice(sql);
  await untilHit(other, pgpools[1]);
}, 300_000);

test("concurrent clients of two pgpools never read stale data", async () => {
  await write(pgpools[0], "CREATE TABLE c (v int); INSERT INTO c VALUES (0)");
  const login = (pgpool: Pgpool) =>
    RawClient.login(pgpool.tcp, { user: "postgres", database: "test" }, 30_000);
  const writers = await Promise.all(pgpools.map(login));
  const readers = await Promise.all([...pgpools, ...pgpools].map(login));
  let acknowledged = 0;
  let isOver = false;
  const writeThrice = async (client: RawClient) => {
    for (const _ of [1, 2, 3]) {
      const [{ v } = {}] = await client.rows("UPDATE c SET v = v + 1 RETURNING v");
      acknowledged = Math.max(acknowledged, Number(v));
    }
  };
  const hits = async () => (await hitsOf(pgpools[0])) + (await hitsOf(pgpools[1]));
  // Each round of writes begins when the cache has a result that they make untrue.
  const writeRounds = async () => {
    for (let round = 0; round < 20; round++) {
      const before = await hits();
      await eventually(hits, (now) => now > before, { what: "a hit", deadlineMs: 30_000 });
      await Promise.all(writers.map(writeThrice));
    }
  };
  const stale: string[] = [];
  const read = async (client: RawClient) => {
    for (let last = 0; !isOver;) {
      const least = Math.max(last, acknowledged);
      const [{ v } = {}] = await client.rows("SELECT v FROM c");
      last = Number(v);
      if (last < least) stale.push(`${last} after ${least}`);
    }
  };
  const writing = writeRounds().finally(() => {
    isOver = true;
  });
  await Promise.all([writing, ...readers.map(read)]).finally(() => {
    for (const client of [...writers, ...readers]) client.destroy();
  });
  expect(stale).toEqual([]);
}, 300_000);

test("a pgpool whose clients only write notices the end of a lost writer", async () => {
  await server.sql("CREATE TABLE lost AS SELECT 1 AS i; CREATE TABLE written (i int)");
  await server.sql("CREATE ROLE leaving LOGIN SUPERUSER");
  const login = { user: "postgres", database: "test" };
  const reader = await twins(pgpools[1]);
  const holder = await RawClient.login(server, login);
  await holder.during(async () => {
    await holder.rows("BEGIN; SELECT FROM lost FOR UPDATE");
    // Only writers that memcached has counted keep other pgpools from storing results.
    await untilHit(await twins(pgpools[0]), pgpools[0], "TABLE lost");
    const writer = await RawClient.login(pgpools[0].tcp, { ...login, user: "leaving" });
    writer.send(frame("Q", cString("UPDATE lost SET i = 2")));
    await eventually(
      () => server.value("SELECT count(*) FROM pg_locks WHERE NOT granted"),
      (count) => count === "1",
    );
    writer.destroy();
    await pgpools[0].logged(/disconnection: .*user=leaving/);
    await write(pgpools[0], "INSERT INTO written VALUES (1)");
    await reader.expectSameThrice("TABLE lost");
  });
  await eventually(
    () => server.value("TABLE lost"),
    (value) => value === "2",
  );
  await eventually(
    async () => {
      await write(pgpools[0], "INSERT INTO written VALUES (1)");
      return await countHits(pgpools[1], () => reader.expectSameThrice("TABLE lost"));
    },
    (hits) => hits > 0,
    { what: "the table's results to be kept again" },
  );
});
