/**
 * The README's first configuration, followed as a newcomer would, and then the commands of the other pages
 * with that pgpool.
 */
import { expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { commands, reasonOf } from "../../docs/commands.ts";
import { type Example, locationOf, pages } from "../../docs/manual.ts";
import {
  eventually,
  freePorts,
  mustRun,
  Postgres,
  repositoryRoot,
  runCommand,
  Scope,
  testNeeding,
} from "../harness/harness.ts";

const needs = ["dist/pgpool", "postgres (system)", "psql", "openssl"] as const;
const readmeTest = await testNeeding(...needs);
const manualTest = await testNeeding(...needs, "curl", "jq");

/** The one in docs/http.md. */
const httpToken = "0d81b1c7e2f64a09";

/** The examples between two headings of the README, by language. */
function examplesUnder(heading: string): (language: string) => readonly string[] {
  const readme = pages.find(({ path }) => path === "README.md");
  const headings = readme?.lines.filter(({ text }) => text.startsWith("## ")) ?? [];
  const at = headings.findIndex(({ text }) => text === `## ${heading}`);
  const [from = 0, to = Number.POSITIVE_INFINITY] = [headings[at]?.line, headings[at + 1]?.line];
  const isThere = ({ line }: Example) => line > from && line < to;
  const found = readme?.examples.filter(isThere) ?? [];
  return (wanted) => found.filter(({ language }) => language === wanted).map(({ text }) => text);
}

/** What the README makes. The ports for PCP and HTTP follow that for SQL. */
type Newcomer = {
  readonly prefix: string;
  readonly port: number;
  readonly env: Readonly<Record<string, string>>;
  /** The README's query, sent to a host. */
  readonly askAt: (host: string) => ReturnType<typeof runCommand>;
};

/** Does what the README says, with a port for HTTP as well. */
async function followReadme(scope: Scope): Promise<Newcomer> {
  const hba = ["host all all 127.0.0.1/32 scram-sha-256", "host all all ::1/128 scram-sha-256"];
  const settings = { password_encryption: "scram-sha-256" };
  const primary = await Postgres.create(scope, { hba, settings, databases: [] });
  const standby = await primary.createStandby();
  const port = await freePorts(3);
  const home = scope.makeDir("home");
  const prefix = join(home, "pooler");
  // The programs ask the system for the home directory, and the shell its environment.
  const env = { HOME: home, PGPASSWORD: "app-secret" };

  const [install = ""] = examplesUnder("Install")("sh");
  const ours = install.replace(/^npm .*\n/, "");
  await mustRun(["bash", "-ec", ours], { cwd: repositoryRoot, env });

  const first = examplesUnder("A first configuration");
  const [configuration = ""] = first("ini");
  // Not every machine's localhost has both addresses, so they are said here.
  const own = [
    ...[`port = ${port}`, `pcp_port = ${port + 1}`, `http_port = ${port + 2}`],
    ...["listen_addresses = '127.0.0.1, ::1'", "http_token_file = 'http_tokens'"],
  ];
  const served = configuration
    .replace(/port0 = 5432/, `port0 = ${primary.port}`)
    .replace(/port1 = 5433/, `port1 = ${standby.port}`);
  writeFileSync(join(prefix, "etc/pgpool.conf"), [served, ...own, ""].join("\n"));

  writeFileSync(join(prefix, "etc/http_tokens"), `${httpToken}\n`, { mode: 0o600 });

  const [roles = ""] = first("sql");
  for (const statement of roles.split("\n")) await primary.sql(statement, "postgres");
  const [serve = "", ask = ""] = first("sh");
  const pgpool = scope.start({
    name: "pgpool",
    argv: ["bash", "-ec", serve.replace("~/pooler/bin/pgpool serve", "exec $&")],
    cwd: home,
    env,
    logPath: join(scope.dir, "pgpool.log"),
  });
  const askAt = (host: string) => {
    const requested = ask.replace("-h localhost -p 9999", `-h ${host} -p ${port} -w --csv`);
    return runCommand(["bash", "-c", requested], { cwd: home, env });
  };
  await pgpool.untilReady(async () => (await askAt("localhost")).code === 0);
  return { prefix, port, env, askAt };
}

readmeTest(
  "the first configuration serves, on 127.0.0.1 and on ::1, as it is written",
  async () => {
    await using scope = new Scope();
    const { askAt } = await followReadme(scope);
    for (const host of ["127.0.0.1", "::1"]) {
      const { stdout, stderr } = await askAt(host);
      expect(stderr).toBe("");
      const [head = "", ...rows] = stdout.trim().split("\n");
      const role = head.split(",").indexOf("role");
      expect(rows.map((row) => row.split(",")[role])).toEqual(["primary", "standby"]);
    }
  },
  60_000,
);

manualTest(
  "the commands in the manual work",
  async () => {
    await using scope = new Scope();
    const { prefix, port, env } = await followReadme(scope);
    const cwd = scope.makeDir("work");
    writeFileSync(join(cwd, "pgbouncer.ini"), "[databases]\nappdb = host=127.0.0.1\n[pgbouncer]\n");
    const passwords = join(scope.dir, "pcppass");
    writeFileSync(passwords, `localhost:${port + 1}:*:admin-secret\n`, { mode: 0o600 });
    const { PATH = "" } = process.env;
    const shellEnv = { ...env, PATH: `${prefix}/bin:${PATH}`, PCPPASSFILE: passwords };
    const run = (text: string) => runCommand(["bash", "-c", text], { cwd, env: shellEnv });
    await run(
      `for user in admin $(id -un); do echo $user:$(pg_md5 admin-secret); done > ${prefix}/etc/pcp.conf`,
    );
    const pcp = `-h localhost -p ${port + 1} -w`;

    /** The command with the ports and passwords of this installation. */
    const localised = (text: string) =>
      text
        .replaceAll("-p 9999", `-p ${port} -w`)
        .replace(/^(pcp_\w+|pgpool pcp [\w-]+)/, `$& ${pcp}`)
        .replace(/^curl/, "curl -fsS")
        .replace("-u admin", "-u admin:admin-secret")
        .replace(/https?:\/\/[\w.]+:9719/, `http://127.0.0.1:${port + 2}`)
        .replace("/etc/pgbouncer/", "")
        .replace(/.* --watch$/, "timeout 2 $&; [ $? = 124 ]")
        .replace(/^pgpool doctor$/, "$& | grep failover_method"); // the README sets no failover

    const ours = commands.filter((found) => found.page !== "README.md" && !reasonOf(found));
    expect(ours.length).toBeGreaterThan(20);
    const failed: string[] = [];
    for (const found of ours) {
      let text = localised(found.text);
      let victim: ReturnType<typeof run> | undefined;
      if (text.includes("4711")) {
        victim = run(localised("psql -h localhost -p 9999 -U app appdb -c 'SELECT pg_sleep(60)'"));
        const busy = `first(.[] | select(.status == "Execute command") | .pool_pid)`;
        const { stdout: pid } = await eventually(
          () => run(`pcp_proc_info ${pcp} --json | jq '${busy}'`),
          ({ stdout }) => /^\d+$/.test(stdout.trim()),
        );
        text = text.replace("4711", pid.trim());
      }
      const { code, stdout, stderr } = await run(text);
      const isFine = code === 0 && !/ERROR|FATAL/.test(stderr);
      if (!isFine) failed.push(`${locationOf(found)}: ${text}\n${code} ${stdout}${stderr}`);
      if (victim !== undefined) expect((await victim).code).not.toBe(0);
      if (text.includes("detach")) await run(`pcp_attach_node ${pcp} -n 1`);
    }
    expect(failed).toEqual([]);
  },
  60_000,
);
