/** Runs the shell examples of the manual, with hosts and ports replaced by those of test servers. */
import { expect } from "bun:test";
import { copyFileSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { commands, reasonOf } from "../../docs/commands.ts";
import { locationOf, pages } from "../../docs/manual.ts";
import {
  eventually,
  freePorts,
  mustRun,
  Postgres,
  repositoryRoot,
  runCommand,
  Scope,
  type ServerProcess,
  serverCertificate,
  testNeeding,
} from "../harness/harness.ts";

const needs = ["dist/pgpool", "postgres (system)", "psql", "openssl"] as const;
const tutorialTest = await testNeeding(...needs);
const manualTest = await testNeeding(...needs, "curl", "jq");

const configurationPage = "docs/configuration.md";

/** Pages that start their own pgpool, and the node roles that it must report at the end. */
const tutorials = new Map([
  ["README.md", ["primary", "standby"]],
  ["docs/installation.md", ["main"]],
  ["docs/quick_start.md", ["primary", "standby"]],
]);

function firstExample(page: string, language: string): string {
  const examples = pages.find(({ path }) => path === page)?.examples;
  const example = examples?.find((candidate) => candidate.language === language);
  if (example === undefined) throw new Error(`${page} has no ${language} example`);
  return example.text;
}

/** A home directory with pgpool installed, and the manual's servers db1 and db2. */
async function createSandbox(scope: Scope) {
  const { cert, key } = await serverCertificate(scope);
  const primary = await Postgres.create(scope, {
    hba: ["host all all 127.0.0.1/32 scram-sha-256", "host all all ::1/128 scram-sha-256"],
    settings: {
      password_encryption: "scram-sha-256",
      ssl: "on",
      ssl_cert_file: cert,
      ssl_key_file: key,
    },
    databases: [],
  });
  await primary.sql("CREATE ROLE app LOGIN PASSWORD 'app-secret'", "postgres");
  await primary.sql("CREATE DATABASE appdb OWNER app", "postgres");
  await primary.sql(firstExample(configurationPage, "sql"), "postgres");
  const standby = await primary.createStandby();

  const port = await freePorts(3);
  const [pcpPort, httpPort] = [port + 1, port + 2];
  const home = scope.makeDir("home");
  copyFileSync(cert, join(home, "ca.crt"));
  symlinkSync(join(repositoryRoot, "dist"), join(home, "dist"));
  const { PATH = "" } = process.env;
  const env = {
    HOME: home,
    PATH: `${home}/pooler/bin:${PATH}`,
    PGPASSWORD: "app-secret",
    PCPPASSFILE: join(home, ".pcppass"),
    PGPOOL_PARAMS_PORT: String(port),
    DENO_NO_UPDATE_CHECK: "1",
  };
  const options = { cwd: home, env };
  await mustRun(["bash", "-c", "dist/pgpool install --prefix ~/pooler"], options);

  const localize = (command: string) =>
    command
      .replace(/(?<=@|\/\/)db1\b/g, `localhost:${primary.port}`)
      .replace(/(?<=@|\/\/)db2\b/g, `localhost:${standby.port}`)
      .replace(/(?<=:|-p )9999\b/g, String(port))
      .replace(/^psql/, "psql -w")
      .replace(/^pgpool pcp \w+/, `$& -h localhost -p ${pcpPort} -w`)
      .replace(/^curl/, "curl -fsS")
      .replace("-u admin ", "-u admin:admin-secret ")
      .replace(/https?:\/\/[\w.]+:9719/, `http://127.0.0.1:${httpPort}`)
      .replace("/etc/pgbouncer/", "")
      .replace(/^npx /, `${repositoryRoot}/node_modules/.bin/`)
      .replace("cmd/main.ts", `${repositoryRoot}/$&`)
      .replace(/.* --watch$/, "timeout 2 $&; [ $? = 124 ]");
  const run = (command: string) =>
    runCommand(["bash", "-o", "pipefail", "-c", localize(command)], options);
  const query = (sql: string, host = "localhost") =>
    run(`psql -h ${host} -p 9999 -U app appdb --csv -c '${sql}'`);

  let pgpool: ServerProcess | undefined;

  async function serve(command: string): Promise<void> {
    await pgpool?.stop("SIGINT");
    pgpool = scope.start({
      name: "pgpool",
      argv: ["bash", "-c", `exec ${localize(command)}`],
      logPath: join(scope.dir, "pgpool.log"),
      ...options,
    });
    await pgpool.untilReady(async () => (await query("SELECT 1")).code === 0);
  }

  /** Runs a command on a live client, whose id is 4711 in the manual. */
  async function killClient(command: string) {
    const client = run(
      "psql -h localhost -p 9999 -U app 'dbname=appdb application_name=sleeper' -c 'SELECT pg_sleep(60)'",
    );
    const id = await eventually(async () => {
      const { stdout } = await query("SHOW pool_clients");
      return /^(\d+),.*,sleeper,/m.exec(stdout)?.[1] ?? "";
    });
    const result = await run(command.replace("4711", id));
    if (result.code === 0) expect((await client).code).not.toBe(0);
    return result;
  }

  /** Runs the commands of a page in order, and returns the failures. */
  async function runPage(page: string): Promise<string[]> {
    const failures: string[] = [];
    for (const command of commands.filter((it) => it.page === page && !reasonOf(it))) {
      const { text } = command;
      if (/ serve\b/.test(text)) {
        await serve(text);
        continue;
      }
      // The guides stop pgpool at this point, to free its port.
      if (text.startsWith("pgpool init")) await pgpool?.stop("SIGINT");
      const { code, stdout, stderr } = await (text.includes("4711") ? killClient : run)(text);
      if (code !== 0 || /ERROR|FATAL/.test(stderr))
        failures.push(`${locationOf(command)}: ${text}\nexit ${code}: ${stdout}${stderr}`);
    }
    return failures;
  }

  async function nodeRoles(host?: string) {
    const { stdout } = await query("SHOW pool_nodes", host);
    const [header = "", ...rows] = stdout.trim().split("\n");
    const column = header.split(",").indexOf("pg_role");
    return rows.map((row) => row.split(",")[column]);
  }

  return { home, primary, standby, pcpPort, httpPort, run, runPage, nodeRoles };
}

for (const [page, roles] of tutorials) {
  tutorialTest(
    `${page} starts a working pgpool from URLs`,
    async () => {
      await using scope = new Scope();
      const { runPage, nodeRoles } = await createSandbox(scope);
      expect(await runPage(page)).toEqual([]);
      expect(await nodeRoles()).toEqual(roles);
    },
    60_000,
  );
}

manualTest(
  "the commands of all other pages succeed with the example configuration",
  async () => {
    await using scope = new Scope();
    const { home, primary, standby, pcpPort, httpPort, run, runPage, nodeRoles } =
      await createSandbox(scope);
    const write = (path: string, ...lines: string[]) =>
      writeFileSync(join(home, path), `${lines.join("\n")}\n`, { mode: 0o600 });
    write(
      "pooler/etc/pgpool.conf",
      firstExample(configurationPage, "ini")
        .replace(/'db[12]'/g, "'localhost'")
        .replace("port0 = 5432", `port0 = ${primary.port}`)
        .replace("port1 = 5432", `port1 = ${standby.port}`),
      "listen_addresses = '127.0.0.1, ::1'", // localhost may resolve to only one of them
      `pcp_port = ${pcpPort}`,
      `http_port = ${httpPort}`,
      "http_token_file = 'http_tokens'",
    );
    write("pooler/etc/http_tokens", "0d81b1c7e2f64a09"); // from docs/monitoring.md
    const hash = (await run("pg_md5 admin-secret")).stdout.trim();
    const osUser = (await run("id -un")).stdout.trim();
    write("pooler/etc/pcp.conf", `admin:${hash}`, `${osUser}:${hash}`);
    write(".pcppass", `localhost:${pcpPort}:*:admin-secret`);
    write("pgbouncer.ini", "[databases]", "appdb = host=127.0.0.1", "[pgbouncer]");

    expect(await runPage(configurationPage)).toEqual([]);
    for (const host of ["127.0.0.1", "::1"])
      expect(await nodeRoles(host)).toEqual(["primary", "standby"]);

    const remaining = commands.filter(
      (it) => it.page !== configurationPage && !tutorials.has(it.page) && !reasonOf(it),
    );
    expect(remaining.length).toBeGreaterThan(15);
    const failures: string[] = [];
    for (const page of new Set(remaining.map((it) => it.page))) {
      failures.push(...(await runPage(page)));
      await run("pgpool pcp attach_node -n 1"); // the page may have detached the standby
    }
    expect(failures).toEqual([]);
  },
  60_000,
);
