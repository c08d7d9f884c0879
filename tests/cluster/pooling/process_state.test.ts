/** What a server process keeps through any reset never reaches another client. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  cString,
  defaultChecks,
  eventually,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import { gatherResult } from "../harness/raw_client.ts";

let scope: Scope;
let primary: Postgres;
let pgpool: Pgpool;
let databases = 0;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  pgpool = await Pgpool.create(scope, {
    backends: [primary],
    config: { ...defaultChecks, pool_mode: "transaction", default_pool_size: 3 },
  });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

/** A database that pgpool has not seen yet. */
async function databaseWith(schema: string) {
  const login = { user: "postgres", database: `db${++databases}` };
  await primary.sql(`CREATE DATABASE ${login.database}`);
  const direct = (sql: string) =>
    RawClient.session({ host: "127.0.0.1", port: primary.port }, login, (each) => each.rows(sql));
  await direct(schema);
  const session = <T>(body: (client: RawClient) => Promise<T>) =>
    RawClient.session(pgpool.tcp, login, body);
  /** The outcome of the last statement before any COMMIT, for a new client. */
  const run = (...statements: string[]) => session((client) => outcomeOf(client, statements));
  /** Waits until a read is no longer followed by a query for session state. */
  const scanned = () =>
    session((client) => {
      const work = async () =>
        (await client.rows("SHOW pool_isolation"))
          .filter(({ database }) => database === login.database)
          .map(({ inspections, probes }) => [inspections, probes])
          .join();
      return eventually(async () => {
        const before = await work();
        for (const _ of [1, 2]) await client.rows("SELECT FROM pg_am LIMIT 0");
        return (await work()) === before;
      });
    });
  return { direct, session, run, scanned, database: login.database };
}

async function outcomeOf(client: RawClient, statements: readonly string[]) {
  let outcome: string | null | undefined;
  for (const sql of statements) {
    const { errors, rows } = await client.query(sql);
    if (sql !== "COMMIT") outcome = errors[0]?.C ?? rows[0]?.[0];
  }
  return outcome;
}

describe("a custom setting that the client never made is undefined", () => {
  const schema = `CREATE TABLE audit (author text DEFAULT current_setting('app.author', true));
    CREATE VIEW tenant AS SELECT current_setting('app.tenant');
    CREATE FUNCTION author() RETURNS text LANGUAGE plpgsql AS $$BEGIN RETURN current_setting('app.author', true); END$$;
    CREATE FUNCTION sign_in() RETURNS text LANGUAGE sql AS $$SELECT set_config('app.author', 'ann', true)$$;
    CREATE FUNCTION as_ann() RETURNS int LANGUAGE sql SET app.author = 'ann' AS 'SELECT 1'`;
  const write = "INSERT INTO audit DEFAULT VALUES RETURNING author";

  test.each([
    [["BEGIN", "SET LOCAL app.author = 'ann'", "COMMIT"]],
    [["BEGIN", "SELECT set_config('app.author', 'ann', true)", "ROLLBACK"]],
    [["SET app.author = 'ann'", "SELECT FROM audit"]],
    [["DO $$BEGIN PERFORM set_config('app.author', 'ann', true); END$$"]],
    [["SELECT set_config('app.' || 'author', 'ann', true)"]],
    [["SELECT sign_in()"]],
    [["SELECT as_ann()"]],
  ])("after %j of another client", async (statements) => {
    const { run } = await databaseWith(schema);
    for (const reader of [
      [write],
      ["SELECT author()"],
      ["BEGIN", "SELECT FROM audit", write, "COMMIT"],
      ["BEGIN", "SET LOCAL app.other = 1", write, "COMMIT"],
      ["SELECT author(); SET LOCAL app.author = 'bob'"],
    ]) {
      await run(...statements);
      expect([reader, await run(...reader)]).toEqual([reader, null]);
    }
  });

  test.each(["SELECT set_config('app.author', 'ann', true)", "SELECT sign_in()"])(
    "after EXECUTE of %s on a connection that did not run its PREPARE",
    async (sql) => {
      const { session, scanned } = await databaseWith(schema);
      await scanned();
      await session(async (writer) => {
        await writer.rows(`PREPARE s AS ${sql}`);
        await session(async (holder) => {
          // Occupies the connection of the PREPARE.
          await outcomeOf(holder, ["BEGIN", "SET LOCAL app.author = 'bob'"]);
          await writer.rows("EXECUTE s");
          expect(await session((reader) => outcomeOf(reader, [write]))).toBeNull();
        });
      });
    },
  );

  test("in the client's own SQL, and where it is an error", async () => {
    const { run, scanned } = await databaseWith(schema);
    await scanned();
    for (const [name, read, outcome] of [
      ["app.a", "SELECT current_setting('app.a', true)", null],
      ["app.b", "SHOW app.b", "42704"],
      ["app.tenant", "SELECT * FROM tenant", "42704"],
    ] as const) {
      await run(`SET ${name} = 1`);
      expect([name, await run(read)]).toEqual([name, outcome]);
    }
  });

  const lookup = "SELECT count(*) FROM audit";
  const signIn = "SELECT set_config('app.author', 'ann', true)";
  const unnamed = (sql: string) => [parse("", sql), bind(""), execute()];
  const query = (sql: string) => frame("Q", cString(sql));
  let preparedCount = 0;
  /** The writes that send the statements. Each is a list of requests. */
  const protocols = {
    simple: (statements: string[]) => statements.map((sql) => [[query(sql)]]),
    extended: (statements: string[]) => statements.map((sql) => [[...unnamed(sql), sync]]),
    "separate Parse": (statements: string[]) =>
      statements.flatMap((sql) => {
        const name = `s${++preparedCount}`;
        return [[[parse(name, sql), sync]], [[bind(name), execute(), sync]]];
      }),
    pipeline: (statements: string[]) => [statements.map((sql) => [query(sql)])],
    "one segment": (statements: string[]) => [[[...statements.flatMap(unnamed), sync]]],
  };

  /** The last error, or else the last row. */
  async function outcomeIn(protocol: keyof typeof protocols, client: RawClient, sql: string[]) {
    let outcome: readonly (string | null)[] = [];
    for (const requests of protocols[protocol](sql)) {
      client.send(...requests.flat());
      for (const _ of requests) {
        const { errors, rows } = gatherResult(await client.until("Z"));
        if (errors[0] !== undefined) return [errors[0].C];
        outcome = rows.at(-1) ?? outcome;
      }
    }
    return outcome;
  }

  test.each(Object.keys(protocols) as (keyof typeof protocols)[])(
    "transactions that begin alike and then differ get their own values on few connections: %s",
    async (protocol) => {
      const { session, scanned } = await databaseWith(schema);
      await scanned();
      const last = `${write}, inet_client_port()`;
      const ports = new Set();
      for (let round = 0; round < 8; round++)
        for (const [expected, ...statements] of [
          ["ann", lookup, signIn, last],
          ["ann", lookup, "SET LOCAL app.tenant = 1", "SAVEPOINT s", lookup, signIn, last],
          [null, lookup, last],
          ["ann", lookup, "SELECT author()", signIn, last],
          [null, lookup, "SAVEPOINT s", "SET LOCAL work_mem = '5MB'", lookup, last],
          [null, lookup, "COMMIT", last],
        ] as [string | null, ...string[]][]) {
          const block = ["BEGIN", ...statements, "COMMIT"];
          const [author, port] = await session((client) => outcomeIn(protocol, client, block));
          expect([statements, author]).toEqual([statements, expected]);
          ports.add(port);
        }
      // A call of a volatile function fixes its block, which then uses up a connection.
      expect(ports.size).toBeLessThan(8 + 8);
    },
  );

  test("new clients that query first and then make it need no new connections", async () => {
    const { run, scanned } = await databaseWith(schema);
    await scanned();
    const port = "SELECT inet_client_port()";
    const ports = new Set();
    for (let n = 0; n < 60; n++) {
      const rest = n % 10 === 1 ? [] : [signIn, "SET LOCAL app.tenant = 1"];
      ports.add(await run("BEGIN", lookup, ...rest, write, port, "COMMIT"));
    }
    expect(ports.size).toBeLessThan(10);
  });

  test.each([
    [["BEGIN", "SET app.tenant = 1", "SET app.author = 'ann'"]],
    [["BEGIN", "SET search_path = public", "SET LOCAL app.author = 'ann'"]],
    [["BEGIN", "SELECT set_config('app.tenant', count(*)::text, true) FROM audit", signIn]],
    [["BEGIN", "SELECT set_config('app.tenant', (SELECT max(author) FROM audit), true)", signIn]],
    [["BEGIN", "SELECT set_config('app.tenant', '1', false)", signIn]],
    [
      [
        "BEGIN ISOLATION LEVEL REPEATABLE READ",
        "SELECT set_config('app.tenant', '1', true)",
        signIn,
      ],
    ],
  ])("new clients that begin with %j need no new connections", async (start) => {
    const { run, scanned } = await databaseWith(schema);
    await scanned();
    const ports = new Set();
    for (let n = 0; n < 16; n++)
      ports.add(await run(...start, `${write} || inet_client_port()`, "COMMIT"));
    expect(ports.size).toBeLessThan(8);
  });

  test.each([
    ["COMMIT", "5MB"],
    ["ROLLBACK", "4MB"],
  ])("a session-level setting before a move follows %s", async (end, expected) => {
    const { run, session, scanned } = await databaseWith(schema);
    await scanned();
    await run("BEGIN", signIn, "COMMIT");
    await session(async (client) => {
      expect(await outcomeOf(client, ["BEGIN", "SET work_mem = '5MB'", write])).toBeNull();
      expect(await outcomeOf(client, ["SHOW work_mem"])).toBe("5MB");
      await client.rows(end);
      expect(await run("SHOW work_mem")).toBe("4MB");
      expect(await outcomeOf(client, ["SHOW work_mem"])).toBe(expected);
    });
  });

  test("a job without settings keeps its start time and its process", async () => {
    const { run, session, scanned } = await databaseWith(schema);
    await scanned();
    await run("BEGIN", lookup, signIn, "COMMIT");
    const read = "SELECT max(author), statement_timestamp() FROM audit";
    for (const start of [[], ["SET app.job = 'export'"], []])
      await session(async (job) => {
        await outcomeOf(job, ["BEGIN", ...start]);
        const [{ statement_timestamp: readAt } = {}] = await job.rows(read);
        const isEarlier = `SELECT now() <= '${readAt}'`;
        expect([start, await outcomeOf(job, [write, isEarlier, "COMMIT"])]).toEqual([start, "t"]);
        // This setting follows the read, but not in its transaction.
        await outcomeOf(job, ["BEGIN", signIn, "COMMIT"]);
      });
    await session(async (job) => {
      const pid = await outcomeOf(job, ["BEGIN", lookup, "SELECT pg_backend_pid()"]);
      expect(await outcomeOf(job, [write, "SELECT pg_backend_pid()", "COMMIT"])).toBe(pid);
    });
  });

  test("a migration can store the first read of a setting", async () => {
    const { run, scanned } = await databaseWith("CREATE TABLE audit (author text)");
    await scanned();
    await run("BEGIN", signIn, "COMMIT");
    const read = "current_setting('app.author', true)";
    const migration = [
      `CREATE POLICY own ON audit USING (author = ${read})`,
      `ALTER TABLE audit ALTER author SET DEFAULT ${read}`,
    ];
    expect(await run("BEGIN", write, ...migration, "SELECT 1", "COMMIT")).toBe("1");
  });

  test("a block that changes its connection keeps its settings and savepoints", async () => {
    const { run, session, scanned } = await databaseWith(schema);
    await scanned();
    await run("BEGIN", signIn, "COMMIT");
    await session(async (client) => {
      const local = "SET LOCAL work_mem = '5MB'";
      await outcomeOf(client, ["BEGIN", lookup, local, "SAVEPOINT s", "SET LOCAL work_mem = 99"]);
      expect(await outcomeOf(client, ["SELECT 1 / 0"])).toBe("22012");
      expect(await outcomeOf(client, [write])).toBe("25P02");
      expect(await outcomeOf(client, ["ROLLBACK TO s", write])).toBeNull();
      expect(await outcomeOf(client, ["ROLLBACK TO s", "SHOW work_mem", "COMMIT"])).toBe("5MB");
      expect(await outcomeOf(client, [lookup])).toBe("0");
    });
  });

  test.each(Object.keys(protocols) as (keyof typeof protocols)[])(
    "a setting from a table keeps its value when the block changes its connection: %s",
    async (protocol) => {
      const { run, session, scanned, direct } = await databaseWith(
        `${schema}; CREATE TABLE members (tenant text); INSERT INTO members VALUES (NULL)`,
      );
      await scanned();
      const tenant = "Zoë's \\ shop";
      const logIn =
        "SELECT set_config('app.tenant', tenant, true), inet_client_port() FROM members";
      const last = `${write}, current_setting('app.tenant'), inet_client_port()`;
      const savepoint = ["SAVEPOINT s", "SET LOCAL app.tenant = other", "ROLLBACK TO s"];
      let moves = 0;
      for (const between of [[], [lookup], savepoint, []]) {
        await direct(`UPDATE members SET tenant = $$${tenant}$$`);
        await run("BEGIN", signIn, "SET LOCAL app.tenant = 1", "COMMIT");
        await session(async (client) => {
          const [, first] = await outcomeIn(protocol, client, ["BEGIN", logIn]);
          await direct("UPDATE members SET tenant = 'changed'");
          const [author, found, port] = await outcomeIn(protocol, client, [...between, last]);
          expect([between, author, found]).toEqual([between, null, tenant]);
          moves += Number(port !== first);
          await client.rows("COMMIT");
        });
      }
      expect(moves).toBeGreaterThan(0);
    },
  );

  test.each(["simple", "extended", "separate Parse"] as const)(
    "a lookup that finds no row makes no setting: %s",
    async (protocol) => {
      const { session, scanned } = await databaseWith(
        `${schema}; CREATE TABLE members AS SELECT 'ann' AS name`,
      );
      await scanned();
      const logIn = (name: string) =>
        `SELECT set_config('app.author', name, true) FROM members WHERE name = '${name}'`;
      const last = `${write}, inet_client_port()`;
      const ports = new Set();
      for (let round = 0; round < 6; round++)
        for (const [expected, ...statements] of [
          ["ann", logIn("ann")],
          [null, logIn("nobody")],
          [null, lookup, logIn("nobody"), lookup],
          ["ann", logIn("ann"), logIn("nobody")],
          ["ann", logIn("nobody"), logIn("ann")],
          ["ann", signIn, logIn("nobody")],
          ["ann", "SELECT FROM members WHERE set_config('app.author', name, true) = ''"],
        ] as [string | null, ...string[]][]) {
          const block = ["BEGIN", ...statements, last, "COMMIT"];
          const [author, port] = await session((client) => outcomeIn(protocol, client, block));
          expect([statements, author]).toEqual([statements, expected]);
          if (statements.every((sql) => !sql.startsWith("SELECT FROM"))) ports.add(port);
        }
      expect(ports.size).toBeLessThan(12);
    },
  );

  test("a block does not leave its connection after a read that has written", async () => {
    const { run, session, scanned, direct } = await databaseWith(`${schema};
      CREATE TABLE visits (); CREATE VIEW page AS SELECT 1 AS id;
      CREATE FUNCTION visit() RETURNS int LANGUAGE sql AS 'INSERT INTO visits DEFAULT VALUES RETURNING 1'`);
    await scanned();
    await run("BEGIN", signIn, "COMMIT");
    await session(async (client) => {
      await outcomeOf(client, ["BEGIN", lookup]);
      await direct("CREATE OR REPLACE VIEW page AS SELECT visit() AS id");
      await client.rows("SELECT * FROM page");
      expect(await outcomeOf(client, ["DELETE FROM visits WHERE false", "COMMIT"])).toBeUndefined();
    });
    expect(await direct("SELECT count(*) FROM visits")).toEqual([{ count: "1" }]);
  });

  test("a conflict after a write fails the statement, and the session continues", async () => {
    const { run, session, scanned } = await databaseWith("CREATE TABLE audit (author text)");
    await scanned();
    await run("BEGIN", signIn, "COMMIT");
    await session(async (client) => {
      // Nothing has read the setting so far.
      const block = ["BEGIN", write, "SELECT current_setting('app.author', true)"];
      expect(["40001", null]).toContain((await outcomeOf(client, block)) as string | null);
      await client.rows("ROLLBACK");
      expect(await outcomeOf(client, [...block, "COMMIT"])).toBeNull();
    });
  });

  test("new clients that make it before they read it share a connection", async () => {
    const { run, scanned } = await databaseWith(schema);
    await scanned();
    const set = "SET LOCAL app.author = 'ann'";
    for (const start of [
      ["BEGIN", set],
      ["BEGIN", "SELECT sign_in()"],
      [`BEGIN; ${set}; ${write}`],
      [`BEGIN; SELECT set_config('app.author', '/update/1; from', true); ${write}`],
      ["BEGIN", "SET LOCAL app.tenant = 1", set],
      ["BEGIN", "SELECT 1", "COMMIT", "BEGIN", set],
    ]) {
      const pids = new Set();
      for (let n = 0; n < 30; n++)
        pids.add(await run(...start, `${write} || inet_client_port()`, "COMMIT"));
      // On a busy machine, a deferred BEGIN can time out.
      expect([start, pids.size < 15]).toEqual([start, true]);
    }
  });

  test("only a statement that can read it needs another connection, also in a pipeline", async () => {
    const { run, session, scanned } = await databaseWith(schema);
    await scanned();
    for (let round = 0; round < 5; round++) {
      await run("SET app.author = 'ann'", "SELECT FROM audit");
      await session(async (job) => {
        const pipeline = ["SELECT count(*) FROM audit", write];
        job.send(...pipeline.map((sql) => frame("Q", cString(sql))));
        await job.until("Z");
        expect(gatherResult(await job.until("Z")).rows).toEqual([[null]]);
      });
    }
  });

  test("while the server refuses logins, only a statement that reads it fails", async () => {
    const { session, scanned, direct, database } = await databaseWith(schema);
    await scanned();
    await session((web) =>
      session(async (job) => {
        await web.rows("BEGIN");
        // Any other connection may lack the setting.
        await direct(`SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
          WHERE datname = current_database() AND state = 'idle'`);
        await web.rows("SET LOCAL app.author = 'ann'; COMMIT");
        await primary.sql(`ALTER DATABASE ${database} ALLOW_CONNECTIONS false`);
        expect(await outcomeOf(job, ["BEGIN", "SELECT 1", "COMMIT"])).toBe("1");
        job.send(frame("Q", cString(write)));
        const { errors, rows } = gatherResult(await job.until("D", "E"));
        expect(["40001", null]).toContain(errors[0]?.C ?? rows[0]?.[0] ?? null);
        await job.until("Z");
        expect(await outcomeOf(job, ["SELECT 1"])).toBe("1");
        expect(await outcomeOf(web, [write])).toBe("");
      }),
    );
  });

  test("a setting with a default needs no other connection", async () => {
    const { run, scanned, direct, database } = await databaseWith(schema);
    await direct(`ALTER DATABASE ${database} SET app.author = 'system'`);
    await scanned();
    const ports = new Set();
    for (let n = 0; n < 12; n++)
      ports.add(
        await run(
          "BEGIN",
          "SELECT 1",
          "SET LOCAL app.author = 'ann'",
          "SELECT inet_client_port()",
          "COMMIT",
        ),
      );
    expect([ports.size < 5, await run(write)]).toEqual([true, "system"]);
  });

  test("code that cannot tell the difference needs no other connection", async () => {
    const { run, scanned } = await databaseWith(`CREATE TABLE audit (
        a text DEFAULT nullif(current_setting('app.author', true), ''),
        b text DEFAULT coalesce(current_setting('app.author', true), ''));
      CREATE VIEW tenant AS SELECT current_setting('app.author')::int;
      CREATE FUNCTION author() RETURNS text LANGUAGE sql
        AS $$SELECT nullif(pg_catalog.current_setting('app.author', true), '')$$`);
    await scanned();
    const pids = new Set();
    for (let n = 0; n < 8; n++)
      pids.add(
        await run(
          "BEGIN",
          "SELECT 1",
          "SET LOCAL app.author = 1",
          "SELECT inet_client_port()",
          "COMMIT",
        ),
      );
    expect(pids.size).toBeLessThan(4);
  });

  test("in a full pool, which keeps a connection for the clients without it", async () => {
    const { session, scanned } = await databaseWith(schema);
    await scanned();
    let isRunning = true;
    const web = Array.from({ length: 8 }, () =>
      session(async (client) => {
        while (isRunning) await client.rows("SELECT sign_in(), pg_sleep(0.001)");
      }),
    );
    const rows = await session(async (job) => {
      const found = [];
      while (found.length < 200) found.push(...(await job.rows(`${write}, inet_client_port()`)));
      return found;
    }).finally(() => {
      isRunning = false;
    });
    await Promise.all(web);
    expect(new Set(rows.map(({ author }) => author))).toEqual(new Set([null]));
    expect(new Set(rows.map(({ inet_client_port: port }) => port)).size).toBeLessThan(100);
  });
});

describe("a function that tenants share has the caller's types", () => {
  const prices = { a: "15", b: "15.4", c: "15.40", d: "15.400" };
  const tenantSql = ([name, price]: readonly [string, string]) =>
    `CREATE SCHEMA ${name}; CREATE TABLE ${name}.items AS SELECT ${price}::numeric(9, ${Math.max(price.length - 3, 0)}) AS price`;
  const price = `SET check_function_bodies = off;
    CREATE FUNCTION price() RETURNS numeric LANGUAGE plpgsql
      AS $$DECLARE found items.price%TYPE; BEGIN SELECT price INTO found FROM items; RETURN found; END$$`;

  test("with more tenants than connections, however they set search_path", async () => {
    const tenants = Object.entries(prices);
    const { session } = await databaseWith(`${tenants.map(tenantSql).join(";")}; ${price}`);
    for (const form of [
      ["SET search_path = ?, public"],
      ["BEGIN", "SET LOCAL search_path = ?, public"],
      ["BEGIN", "SELECT set_config('search_path', '?, public', true)"],
    ])
      await session(async (client) => {
        for (const [name, expected] of [...tenants, ...tenants]) {
          const statements = [
            ...form.map((sql) => sql.replace("?", name)),
            "SELECT price()",
            "COMMIT",
          ];
          expect([form, await outcomeOf(client, statements)]).toEqual([form, expected]);
        }
      });
  });

  test("when EXECUTE calls it", async () => {
    const tenants = Object.entries(prices);
    const { session } = await databaseWith(`${tenants.map(tenantSql).join(";")}; ${price}`);
    await session(async (client) => {
      await client.rows("PREPARE s AS SELECT public.price()");
      for (const [name, expected] of [...tenants, ...tenants])
        expect(await outcomeOf(client, [`SET search_path = ${name}`, "EXECUTE s"])).toBe(expected);
    });
  });

  /** The outcomes of blocks that begin with `first`, and then switch to another tenant. */
  async function switchesAfter(first: string) {
    const tenants = Object.entries(prices).slice(0, 2);
    const { run, session, scanned } = await databaseWith(
      `${tenants.map(tenantSql).join(";")}; ${price}`,
    );
    await scanned();
    const outcomes = [];
    for (let n = 0; n < 4; n++) {
      expect(await run("SET search_path = a, public", "SELECT price()")).toBe(prices.a);
      const outcome = await session(async (client) => {
        await outcomeOf(client, ["SET search_path = a, public", "BEGIN", first]);
        await client.extended("SELECT set_config('search_path', $1, true)", ["b, public"]);
        return outcomeOf(client, ["SELECT price()", "COMMIT"]);
      });
      outcomes.push(outcome);
    }
    return outcomes;
  }

  test("if search_path changes after a read", async () => {
    expect(await switchesAfter("SELECT * FROM items")).toEqual(Array(4).fill(prices.b));
  });

  test("if search_path changes after a write, only the first such call can fail", async () => {
    expect(await switchesAfter("DELETE FROM items WHERE false")).toEqual([
      expect.stringMatching(/^(40001|15.4)$/),
      ...Array(3).fill(prices.b),
    ]);
  });

  test("for a tenant that is created after the first call", async () => {
    const { run } = await databaseWith(`${tenantSql(["a", prices.a])}; ${price}`);
    expect(await run("SET search_path = a, public", "SELECT price()")).toBe(prices.a);
    await run(tenantSql(["c", prices.c]));
    expect(await run("SET search_path = c, public", "SELECT price()")).toBe(prices.c);
  });
});

describe("a setting that new code makes does not reach the next client", () => {
  const sets = (name: string, value: string) => `PERFORM set_config('${name}', '${value}', false)`;
  const replace = (body: string) =>
    `CREATE OR REPLACE FUNCTION sign_in() RETURNS bool LANGUAGE plpgsql AS $$BEGIN ${body}; RETURN true; END$$`;
  const tenant = "nullif(current_setting('app.tenant', true), '')";

  test.each([
    ["a replaced function", replace(sets("app.tenant", "42")), "SELECT sign_in()", tenant],
    ["one behind a view", replace(sets("app.tenant", "42")), "SELECT * FROM member", tenant],
    [
      "its role",
      replace(sets("role", "pg_monitor")),
      "SELECT sign_in()",
      "nullif(current_user, 'postgres')",
    ],
    [
      "a new trigger",
      `CREATE FUNCTION mark() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN ${sets("app.tenant", "42")}; RETURN NEW; END$$;
        CREATE TRIGGER mark BEFORE UPDATE ON pages FOR EACH ROW EXECUTE FUNCTION mark()`,
      "UPDATE pages SET id = 1",
      tenant,
    ],
  ])("%s", async (_, migration, statement, leak) => {
    const { direct, session, scanned } = await databaseWith(
      `CREATE TABLE pages AS SELECT 1 AS id; ${replace("NULL")}; CREATE VIEW member AS SELECT sign_in()`,
    );
    await scanned();
    await session((member) =>
      session(async (visitor) => {
        for (let n = 0; n < 40; n++) {
          if (n === 20) await direct(migration);
          await member.rows(statement);
          expect(await visitor.rows(`SELECT ${leak} AS leak`)).toEqual([{ leak: null }]);
        }
      }),
    );
  });
});

describe("currval() and lastval() return the client's own value or an error", () => {
  const NOT_DEFINED = "55000";
  const schema = (cache = 1) => `CREATE SEQUENCE ids CACHE ${cache};
    CREATE TABLE orders (id int DEFAULT nextval('ids')); CREATE TABLE notes (id serial)`;
  const order = "INSERT INTO orders DEFAULT VALUES RETURNING id";

  test.each([
    [["BEGIN", "SELECT 1", "SELECT lastval()"]],
    [["INSERT INTO notes VALUES (0)", "SELECT lastval()"]],
    [["BEGIN", "INSERT INTO notes DEFAULT VALUES", "SELECT currval('ids')"]],
    [["DO $$BEGIN PERFORM lastval(); END$$"]],
  ])("in the pool's first call: %j", async (statements) => {
    const { run, scanned } = await databaseWith(schema());
    await scanned();
    await run(order);
    expect(await run(...statements)).toBe(NOT_DEFINED);
  });

  test("after many INSERTs without a call, which need no discard", async () => {
    const { run, session, scanned } = await databaseWith(schema());
    await scanned();
    const resets = async (client: RawClient) =>
      (await client.rows("SHOW pool_isolation")).reduce(
        (sum, { resets }) => sum + Number(resets),
        0,
      );
    await session((first) =>
      session(async (second) => {
        const before = await resets(first);
        for (let n = 0; n < 200; n++) for (const each of [first, second]) await each.rows(order);
        expect((await resets(first)) - before).toBeLessThan(200);
        const block = ["BEGIN", "INSERT INTO notes DEFAULT VALUES"];
        expect(await run(...block, "SELECT currval('notes_id_seq')", "COMMIT")).toBe("1");
        await first.rows(order);
        // The block follows on the connection that the INSERT has acquired.
        const pipeline = ["INSERT INTO notes VALUES (0)", ...block, "SELECT currval('ids')"];
        second.send(...pipeline.map((sql) => frame("Q", cString(sql))));
        for (const _ of pipeline.slice(1)) await second.until("Z");
        expect(gatherResult(await second.until("Z")).errors[0]?.C).toBe(NOT_DEFINED);
      }),
    );
  });

  test.each([1, 1000])("in a function and a default, with CACHE %d", async (cache) => {
    const { run, session, scanned } = await databaseWith(`${schema(cache)};
      CREATE TABLE lines (id int DEFAULT currval('ids'));
      CREATE FUNCTION last_order() RETURNS bigint LANGUAGE sql AS 'SELECT lastval()'`);
    await scanned();
    for (const call of ["SELECT last_order()", "INSERT INTO lines DEFAULT VALUES RETURNING id"]) {
      await run(order);
      expect(await run(call)).toBe(NOT_DEFINED);
      await session(async (client) => {
        await client.rows("BEGIN");
        const own = await outcomeOf(client, [order]);
        expect(await outcomeOf(client, [call, "COMMIT"])).toBe(own);
      });
    }
  });

  test("cached values are not wasted while nothing calls them", async () => {
    const { run, scanned } = await databaseWith(schema(1000));
    await scanned();
    // The first transactions show that no client makes a call.
    for (let n = 0; n < 110; n++) await run(order);
    const first = Number(await run(order));
    for (let n = 0; n < 10; n++) await run(order);
    expect(Number(await run(order)) - first).toBeLessThan(4000);
  });
});
