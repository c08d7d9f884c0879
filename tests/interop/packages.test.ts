/** Installs and starts the npm package, the Debian packages and the tarballs as a user would. */
import { expect } from "bun:test";
import { mkdirSync, readdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { licenseFiles } from "../../cmd/setup/license_files.ts";
import { productVersion } from "../../core/base/version.ts";
import {
  type CommandResult,
  mustRun,
  Pgpool,
  Postgres,
  repositoryRoot,
  runCommand,
  Scope,
  serverCertificate,
  superuser,
  testNeeding,
} from "../cluster/harness/harness.ts";
import { baselineJitOnly, emulateArm64 } from "../cluster/harness/qemu.ts";
import { workersOf } from "../cluster/harness/worker_processes.ts";

const npmTest = await testNeeding("postgres", "git");
const debianTest = await testNeeding("postgres", "dist/pgpool", "dpkg-deb");
const arm64Test = await testNeeding(
  "postgres",
  "dist/pgpool",
  "dpkg-deb",
  "openssl",
  "qemu-user-static and libc6-arm64-cross",
);

// npm reads its registry from the environment or ~/.npmrc.
const env = { ...process.env } as Record<string, string>;

/** Installs globally with the prefix `dir`, and returns the directory of the programs. */
async function installByNpm(dir: string, ...what: readonly string[]): Promise<string> {
  const argv = ["npm", "install", "--global", "--silent", "--prefix", dir, ...what] as const;
  await mustRun(argv, { env, deadlineMs: 280_000 });
  return join(dir, "bin");
}

/** An environment with Node but no Bun. `npm test` puts Bun on the PATH, which would hide a bug. */
async function withoutBun(scope: Scope): Promise<{ readonly PATH: string }> {
  const dir = scope.makeDir("path");
  symlinkSync(
    (await mustRun(["node", "-p", "process.execPath"], { env })).trim(),
    join(dir, "node"),
  );
  return { PATH: dir };
}

function expectNotices(dir: string): void {
  const text = readFileSync(join(dir, "THIRD_PARTY_NOTICES"), "utf8");
  expect(text === licenseFiles.THIRD_PARTY_NOTICES, dir).toBe(true);
}

/** Runs a query through the installed server, and runs the Pgpool-II tool names. */
async function expectWorkingInstallation(bin: string): Promise<void> {
  await using scope = new Scope();
  const bare = await withoutBun(scope);
  const program = { kind: "ours", path: join(bin, "pgpool") } as const;
  const server = await Postgres.create(scope);
  const pgpool = await Pgpool.create(scope, { program, backends: [server], env: bare });
  await pgpool.untilServing();
  expect(await pgpool.sql("SELECT 42 AS answer")).toEqual([{ answer: "42" }]);
  expect(await pgpool.stop()).toBe("exit 0");
  const run = (name: string, word: string): Promise<CommandResult> =>
    runCommand([join(bin, name), word], { env: bare });
  expect((await run("pgpool", "--version")).stderr).toContain("pgpool 0.");
  expect((await run("pg_md5", "secret")).stdout.trim()).toBe("5ebe2294ecd0e0f08eab7690d2a6ee69");
  const info = await run("pcp_node_info", "--version");
  expect(info.stdout + info.stderr).toContain("pcp_node_info");

  // An application's files in the current directory have no effect.
  const cwd = scope.makeDir("application");
  writeFileSync(join(cwd, ".env"), "PGPOOL_PARAMS_PORT=from_application\n");
  writeFileSync(join(cwd, "bunfig.toml"), 'preload = ["./from_application.ts"]\n');
  writeFileSync(join(cwd, "pgpool.conf"), "port = from_file\n");
  const checked = await runCommand([program.path, "check", "-f", "pgpool.conf"], {
    cwd,
    env: bare,
  });
  expect(checked.stdout + checked.stderr).toContain("from_file");
  expect(checked.stdout + checked.stderr).not.toContain("from_application");
}

npmTest(
  "npm install --global of a packed tarball installs pgpool and the Pgpool-II tool names",
  async () => {
    await using scope = new Scope();
    const dir = scope.makeDir("npm");
    await mustRun(["npm", "pack", repositoryRoot, "--silent", "--pack-destination", dir], { env });
    const tarball = readdirSync(dir).find((name) => name.endsWith(".tgz")) ?? "";
    const bin = await installByNpm(dir, join(dir, tarball));
    await expectWorkingInstallation(bin);

    // pgpool_setup needs a binary, which the package does not contain.
    const cwd = scope.makeDir("setup");
    await mustRun([join(bin, "pgpool_setup"), "--no-clusters"], { cwd, deadlineMs: 120_000 });
    expect(await mustRun([join(cwd, "bin/pgpool"), "version"])).toContain("pgpool 0.");
    const prefix = scope.makeDir("prefix");
    await mustRun([join(cwd, "bin/pgpool"), "install", "--prefix", prefix]);
    expectNotices(join(prefix, "share/doc/pgpool"));
  },
  300_000,
);

npmTest(
  "npm install --global of a Git URL works without install scripts",
  async () => {
    await using scope = new Scope();
    // npm cannot clone a shallow CI checkout, so create a repository from this commit's files.
    const checkout = join(scope.dir, "checkout"); // git requires that we own it
    mkdirSync(checkout);
    const git = (...words: readonly string[]) =>
      mustRun(["git", "-C", checkout, "-c", "core.compression=0", ...words], { env });
    const files = join(scope.dir, "files.tar");
    await mustRun(["git", "-C", repositoryRoot, "archive", "-o", files, "HEAD"], { env });
    await mustRun(["tar", "-xf", files, "-C", checkout]);
    await git("init", "--quiet", "--initial-branch=main");
    await git("add", "--all");
    const author = ["-c", "user.name=test", "-c", "user.email=test@localhost"];
    await git(...author, "commit", "--quiet", "--message", "All files");
    const address = `git+file://${checkout}`;
    // Without its install script, Bun's executable is in a different place.
    const flags = ["--install-links", "--ignore-scripts"];
    await expectWorkingInstallation(await installByNpm(scope.makeDir("npm"), ...flags, address));
  },
  300_000,
);

/** Debian's Pgpool-II in the dpkg database. Our package must install beside it. */
const installedPgpool2 = `Package: pgpool2
Status: install ok installed
Version: 4.3.5-1
Architecture: all
Conflicts: pgpool
Replaces: pgpool
`;

const dist = join(repositoryRoot, "dist");
const tarballOf = (arch: string) => `pgpool-${productVersion}-linux-${arch}.tar.gz`;
const debOf = (arch: string) => `pgpool-ts_${productVersion}_${arch}.deb`;
const packageScript = [process.execPath, join(repositoryRoot, "cmd/package.ts")] as const;

let packaging: Promise<string> | undefined;

/** Builds the packages once for all tests. */
function buildPackages(): Promise<string> {
  packaging ??= mustRun([...packageScript, "--all"], {
    // The fastest compression level produces the same format.
    env: { ...env, DPKG_DEB_COMPRESSOR_LEVEL: "1", GZIP: "-1" },
    deadlineMs: 280_000,
  });
  return packaging;
}

async function unpackTarball(scope: Scope, arch: string): Promise<string> {
  const dir = scope.makeDir("release");
  await mustRun(["tar", "-xzf", join(dist, tarballOf(arch)), "-C", dir, "--strip-components=1"]);
  return dir;
}

debianTest(
  "SHA256SUMS covers a tarball and a Debian package for each architecture",
  async () => {
    await buildPackages();
    const checked = await mustRun(["sha256sum", "--check", "SHA256SUMS"], { cwd: dist });
    const files = ["amd64", "arm64"].flatMap((arch) => [tarballOf(arch), debOf(arch)]);
    expect(checked).toBe(files.map((file) => `${file}: OK\n`).join(""));

    const rejected = await runCommand([...packageScript, "riscv64"]);
    expect(rejected.stderr).toContain('unknown architecture "riscv64"');
    expect(rejected.code).toBe(1);
  },
  300_000,
);

debianTest(
  "the Debian package and the tarball each contain a complete installation",
  async () => {
    await using scope = new Scope();
    await buildPackages();
    const arch = process.arch === "x64" ? "amd64" : process.arch;
    const deb = join(dist, debOf(arch));
    const machine = scope.makeDir("machine");
    const database = join(machine, "var/lib/dpkg");
    mkdirSync(database, { recursive: true });
    writeFileSync(join(database, "status"), installedPgpool2);
    const options = [`--root=${machine}`, "--log=/dev/null", "--force-not-root,bad-path,unsafe-io"];
    await mustRun(["dpkg", ...options, "--unpack", deb], { deadlineMs: 60_000 });
    const status = await mustRun(["dpkg-query", `--admindir=${database}`, "--status", "pgpool2"]);
    expect(status).toContain("install ok installed");
    await expectWorkingInstallation(join(machine, "opt/pgpool/bin"));
    const completion = join(machine, "usr/share/bash-completion/completions/pgpool");
    await mustRun(["bash", "-n", completion]);
    const folder = await unpackTarball(scope, arch);
    await expectWorkingInstallation(join(folder, "bin"));
    expect(readFileSync(join(folder, "LICENSE"), "utf8")).toContain("Permission to use");
    expectNotices(join(folder, "share/doc/pgpool"));
    expectNotices(join(machine, "opt/pgpool/share/doc/pgpool"));
    expectNotices(join(machine, "usr/share/doc/pgpool-ts"));
    expect(readFileSync(join(folder, "share/pgpool.service"), "utf8")).toContain("ExecStart=");
    for (const prefix of [folder, join(machine, "opt/pgpool")]) {
      const dropIn = readFileSync(join(prefix, "share/postgresql_rejoin.conf"), "utf8");
      expect(dropIn).toContain("ExecStartPre=/opt/pgpool/bin/pgpool rejoin");
    }
  },
  300_000,
);

arm64Test(
  "the arm64 executable serves pgbench with TLS and two workers",
  async () => {
    await using scope = new Scope();
    await buildPackages();
    const executable = join(await unpackTarball(scope, "arm64"), "bin/pgpool");
    const deb = join(dist, debOf("arm64"));
    const debRoot = scope.makeDir("deb");
    await mustRun(["dpkg-deb", "--extract", deb, debRoot]);
    await mustRun(["cmp", executable, join(debRoot, "opt/pgpool/bin/pgpool")]);
    expect(await mustRun(["dpkg-deb", "--field", deb, "Architecture"])).toBe("arm64\n");

    const { key, cert } = await serverCertificate(scope);
    const server = await Postgres.create(scope, {
      settings: { ssl: "on", ssl_key_file: key, ssl_cert_file: cert },
    });
    const pgbench = server.program("pgbench");
    const direct = ["-h", server.host, "-p", String(server.port), "-U", superuser, "test"];
    await mustRun([pgbench, "--initialize", ...direct]);
    const pgpool = await Pgpool.create(scope, {
      program: emulateArm64(scope, executable),
      backends: [server],
      config: {
        workers: 2,
        pool_mode: "transaction",
        ssl: true,
        ssl_key: key,
        ssl_cert: cert,
        backend_sslmode: "require",
        connect_timeout: 0,
        authentication_timeout: 0,
      },
      env: baselineJitOnly,
      startLater: true,
    });
    // Under emulation, startup can exceed the default deadline.
    const isServing = async () => (await pgpool.sql("SELECT 1")).length === 1;
    await pgpool.launch().untilReady(isServing, 150_000);

    const output = await mustRun([pgbench, "-n", "-M", "prepared", "-c", "4", "-t", "25"], {
      env: { ...pgpool.env, PGSSLMODE: "require" },
      deadlineMs: 120_000,
    });
    expect(output).toContain("actually processed: 100/100");
    expect(await server.value("SELECT count(*) FROM pgbench_history")).toBe("100");

    // pgpool would fall back to one process if the epoll transport failed to load.
    const workers = workersOf(pgpool);
    expect(workers).toHaveLength(2);
    expect(await pgpool.stop()).toBe("exit 0");
  },
  600_000,
);
