/** `pam` rules in pool_hba.conf, with scripted PAM services. */
import { afterAll, beforeAll, expect } from "bun:test";
import { lookupService } from "node:dns/promises";
import { readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  isAlive,
  Pgpool,
  Postgres,
  processTree,
  RawClient,
  Scope,
  type Target,
  testNeeding,
} from "../harness/harness.ts";

const pamTest = await testNeeding("dist/pgpool", "postgres", "PAM (as root)");

const admin = "host all postgres all trust";
let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const user of ["alice", "bob", "carol"]) await primary.createRole(user, "secret");
}, 300_000);

afterAll(() => scope.close());

/**
 * A service of PAM for as long as the scope lives. The password of everybody is "right horse", bob's
 * account has ended, and carol's conversation waits for the file `go`.
 */
function pamService(own: Scope): { readonly name: string; readonly dir: string } {
  const dir = own.makeDir("pam", 0o777);
  const name = `pgpool-test-${process.pid}`;
  const script = join(dir, "judge");
  const lines = [
    "#!/bin/sh",
    `echo "$PAM_TYPE $PAM_USER $PAM_RHOST" >> ${dir}/asked`,
    'if [ "$PAM_TYPE" = account ]; then test "$PAM_USER" != bob; exit; fi',
    `if [ "$PAM_USER" = carol ]; then until [ -e ${dir}/go ] || [ ! -d ${dir} ]; do sleep 0.02; done; fi`,
    "test \"$(tr -d '\\0')\" = 'right horse'",
  ];
  writeFileSync(script, `${lines.join("\n")}\n`, { mode: 0o755 });
  const stack = [
    `auth required pam_exec.so quiet expose_authtok ${script}`,
    `account required pam_exec.so quiet ${script}`,
  ];
  const file = `/etc/pam.d/${name}`;
  writeFileSync(file, `${stack.join("\n")}\n`);
  const remove = () => rmSync(file, { force: true });
  own.defer(remove);
  process.once("exit", remove);
  return { name, dir };
}

/** The processes that speak to PAM, without the commands of modules, which come and go. */
const helpersOf = ({ pid }: Pgpool): readonly number[] =>
  processTree(pid).filter((each) => {
    return receivedOf(each, "cmdline").includes("\0pam-helper");
  });

/** Nothing of a process that has ended. */
function receivedOf(pid: number, what: "cmdline" | "environ"): string {
  try {
    return readFileSync(`/proc/${pid}/${what}`, "latin1");
  } catch {
    return "";
  }
}

async function attempt(target: Target, user: string, password: string) {
  const client = await RawClient.connect(target, 30_000);
  const { error } = await client.login({ user, database: "test", password });
  client.destroy();
  return error && { C: error.C, text: Object.values(error).join(" ") };
}

pamTest("pam: checks password and account without blocking other logins", async () => {
  await using own = new Scope();
  const { name, dir } = pamService(own);
  const pgpool = await Pgpool.create(own, {
    backends: [primary],
    hba: [admin, `local all all pam pamservice=${name}`, `host all all all pam pamservice=${name}`],
    config: { log_min_messages: "debug5", client_min_messages: "debug5" },
  });
  const slow = attempt(pgpool.tcp, "carol", "right horse");
  expect(await attempt(pgpool.tcp, "alice", "right horse")).toBeUndefined();
  expect(await attempt({ path: pgpool.socketPath }, "alice", "right horse")).toBeUndefined();
  const wrong = await attempt(pgpool.tcp, "alice", "battery staple");
  expect(wrong).toMatchObject({ C: "28P01" });
  expect(wrong?.text).toContain('PAM authentication with pgpool failed for user "alice"');
  expect(wrong?.text).not.toContain(name);
  await pgpool.logged(new RegExp(`PAM service "${name}", auth: .+\\n`));
  await pgpool.logged(/connection matched line 3 of pool_hba.conf, method pam/);
  expect(await attempt(pgpool.tcp, "bob", "right horse")).toMatchObject({ C: "28P01" });
  await pgpool.logged(new RegExp(`PAM service "${name}", account: .+\\n`));
  expect(await attempt(pgpool.tcp, "alice", "")).toMatchObject({ C: "28P01" });
  const requested = readFileSync(join(dir, "asked"), "utf8");
  expect(requested).toContain("auth alice 127.0.0.1\n");
  expect(requested).toContain("account alice \n"); // on the Unix socket
  // Carol's helper has her password: neither its arguments nor its environment do.
  const helpers = helpersOf(pgpool);
  expect(helpers.length).toBeGreaterThan(1);
  for (const pid of helpers) {
    expect(receivedOf(pid, "cmdline")).not.toContain("horse");
    expect(receivedOf(pid, "environ")).not.toContain("horse");
  }
  writeFileSync(join(dir, "go"), "");
  expect(await slow).toBeUndefined();
  expect(await pgpool.stop()).toBe("exit 0");
  expect(pgpool.log()).not.toMatch(/horse|staple/);
  await eventually(() => !helpers.some(isAlive));
});

pamTest("pam: rule options pass the password to servers and the host name to PAM", async () => {
  await using own = new Scope();
  const { name, dir } = pamService(own);
  await primary.createRole("dora", "right horse");
  const pgpool = await Pgpool.create(own, {
    backends: [primary],
    hba: [admin, `host all all all pam pamservice=${name} pam_use_hostname=1 backend_use_passwd=1`],
  });
  await primary.setHba([admin, "host all all all scram-sha-256"]);
  expect(await attempt(pgpool.tcp, "dora", "right horse")).toBeUndefined();
  expect(await attempt(pgpool.tcp, "alice", "right horse")).toMatchObject({ C: "28P01" });
  await primary.setHba(["host all all all trust"]);
  const { hostname } = await lookupService("127.0.0.1", 0);
  expect(readFileSync(join(dir, "asked"), "utf8")).toContain(`auth dora ${hostname}\n`);
  // Whatever ends the server, nobody is left who has heard a password.
  const helpers = helpersOf(pgpool);
  expect(helpers.length).toBeGreaterThan(0);
  pgpool.signal("SIGKILL");
  await eventually(() => !helpers.some(isAlive));
});
