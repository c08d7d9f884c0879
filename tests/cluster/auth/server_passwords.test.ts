/** Server passwords from a file or a command, and clients' tokens. Token services are local stand-ins. */
import { afterAll, beforeAll, expect } from "bun:test";
import { readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import {
  eventually,
  freePort,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  serverPid,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("dist/pgpool", "postgres (system)", "psql");
const BACKEND_PID = `SELECT ${serverPid}`;
let scope: Scope;
let server: Postgres;

/** Accepts every LDAP bind whose password contains "token-". */
const ldap = createServer((socket) => {
  socket.on("error", () => {});
  socket.once("data", (bind) => {
    const result = bind.includes("token-") ? 0 : 49;
    socket.end(Uint8Array.of(48, 12, 2, 1, 1, 97, 7, 10, 1, result, 4, 0, 4, 0));
  });
});

beforeAll(async () => {
  scope = new Scope();
  const port = await freePort();
  ldap.listen(port, "127.0.0.1");
  server = await Postgres.create(scope);
  await server.createRole("iam", "unused");
  await server.setHba([
    "host all postgres all trust",
    `host all iam all ldap ldapserver=127.0.0.1 ldapport=${port} ldapprefix="cn="`,
    "host all all all scram-sha-256",
  ]);
}, 300_000);

afterAll(() => {
  ldap.close();
  return scope.close();
});

/** Waits for the reset or inspection that follows a client's last statement. */
async function untilReleased(pgpool: Pgpool): Promise<void> {
  const login = { user: "postgres", database: "test", password: "monitor" };
  await RawClient.session(pgpool.tcp, login, async (monitor) => {
    await eventually(
      () => monitor.rows("SHOW pool_server_pools"),
      (pools) => pools.every(({ in_use }) => in_use === "0"),
    );
    // In session mode the monitor holds a slot itself.
    await eventually(
      () => monitor.rows("SHOW pool_processes"),
      (slots) => slots.filter(({ status }) => status !== "Wait for connection").length <= 1,
    );
  });
}

async function start(user: string, options: Partial<PgpoolOptions>) {
  const pgpool = await Pgpool.create(scope, {
    backends: [server],
    passwd: [`${user}:TEXTclient`, "postgres:TEXTmonitor"],
    ...options,
  });
  const query = async ({
    password = "client",
    database = "test",
    sql = "SELECT current_user",
  } = {}) => {
    const { stdout, stderr } = await runCommand(["psql", "-XAtwc", sql], {
      env: {
        PGHOST: pgpool.host,
        PGPORT: String(pgpool.port),
        PGDATABASE: database,
        PGUSER: user,
        PGPASSWORD: password,
      },
    });
    return (stdout || stderr).trim();
  };
  /** Returns once the connection is reusable, since the next login would otherwise open another. */
  const backendPid = async () => {
    const pid = await query({ sql: BACKEND_PID });
    await untilReleased(pgpool);
    return pid;
  };
  return { pgpool, query, backendPid };
}

function writeSecret(name: string, text: string): string {
  const path = `${scope.dir}/${name}`;
  writeFileSync(path, text, { mode: 0o600 });
  scope.chownToOwner(path);
  return path;
}

for (const pool_mode of ["session", "transaction"]) {
  test(`${pool_mode} mode: a password file is rotated, and admits no client by itself`, async () => {
    const user = `file_${pool_mode}`;
    await server.createRole(user, "secret-1");
    const write = (password: string) =>
      writeSecret(user, `other:*:*:*:wrong\n${server.host}:${server.port}:*:${user}:${password}\n`);
    const { pgpool, query, backendPid } = await start(user, {
      hba: ["host all all all trust"],
      config: { pool_mode, backend_password_file: write("secret-1") },
    });
    expect(await query({ password: "" })).toContain("no password supplied");
    const pid = await backendPid();
    expect(pid).toMatch(/^\d+$/);
    expect(await query({ password: "" })).toContain("no password supplied");
    expect(await query({ password: "secret-1" })).toContain("authentication failed");

    // Each database needs a new server connection.
    write("secret-2");
    expect(await query({ database: "postgres" })).toBe(user);
    expect(await backendPid()).toBe(pid);
    await server.sql(`ALTER ROLE ${user} PASSWORD 'secret-2'`);
    writeSecret(user, "secret-3");
    expect(await query({ database: "template1" })).toBe(user);
    await pgpool.logged(/backend_password_file .* line 1 is not host:port/);
    expect(pgpool.log()).not.toMatch(/secret-\d/);
  });

  test(`${pool_mode} mode: pooled connections outlast a rotation, but not a revocation`, async () => {
    const user = `pooled_${pool_mode}`;
    await server.createRole(user, "secret-1");
    const write = (password: string) => writeSecret(user, `*:*:*:${user}:${password}\n`);
    const { query, backendPid } = await start(user, {
      config: { pool_mode, backend_password_file: write("secret-1") },
    });
    const pid = await backendPid();
    expect(pid).toMatch(/^\d+$/);
    await server.sql(`ALTER ROLE ${user} PASSWORD 'secret-2'`);
    expect(await backendPid()).toBe(pid);
    write("secret-2");
    await server.sql(`ALTER ROLE ${user} NOLOGIN`);
    await eventually(async () => (await query()).includes("FATAL"));
    expect(await query()).toContain("not permitted to log in");
  });

  test(`${pool_mode} mode: clients bring different tokens`, async () => {
    const { query } = await start("iam", {
      passwd: [],
      config: { pool_mode, allow_clear_text_frontend_auth: true },
    });
    const pid = await query({ password: "token-1", sql: BACKEND_PID });
    expect(await query({ password: "token-2" })).toBe("iam");
    expect(await query({ password: "other" })).toContain("authentication failed");
    expect(await server.value(`SELECT count(*) FROM pg_stat_activity WHERE pid = ${pid}`)).toBe(
      "1",
    );
  });
}

test("a line for backend_sslhostname matches, and the accepted password outlasts wrong ones", async () => {
  await server.createRole("typo", "secret-1");
  const write = (password: string) => writeSecret("typo", `db.invalid:*:*:typo:${password}\n`);
  const { pgpool, query } = await start("typo", {
    config: {
      connection_cache: false,
      backend_sslmode: "prefer",
      backend_sslhostname0: "db.invalid",
      backend_password_file: write("secret-1"),
    },
  });
  for (const password of ["secret-1", "sec", "secret-2"]) {
    write(password);
    expect(await query()).toBe("typo");
  }
  await pgpool.logged(/rejected user "typo" with the password from backend_password_file/);
  expect(pgpool.log()).not.toMatch(/secret-\d/);

  const failedLogins = () => server.log().split('authentication failed for user "typo"').length;
  const before = failedLogins();
  expect([await query(), await query()]).toEqual(["typo", "typo"]);
  expect(failedLogins()).toBe(before);
  await server.sql("ALTER ROLE typo PASSWORD 'secret-2'");
  expect(await query()).toBe("typo");
});

test("an existing pool uses a password file that a reload enables", async () => {
  await server.createRole("late", "client");
  const { pgpool, query, backendPid } = await start("late", {
    config: { pool_mode: "transaction" },
  });
  const before = await backendPid();
  pgpool.reload({ backend_password_file: writeSecret("late", "*:*:*:late:client\n") });
  await eventually(async () => (await backendPid()) !== before);
  await server.sql("ALTER ROLE late PASSWORD 'secret-1'");
  expect(await query()).toBe("late");
});

test("a command's output is cached, renewed, and kept when the command fails", async () => {
  await server.createRole("vault", "secret-1");
  const path = writeSecret("vault", "secret-1\n");
  const runs = writeSecret("runs", "");
  const { pgpool, query } = await start("vault", {
    config: {
      pool_mode: "session",
      connection_cache: false,
      backend_password_command: `echo run >> ${runs}; echo secret-0 >&2; cat ${scope.dir}/$PGUSER`,
    },
  });
  expect([await query(), await query()]).toEqual(["vault", "vault"]);
  expect(readFileSync(runs, "utf8")).toBe("run\n");
  writeSecret("vault", "secret-2\n");
  await server.sql("ALTER ROLE vault PASSWORD 'secret-2'");
  expect(await query()).toBe("vault");

  rmSync(path);
  pgpool.reload({ backend_password_refresh_interval: 1 });
  await eventually(async () => (await query()) && pgpool.log().includes("failed with exit code 1"));
  expect(await query()).toBe("vault");
  expect(pgpool.log()).not.toMatch(/secret-\d/);
});

test("a command that outlasts the health check does not detach the server", async () => {
  const { pgpool, query } = await start("iam", {
    config: {
      backend_flag0: "ALLOW_TO_FAILOVER",
      backend_password_command: "sleep 20",
      backend_password_command_timeout: 7,
      health_check_user: "iam",
      health_check_password: "",
      health_check_period: 1,
      health_check_timeout: 5,
      health_check_max_retries: 0,
    },
  });
  await pgpool.logged(/backend_password_command is still running/, 30_000);
  expect(await query()).toContain("timed out after 7 seconds");
  expect(pgpool.status()).not.toContain("down");
});
