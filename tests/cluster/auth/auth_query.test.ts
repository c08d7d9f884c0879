/**
 * Login without a password file: auth_user fetches the verifier from the primary, the client
 * authenticates against it, and its client key is used to log in to every server.
 */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { writeFileSync } from "node:fs";
import {
  type ErrorFields,
  eventually,
  MockPostgres,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  runCommand,
  Scope,
} from "../harness/harness.ts";

const scram = ["host all postgres all trust", "host all all all scram-sha-256"];
const grant =
  "GRANT SELECT (rolname, rolpassword, rolvaliduntil, rolcanlogin) ON pg_authid TO checker";

let scope: Scope;
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const user of ["alice", "bob", "checker"]) await primary.createRole(user, "secret");
  await primary.sql(grant, "postgres");
  standby = await primary.createSynchronousStandby();
  await primary.setHba(scram);
  await standby.setHba(scram);
}, 300_000);

afterAll(() => scope.close());

const start = (own: Scope, options: Partial<PgpoolOptions> = {}) =>
  Pgpool.create(own, {
    backends: [primary, standby],
    ...options,
    config: { auth_user: "checker", auth_password: "secret", ...options.config },
  });

/** "in", or the code and the text of the refusal. */
async function attempt(pgpool: Pgpool, user: string, password: string, database = "test") {
  const client = await RawClient.connect(pgpool.tcp);
  try {
    const { error } = await client.login({ user, database, password });
    if (error !== undefined) return `${error.C} ${error.M}`;
    await client.rows("SELECT 1");
    await client.terminate();
    return "in";
  } finally {
    client.destroy();
  }
}

/** A client that answers the first authentication request only after `meanwhile`. */
async function slowClient(pgpool: Pgpool, meanwhile: () => Promise<unknown>): Promise<RawClient> {
  const client = await RawClient.connect(pgpool.tcp);
  const next = client.next.bind(client);
  client.next = async () => {
    client.next = next;
    const request = await next();
    await meanwhile();
    return request;
  };
  return client;
}

const wrong = "28P01 authentication failed";

describe.each([
  ["session", undefined],
  ["transaction", undefined],
  ["session", ["host all postgres all trust", "host all all all scram-sha-256"]],
  ["transaction", ["host all postgres all trust", "host all all all password"]],
  ["session", ["host all postgres all trust", "host all all all md5"]],
  ["session", ["host all all all trust"]],
])("pool_mode = %s, pool_hba.conf: %p", (pool_mode, hba) => {
  test("only the correct password is accepted, on new and pooled connections", async () => {
    await using own = new Scope();
    const pgpool = await start(own, {
      config: { pool_mode, statement_level_load_balance: true },
      ...(hba && { hba }),
    });
    await pgpool.untilServing();
    const refused = hba?.at(-1)?.endsWith("password")
      ? "28P01 clear text authentication failed"
      : wrong;
    for (let round = 0; round < 2; round++) {
      expect(await attempt(pgpool, "alice", "secret")).toBe("in");
      expect(await attempt(pgpool, "alice", "wrong")).toStartWith("28P01 ");
      expect(await attempt(pgpool, "nobody", "secret")).toStartWith("28P01 ");
    }
    expect(await attempt(pgpool, "bob", "wrong")).toBe(refused);
    const client = await pgpool.loginAllNodes({
      user: "alice",
      database: "test",
      password: "secret",
    });
    await client.during(async () => {
      const ports = new Set<string | null | undefined>();
      const both = async () => {
        const [{ port } = {}] = await client.rows("SELECT inet_server_port() AS port");
        return ports.add(port).size === 2;
      };
      await eventually(both, undefined, { what: "reads on both servers" });
    });
    // Nothing was kept: the next password counts at once, also for connections that were.
    await primary.sql("ALTER ROLE alice PASSWORD 'other'");
    expect(await attempt(pgpool, "alice", "secret")).toStartWith("28P01 ");
    expect(await attempt(pgpool, "alice", "other")).toBe("in");
    await primary.sql("ALTER ROLE alice PASSWORD 'secret'");
    expect(await attempt(pgpool, "alice", "secret")).toBe("in");
    expect(await attempt(pgpool, "alice", "other")).toStartWith("28P01 ");
  });
});

test("a role that may not log in, or whose password has expired, is rejected immediately", async () => {
  await using own = new Scope();
  const pgpool = await start(own);
  expect(await attempt(pgpool, "bob", "secret")).toBe("in");
  for (const [change, back] of [
    ["NOLOGIN", "LOGIN"],
    ["VALID UNTIL '2001-01-01'", "VALID UNTIL 'infinity'"],
    ["PASSWORD NULL", "PASSWORD 'secret'"],
  ]) {
    await primary.sql(`ALTER ROLE bob ${change}`);
    expect([change, await attempt(pgpool, "bob", "secret")]).toEqual([change, wrong]);
    await primary.sql(`ALTER ROLE bob ${back}`);
    expect([back, await attempt(pgpool, "bob", "secret")]).toEqual([back, "in"]);
  }
  await pgpool.logged(/auth_query found no user "bob" with login permission/);
  await pgpool.logged(/user "bob" has no password, or one that has expired/);
});

test("a cached result is refreshed after a failure", async () => {
  await using own = new Scope();
  const pgpool = await start(own, {
    config: { auth_query_lifetime: "1h", connection_cache: false },
  });
  expect(await attempt(pgpool, "bob", "secret")).toBe("in");
  await primary.sql("ALTER ROLE bob PASSWORD 'other'");
  expect(await attempt(pgpool, "bob", "other")).toBe(wrong);
  expect(await attempt(pgpool, "bob", "other")).toBe("in");
  await primary.sql("ALTER ROLE bob PASSWORD 'secret'");
  // The old one is held against what is remembered, and then refused by the servers.
  expect(await attempt(pgpool, "bob", "other")).not.toBe("in");
  expect(await attempt(pgpool, "bob", "secret")).toBe("in");
});

test("a missing privilege is logged with a hint", async () => {
  await using own = new Scope();
  const pgpool = await start(own, { config: { auth_dbname: "test" } });
  expect(await attempt(pgpool, "alice", "secret")).toBe(wrong);
  await pgpool.logged(
    /auth_user "checker" could not look up the password of "alice" in database "test"/,
  );
  await pgpool.logged(/In database "test": GRANT SELECT \(rolname, rolpassword/);
  expect(pgpool.log()).not.toContain("SCRAM-SHA-256$");
});

test("a check before startup verifies the role's privileges", async () => {
  await using own = new Scope();
  const check = async (auth_dbname: string) => {
    const pgpool = await start(own, { startLater: true, config: { auth_dbname } });
    const { path } = pgpool.program;
    const { code, stdout, stderr } = await runCommand([
      ...([path, "check", "--connect", "-f", pgpool.configPath] as const),
    ]);
    return { code, output: stdout + stderr };
  };
  const good = await check("postgres");
  expect(good).toMatchObject({ code: 0 });
  expect(good.output).toContain("auth_query succeeded on backend 0");
  const bad = await check("test");
  expect(bad.code).not.toBe(0);
  expect(bad.output).toContain('In database "test": GRANT SELECT (rolname, rolpassword');
});

test("the auth query, user and database can be set per database", async () => {
  await using own = new Scope();
  await primary.sql(`CREATE FUNCTION public.password_of(name text, OUT text, OUT text)
    LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog
    AS 'SELECT rolname, rolpassword FROM pg_authid WHERE rolname = $1'`);
  const pools_file = `${own.makeDir("pools")}/pools.ini`;
  const entry = "auth_user=checker auth_query='SELECT * FROM password_of($1)' auth_dbname=test";
  writeFileSync(pools_file, `[databases]\ntest = ${entry}\n* =\n`);
  const pgpool = await start(own, { config: { auth_user: "", pools_file } });
  expect(await attempt(pgpool, "alice", "secret")).toBe("in");
  expect(await attempt(pgpool, "alice", "wrong")).toBe(wrong);
  expect(await attempt(pgpool, "alice", "secret", "postgres")).not.toBe("in");
});

test("a custom query uses the search path of its role, not that of the database", async () => {
  await using own = new Scope();
  const lookupIn = (schema: string, owner: string) => `
    CREATE SCHEMA ${schema} AUTHORIZATION ${owner};
    GRANT USAGE ON SCHEMA ${schema} TO PUBLIC;
    CREATE FUNCTION ${schema}.secret_of(text, OUT text, OUT text) LANGUAGE sql SECURITY DEFINER
      AS 'SELECT rolname, rolpassword FROM pg_catalog.pg_authid WHERE rolname = $1'`;
  await primary.createRole("finder", "secret");
  await primary.sql(`${lookupIn("finder", "bob")}; ${lookupIn("lookups", "postgres")}`);
  const config = {
    connection_cache: "off", // a cached connection would admit its user without a lookup
    auth_user: "finder",
    auth_dbname: "",
    auth_query: "SELECT * FROM secret_of($1)",
  };
  const pgpool = await start(own, { config });
  const attemptAfter = async (sql: string) => {
    await primary.sql(sql);
    const sessions =
      "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'finder'";
    await eventually(async () => (await primary.sql(sessions)).length === 0);
    return await attempt(pgpool, "alice", "secret");
  };
  expect(await attemptAfter("ALTER DATABASE test SET search_path = lookups")).toBe(wrong);
  await primary.sql("ALTER DATABASE test RESET search_path");
  expect(await attemptAfter("ALTER SCHEMA finder OWNER TO finder")).toBe("in");
  expect(await attemptAfter("ALTER ROLE finder SET search_path = ''")).toBe(wrong);
  expect(await attemptAfter("ALTER ROLE finder IN DATABASE test SET search_path = lookups")).toBe(
    "in",
  );
});

test("admin users are also authenticated with per-database settings", async () => {
  await using own = new Scope();
  const pgpool = await start(own, { config: { auth_dbname: "", admin_users: "alice" } });
  const client = { user: "alice", database: "pgbouncer" };
  const login = async (password: string) => {
    const operator = await RawClient.connect(pgpool.tcp);
    const { error } = await operator.login({ ...client, password });
    operator.destroy();
    return error?.C;
  };
  expect([await login("secret"), await login("wrong")]).toEqual([undefined, "28P01"]);
});

test("mismatched verifiers are reported with a hint, and a common verifier works", async () => {
  await using own = new Scope();
  const servers = [await Postgres.create(own), await Postgres.create(own)];
  for (const server of servers) {
    for (const user of ["alice", "checker"]) await server.createRole(user, "secret");
    await server.sql(grant, "postgres");
    await server.setHba(scram);
  }
  const pgpool = await start(own, {
    backends: servers,
    config: { backend_clustering_mode: "native_replication" },
  });
  const login = async (): Promise<ErrorFields | undefined> => {
    const client = await RawClient.connect(pgpool.tcp);
    const { error } = await client.login({ user: "alice", database: "test", password: "secret" });
    client.destroy();
    return error;
  };
  const error = await login();
  expect(error?.D).toContain(`differs from that of server 1 (127.0.0.1:${servers[1]?.port})`);
  expect(error?.H).toContain('ALTER ROLE "alice" PASSWORD');
  const verifier = await servers[0]?.value(
    "SELECT rolpassword FROM pg_authid WHERE rolname = 'alice'",
  );
  await servers[1]?.sql(`ALTER ROLE alice PASSWORD '${verifier}'`);
  expect(await login()).toBeUndefined();
  // A clear text makes them differ again, and what psql sends does not. Without a terminal it reads its input.
  const psql = ["setsid", "--wait", "psql", "-XAtwqc"] as const;
  const run = async (command: string, stdin: string) =>
    (await runCommand([...psql, command], { env: pgpool.env, stdin })).code;
  expect(await run("ALTER ROLE alice PASSWORD 'secret'", "")).toBe(0);
  expect((await login())?.H).toContain('\\password "alice" in psql through pgpool');
  expect(await run("\\password alice", "secret\nsecret\n")).toBe(0);
  expect(await login()).toBeUndefined();
}, 120_000);

describe("an unavailable primary", () => {
  const hba = ["host all postgres all trust", "host all all all scram-sha-256"];
  const unchecked = "57P03 password lookup is temporarily unavailable";

  test.each([
    ["by_rule", "session", { hba }],
    ["in_session", "session", {}],
    ["sharing", "transaction", {}],
  ])(
    "does not count as a wrong password or delay later logins: %s",
    async (role, pool_mode, rules) => {
      await using own = new Scope();
      await primary.createRole(role, "secret");
      await primary.sql(grant.replace("checker", role), "postgres");
      await primary.sql(`ALTER ROLE ${role} CONNECTION LIMIT 0`);
      const config = { pool_mode, auth_user: role, login_delay_after: 1 };
      const pgpool = await start(own, { ...rules, config });
      for (const user of ["alice", "nobody"])
        expect(await attempt(pgpool, user, "secret")).toBe(unchecked);
      expect(await pgpool.show("pool_login_delays")).toEqual([]);
      await primary.sql(`ALTER ROLE ${role} CONNECTION LIMIT -1`);
      expect(await attempt(pgpool, "alice", "secret")).toBe("in");
    },
  );

  test("is detached when it refuses the connection", async () => {
    await using own = new Scope();
    const lost = await MockPostgres.create(own);
    const pgpool = await start(own, {
      hba,
      backends: [lost, standby],
      config: {
        backend_clustering_mode: "raw",
        backend_flag0: "ALLOW_TO_FAILOVER",
        failover_on_backend_error: true,
      },
    });
    lost.close();
    expect(await attempt(pgpool, "alice", "secret")).toBe(unchecked);
    await eventually(
      () => attempt(pgpool, "alice", "secret"),
      (result) => result === "in",
    );
  });
});

test.each(["session", "transaction"])(
  "pool_mode = %s: a password replaced during a login is invalid for later clients",
  async (pool_mode) => {
    await using own = new Scope();
    const user = `slow_${pool_mode}`;
    await primary.createRole(user, "old");
    const pgpool = await start(own, { backends: [primary], config: { pool_mode } });
    // The server has read the old verifier when the client is asked.
    const client = await slowClient(pgpool, () => primary.sql(`ALTER ROLE ${user} PASSWORD 'new'`));
    expect((await client.login({ user, database: "test", password: "old" })).error).toBeUndefined();
    await client.terminate();
    await eventually(
      () => pgpool.show("pool_processes"),
      (rows) => rows.every(({ username }) => username !== user),
    );
    expect(await attempt(pgpool, user, "old")).toBe(wrong);
    expect(await attempt(pgpool, user, "new")).toBe("in");
  },
);

test.each(["session", "transaction"])(
  "pool_mode = %s: logins on a pooled connection do not each try to connect auth_user to a full server",
  async (pool_mode) => {
    await using own = new Scope();
    const role = `shut_out_${pool_mode}`;
    await primary.createRole(role, "secret");
    await primary.sql(grant.replace("checker", role), "postgres");
    const config = { pool_mode, auth_user: role, num_init_children: 1 };
    const pgpool = await start(own, { backends: [primary], config });
    expect(await attempt(pgpool, "alice", "secret")).toBe("in");
    await primary.sql(`ALTER ROLE ${role} CONNECTION LIMIT 0`);
    await primary.sql(
      `SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = '${role}'`,
    );
    // Logins that follow each other closely share a check, so each waits until the server has been idle.
    const busy = `SELECT count(*) FROM pg_stat_activity WHERE usename = 'alice'
      AND (state <> 'idle' OR state_change > clock_timestamp() - interval '20 ms')`;
    for (let round = 0; round < 5; round++) {
      await eventually(
        () => primary.value(busy),
        (count) => count === "0",
      );
      expect(await attempt(pgpool, "alice", "secret")).toBe("in");
    }
    const refusals = primary.log().split(`too many connections for role "${role}"`).length - 1;
    expect(refusals).toBeLessThan(3);
  },
);

describe.each([
  ["scram-sha-256", "scram-sha-256"],
  ["md5", "scram-sha-256"],
  ["scram-sha-256", "md5"],
])("a password changed from %s to %s during authentication", (before, after) => {
  const user = `${before}_${after}`.replaceAll("-", "");
  const login = { user, database: "test", password: "old" };
  const md5 = ["host all postgres all trust", "host all all all md5"];
  const store = (method: string, password: string) =>
    primary.sql(`SET password_encryption = '${method}'; ALTER ROLE ${user} PASSWORD '${password}'`);

  beforeAll(async () => {
    await primary.createRole(user, "old");
    await primary.setHba(md5);
  });
  afterAll(() => primary.setHba(scram));

  test.each(["session", "transaction"])(
    "is a wrong password: pool_mode = %s",
    async (pool_mode) => {
      await using own = new Scope();
      await store(before, "old");
      const pgpool = await start(own, { backends: [primary], hba: md5, config: { pool_mode } });
      const client = await slowClient(pgpool, () => store(after, "new"));
      const { error } = await client.login(login);
      client.destroy();
      expect(error?.C).toBe("28P01");
      expect(await attempt(pgpool, user, "new")).toBe("in");
    },
  );

  test("is a wrong password when the greeting needs another shared connection", async () => {
    await using own = new Scope();
    await store(before, "old");
    const pgpool = await start(own, { backends: [primary], config: { pool_mode: "transaction" } });
    const holder = await RawClient.login(pgpool.tcp, login);
    const client = await slowClient(pgpool, async () => {
      await holder.rows("BEGIN; SELECT 1");
      await store(after, "new");
    });
    const { error } = await client.login({ ...login, parameters: { DateStyle: "German" } });
    client.destroy();
    holder.destroy();
    expect(error?.C).toBe("28P01");
  });
});

test.each(["session", "transaction"])(
  "pool_mode = %s: a slow auth_query does not allow the old password on a pooled connection",
  async (pool_mode) => {
    await using own = new Scope();
    const user = `kept_${pool_mode}`;
    await primary.createRole(user, "old");
    const auth_query = "SELECT rolname, rolpassword FROM pg_authid, pg_sleep(2) WHERE rolname = $1";
    const config = { pool_mode, auth_query, num_init_children: 1 };
    const pgpool = await start(own, { backends: [primary], config });
    const first = await slowClient(pgpool, () => primary.sql(`ALTER ROLE ${user} PASSWORD 'new'`));
    expect((await first.login({ user, database: "test", password: "old" })).error).toBeUndefined();
    await first.terminate();
    await eventually(
      () => pgpool.show("pool_processes"),
      (rows) => rows.every(({ username }) => username !== user),
    );
    expect(await attempt(pgpool, user, "old")).toBe(wrong);
    expect(await attempt(pgpool, user, "new")).toBe("in");
  },
);
