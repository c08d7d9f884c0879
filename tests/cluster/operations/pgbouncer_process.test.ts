/** The executable under the name pgbouncer: its command line, user, pidfile, log and port. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { chmodSync, existsSync, mkdirSync, readFileSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { isAlive } from "../../../cmd/cli/pid_file.ts";
import { serverCertificate } from "../harness/certificate.ts";
import {
  eventually,
  freePort,
  RawClient,
  repositoryRoot,
  runCommand,
  Scope,
  startupPacket,
  testNeeding,
} from "../harness/harness.ts";

const rootTest = await testNeeding("root");
const pythonTest = await testNeeding("python3");
const initTest = await testNeeding("root", "pgbouncer");
const scope = new Scope();
const prefix = scope.makeDir("prefix");
const link = join(prefix, "sbin/pgbouncer");
const read = (...path: string[]) => readFileSync(join(...path), "utf8");

beforeAll(async () => {
  const install = [join(repositoryRoot, "dist/pgpool"), "install", "--prefix", prefix] as const;
  expect((await runCommand(install)).code).toBe(0);
  expect(existsSync(link)).toBe(false);
  expect((await runCommand([...install, "--pgbouncer"])).code).toBe(0);
}, 60_000);
afterAll(() => scope.close());

let instanceCount = 0;

function instance(port: number, general = "") {
  const dir = scope.makeDir(`instance-${instanceCount++}`);
  const ini = join(dir, "pgbouncer.ini");
  writeFileSync(join(dir, "users"), '"admin" ""\n');
  writeFileSync(
    ini,
    `[databases]
    app = host=${dir}/no-server
    [pgbouncer]
    listen_addr = 127.0.0.1
    listen_port = ${port}
    unix_socket_dir = ${dir}
    pidfile = ${dir}/pgbouncer.pid
    logfile = ${dir}/pgbouncer.log
    pool_mode = transaction
    auth_type = trust
    auth_file = ${dir}/users
    admin_users = admin
    ${general}\n`,
  );
  const setting = async (name: string) => {
    const login = { user: "admin", database: "pgbouncer" };
    const rows = await RawClient.session({ host: "127.0.0.1", port }, login, (client) =>
      client.rows("SHOW CONFIG"),
    );
    return rows.map(Object.values).find(([key]) => key === name)?.[1];
  };
  const start = async (own: Scope, args: readonly string[] = [], env = {}) => {
    const logPath = join(dir, "output");
    const child = own.start({ name: "pgbouncer", argv: [link, ...args, ini], env, logPath });
    await child.untilReady(async () => (await setting("unix_socket_dir")) === dir);
    return child;
  };
  return { dir, ini, setting, start, pid: () => Number(read(dir, "pgbouncer.pid")) };
}

test("-V prints a PgBouncer version, and failures exit with 1", async () => {
  expect((await runCommand([link, "-V"])).stdout).toMatch(/^PgBouncer 1\.25\.\d+ \(pgpool /);
  for (const [args, message] of [
    [[], "no configuration file specified"],
    [["-R", "a.ini"], "-R is not supported"],
    [[join(prefix, "missing.ini")], "could not open configuration file"],
    [[join(prefix, "etc/pgpool.conf.sample")], "has no [pgbouncer] section"],
    [["-d", instance(await freePort(), "pidfile =").ini], "requires a pid file"],
  ] as const) {
    const result = await runCommand([link, ...args]);
    expect(result.stderr).not.toContain("Use -f");
    expect(result).toMatchObject({ code: 1, stderr: expect.stringContaining(message) });
  }
}, 60_000);

test.each([
  ["logfile and stderr", [], "", ["output", "pgbouncer.log"]],
  ["logfile alone with -q", ["-q"], "", ["pgbouncer.log"]],
  ["/dev/stdout even with -q", ["-q"], "logfile = /dev/stdout", ["output"]],
])(
  "logs to %s",
  async (_, args, general, expected) => {
    await using own = new Scope();
    const { dir, start } = instance(await freePort(), general);
    await start(own, args);
    const hasLog = (name: string) =>
      existsSync(join(dir, name)) && read(dir, name).includes("successfully started");
    expect(["output", "pgbouncer.log"].filter(hasLog)).toEqual(expected);
  },
  60_000,
);

test.each(["kernel", "bun", "node"])(
  "so_reuseport shares the port with transport = %s",
  async (transport) => {
    await using own = new Scope();
    const port = await freePort();
    const [first, second] = [
      instance(port, "so_reuseport = 1"),
      instance(port, "so_reuseport = 1"),
    ];
    for (const { start } of [first, second])
      await start(own, [], { PGPOOL_PARAMS_TRANSPORT: transport });
    await eventually(async () => (await first.setting("unix_socket_dir")) === first.dir);
    expect((await runCommand([link, instance(port).ini])).code).toBe(1);
  },
  60_000,
);

pythonTest(
  "socket activation works, a reload is reported, and only the new process accepts after an upgrade",
  async () => {
    await using own = new Scope();
    const [configuredPort, port] = [await freePort(), await freePort()];
    const { dir, ini, pid } = instance(configuredPort);
    // Does what systemd does for a socket unit and a service with Type=notify-reload.
    const script = `import os, socket, time
notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
notify.bind("${dir}/notify")
listener = socket.create_server(("127.0.0.1", ${port}))
if os.fork() == 0:
    os.dup2(listener.fileno(), 3)
    env = dict(os.environ, LISTEN_FDS="1", LISTEN_PID=str(os.getpid()), NOTIFY_SOCKET="${dir}/notify")
    os.execve("${link}", ["pgbouncer", "${ini}"], env)
print("began", time.monotonic_ns() // 1000, flush=True)
while True: print(notify.recv(100).decode(), flush=True)`;
    const logPath = join(dir, "output");
    const manager = own.start({ name: "systemd", argv: ["python3", "-c", script], logPath });
    const pgpool = (...args: string[]) =>
      runCommand([join(prefix, "bin/pgpool"), ...args, "-f", ini]);
    own.defer(async () => void (await pgpool("-mi", "stop")));
    const login = { user: "admin", database: "pgbouncer" };
    const address = { host: "127.0.0.1", port };
    const query = (sql = "SHOW VERSION") =>
      RawClient.session(address, login, (client) => client.rows(sql));
    await eventually(() => manager.log().includes("READY=1"));
    expect(await query()).toHaveLength(1);

    process.kill(pid(), "SIGHUP");
    const reloaded = /RELOADING=1\nMONOTONIC_USEC=(\d+)\n.*READY=1/s;
    await eventually(() => reloaded.test(manager.log()));
    const timeOf = (pattern: RegExp) => Number(pattern.exec(manager.log())?.[1]);
    expect(timeOf(reloaded)).toBeGreaterThan(timeOf(/began (\d+)/));

    // A pending login keeps the old process running. That process would reject SET.
    const oldPid = pid();
    const pending = await RawClient.connect(address);
    own.defer(() => pending.destroy());
    expect(await pgpool("upgrade")).toMatchObject({ code: 0 });
    for (let size = 1; size <= 40; size++) await query(`SET default_pool_size = ${size}`);
    expect(isAlive(oldPid)).toBe(true);
    pending.destroy();
    await eventually(() => !isAlive(oldPid));
    expect(await query()).toHaveLength(1);
    expect(existsSync(join(dir, `.s.PGSQL.${configuredPort}`))).toBe(false);

    writeFileSync(ini, `logfile = ${dir}/users/log\n`, { flag: "a" });
    expect((await pgpool("upgrade")).stderr).toContain("could not open log file");
    expect(await query()).toHaveLength(1);
  },
  60_000,
);

rootTest(
  "root switches to user, which -u overrides",
  async () => {
    await using own = new Scope();
    const { dir, ini, start, setting } = instance(await freePort(), "user = no_such_user");
    expect((await runCommand([link, ini])).stderr).toContain('switch to user "no_such_user"');
    writeFileSync(join(dir, "pgbouncer.log"), "", { mode: 0o600 }); // left by a start as root
    const { pid } = await start(own, ["-u", scope.owner.name], { PGPOOL_PARAMS_WORKERS: "2" });
    const { uid, gid } = statSync(dir);
    const status = read(`/proc/${pid}/status`);
    expect(status).toContain(`Uid:${`\t${uid}`.repeat(4)}\nGid:${`\t${gid}`.repeat(4)}\n`);
    expect(status).toContain(`Groups:\t${gid} \n`);
    expect(read(dir, "pgbouncer.pid")).toBe(`${pid}\n`);
    expect(statSync(join(dir, "pgbouncer.log")).uid).toBe(uid);
    expect([await setting("user"), await setting("conffile")]).toEqual([scope.owner.name, ini]);
  },
  60_000,
);

rootTest(
  "root-only TLS files serve workers and survive a reload, but a root-only auth_file is an error",
  async () => {
    await using own = new Scope();
    const user = scope.owner.name;
    const port = await freePort();
    const { dir, ini, start } = instance(port, `user = ${user}\nclient_tls_sslmode = allow`);
    const [key, cert] = [join(dir, "private/key"), join(dir, "cert")];
    const source = await serverCertificate(own);
    mkdirSync(join(dir, "private"), { mode: 0o700 });
    writeFileSync(key, read(source.key), { mode: 0o600 });
    writeFileSync(cert, read(source.cert), { mode: 0o600 });
    writeFileSync(ini, `client_tls_key_file = ${key}\nclient_tls_cert_file = ${cert}\n`, {
      flag: "a",
    });
    const remedy = (path: string) => `pgpool runs as ${user}: chown ${user} ${path}`;

    const users = join(dir, "users");
    chmodSync(users, 0o600);
    expect((await runCommand([link, ini])).stderr).toContain(remedy(users));
    chmodSync(users, 0o644);

    await start(own, [], { PGPOOL_PARAMS_WORKERS: "2" });
    const overTls = async (sql: string) => {
      const client = await RawClient.connect({ host: "127.0.0.1", port });
      expect(await client.requestTls()).toBe("S");
      await client.login({ user: "admin", database: "pgbouncer" });
      return await client.during(() => client.rows(sql));
    };
    await overTls("RELOAD");
    expect(read(dir, "pgbouncer.log")).not.toContain("one process serves all clients");
    expect(read(dir, "pgbouncer.log")).toContain(`"${key}" was read as root`);
    writeFileSync(cert, "\n", { flag: "a" });
    await expect(overTls("RELOAD")).rejects.toThrow("reload failed");
    expect(await overTls("SHOW CLIENTS")).toContainEqual(
      expect.objectContaining({ tls: "TLSv1.3", local_addr: "127.0.0.1" }),
    );
  },
  60_000,
);

test("client_login_timeout applies to the console until authentication", async () => {
  await using own = new Scope();
  const target = { host: "127.0.0.1", port: await freePort() };
  const { dir, ini, start } = instance(target.port);
  await start(own);
  const login = { user: "admin", database: "pgbouncer" };
  await RawClient.session(target, login, async (admin) => {
    writeFileSync(join(dir, "users"), '"admin" "secret"\n');
    writeFileSync(ini, "auth_type = md5\nclient_login_timeout = 1\n", { flag: "a" });
    await admin.rows("RELOAD");
    const silent = await RawClient.connect(target);
    silent.send(startupPacket(login));
    expect((await silent.closed()).at(-1)?.body.toString()).toContain("client_login_timeout");
    expect(await admin.rows("SHOW VERSION")).toHaveLength(1);
  });
}, 60_000);

initTest(
  "Debian's init script starts, reloads and stops it, also after an upgrade",
  async () => {
    const { dir, ini, pid, setting } = instance(await freePort());
    const [script, defaults] = [join(dir, "init"), join(dir, "defaults")];
    writeFileSync(
      script,
      read("/etc/init.d/pgbouncer").replaceAll("/etc/default/pgbouncer", defaults),
    );
    writeFileSync(
      defaults,
      `DAEMON=${link} PIDDIR=${dir} PIDFILE=${dir}/pgbouncer.pid OPTS='-d ${ini}' RUNASUSER=${scope.owner.name}`,
    );
    // Root needs CAP_SYS_PTRACE to match another user's executable, and containers lack it.
    const run = async (action: string) => {
      const options = {
        env: { SYSTEMCTL_SKIP_REDIRECT: "1" },
        ...(action !== "start" && { owner: scope.owner }),
      };
      return (await runCommand(["/bin/sh", script, action], options)).code;
    };
    expect(await run("start")).toBe(0);
    let running = pid();
    try {
      expect(await run("status")).toBe(0);
      writeFileSync(ini, "default_pool_size = 7\n", { flag: "a" });
      expect(await run("reload")).toBe(0);
      await eventually(async () => (await setting("default_pool_size")) === "7");

      const upgrade = await runCommand([join(prefix, "bin/pgpool"), "upgrade", "-f", ini]);
      expect(upgrade).toMatchObject({ code: 0 });
      running = pid();
      expect(read(`/proc/${running}/comm`)).toBe("pgbouncer\n");
      expect(await run("stop")).toBe(0);
      await eventually(() => !isAlive(running));
      expect(existsSync(join(dir, "pgbouncer.pid"))).toBe(false);
    } finally {
      if (isAlive(running)) process.kill(running, "SIGKILL");
    }
  },
  120_000,
);
