/** Follows docs/production.md as a non-root user. The test takes the place of apt and systemd. */
import { expect } from "bun:test";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { pages } from "../../docs/manual.ts";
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

const guideTest = await testNeeding("dist/pgpool", "postgres (system)", "psql", "openssl", "curl");

const steps = pages
  .filter(({ path }) => path === "docs/production.md")
  .flatMap(({ examples }) => examples)
  .filter(({ language }) => language === "sh")
  .flatMap(({ text }) => text.replaceAll("\\\n", "").match(/.*<<'EOF'\n[\s\S]*?\nEOF|.+/g) ?? []);

const unit = readFileSync(join(repositoryRoot, "samples/pgpool.service"), "utf8");
const unitValue = (name: string) => new RegExp(`^${name}=(.*)`, "m").exec(unit)?.[1];

/** The port on localhost that stands for each host of the guide. */
type Ports = Readonly<Record<"db1" | "db2" | "pgpool1" | "pgpool2", number>>;

async function followGuide(scope: Scope, ports: Ports, id: 1 | 2) {
  const root = scope.makeDir(`host${id}`);
  const port = ports[`pgpool${id}`];
  const httpPort = await freePorts(1);
  const options = { cwd: root, owner: scope.owner, env: { HOME: root } };
  const { cert, key } = await serverCertificate(scope);
  const localize = (command: string) =>
    command
      .replace(/\/(opt|run|var\/lib)\/pgpool/g, `${root}$&`)
      .replace("pgpool init", `$& -c port=${port}`)
      .replace(/\b(db\d|pgpool\d)(?::9999)?(?=[/,]|$)/g, (_, host: keyof Ports) => {
        return `localhost:${ports[host]}`;
      })
      .replace(/(pgpool\d) port=9999/g, (_, host: keyof Ports) => `localhost port=${ports[host]}`)
      .replace(/:9999\b/, `:${port}`)
      .replace("https://pgpool1", "https://localhost")
      .replace(/\b9719\b/, String(httpPort))
      .replace(/(?<=^listen_addresses = )'\*'/m, "'localhost'")
      .replace("peer_id = 1", `peer_id = ${id}`)
      .replace(/-u (\w+) -p$/, "-u $1 $1-secret")
      .replace("md5 -p", "md5 admin-secret")
      .replace("-u admin ", "-u admin:admin-secret ")
      .replace(/^curl/, "curl -fsS");
  const shellSetup: string[] = [];
  const run = (command: string) =>
    runCommand(["bash", "-ec", [...shellSetup, command].map(localize).join("\n")], options);
  let service: ServerProcess | undefined;

  async function restart(): Promise<void> {
    await service?.stop("SIGINT");
    service = scope.start({
      ...options,
      name: `pgpool${id}`,
      argv: ["bash", "-c", localize(`${unitValue("Environment")} exec ${unitValue("ExecStart")}`)],
      logPath: join(root, "journal.log"),
    });
    const probe = "psql postgres://app@localhost:9999/appdb?sslmode=prefer -c 'SELECT 1'";
    await service.untilReady(async () => (await run(probe)).code === 0);
  }

  scope.makeDir(`host${id}/run/${unitValue("RuntimeDirectory")}`);
  scope.makeDir(`host${id}/var/lib/${unitValue("StateDirectory")}`);
  await run(`cp ${cert} ${key} .; cp ${cert} ca.crt`);
  const prefix = localize("/opt/pgpool");
  for (const step of steps) {
    if (step.startsWith("sudo apt install"))
      await mustRun([join(repositoryRoot, "dist/pgpool"), "install", "--prefix", prefix]);
    else if (step.startsWith("sudo chown")) scope.chownToOwner(join(prefix, "etc"));
    else if (step.startsWith("sudo systemctl")) await restart();
    else if (/^(export|cd|umask) /.test(step)) shellSetup.push(step);
    else {
      const { code, stdout, stderr } = await run(step.replace("sudo install -o pgpool", "install"));
      expect(code, `${step}\n${stdout}${stderr}`).toBe(0);
      if (step === "pgpool pcp status")
        await eventually(
          async () => JSON.parse((await run(`${step} --json`)).stdout).nodes,
          (nodes) => nodes.every(({ status }: { status: string }) => status === "up"),
        );
    }
  }
  return { run, stop: () => service?.stop("SIGINT") };
}

guideTest(
  "the production guide produces two instances that require TLS",
  async () => {
    await using scope = new Scope();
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
    for (const role of ["app", "reports"])
      await primary.sql(`CREATE ROLE ${role} LOGIN PASSWORD '${role}-secret'`, "postgres");
    await primary.sql("CREATE DATABASE appdb OWNER app", "postgres");
    const standby = await primary.createStandby();
    const port = await freePorts(2);
    const ports = { db1: primary.port, db2: standby.port, pgpool1: port, pgpool2: port + 1 };
    const first = await followGuide(scope, ports, 1);
    const { run } = await followGuide(scope, ports, 2);

    expect((await run("cat pool_passwd")).stdout).toMatch(/^app:AES.*\nreports:AES.*\n$/);
    const psql = "psql postgres://app@pgpool1:9999,pgpool2:9999/appdb -Atc";
    expect((await run(`PGSSLMODE=disable ${psql} 'SELECT 1'`)).stderr).toMatch(
      /no pg_hba.conf entry .* no encryption/,
    );
    await run(`${psql} 'CREATE TABLE t AS SELECT 42'`);
    await first.stop();
    expect((await run(`${psql} 'TABLE t'`)).stdout).toBe("42\n");
  },
  240_000,
);
