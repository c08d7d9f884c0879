/** Which server and login a pcp command selects when `pgpool init` has written files. */
import { afterEach, beforeEach, expect, test } from "bun:test";
import { mkdirSync, mkdtempSync, realpathSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { parseOptions } from "../../../cmd/cli/options.ts";
import { describeCommands, main } from "../../../cmd/main.ts";
import { type ConnectionValues, connectionFlags, connectPcp } from "../../../cmd/pcp/connect.ts";
import { requireSameInstance, withLocalLogin } from "../../../cmd/pcp/local_login.ts";

const originalDir = process.cwd();
let dir = "";

function writeConfig(port: number): void {
  writeFileSync("pgpool.conf", `pcp_socket_dir = '${dir}'\npcp_port = ${port}\n`);
}

beforeEach(() => {
  dir = realpathSync(mkdtempSync(join(tmpdir(), "pcp-login-")));
  process.chdir(dir);
  writeConfig(6331);
  writeFileSync("pcppass", "*:*:admin:secret\n", { mode: 0o600 });
});

afterEach(() => {
  process.chdir(originalDir);
  rmSync(dir, { recursive: true });
});

async function select(given: ConnectionValues, { env = {}, prefersInit = false } = {}) {
  const account = () => ({ name: "ann", home: dir });
  const base = { env, account, prompt: { ask: async () => "" }, socketDirs: [dir] };
  const { values, deps } = await withLocalLogin(given, base, { prefersInit });
  const { PCPPASSFILE: passfile } = deps.env;
  return { ...values, passfile };
}

const initLogin = (port = "6331") => ({
  host: dir,
  port,
  username: "admin",
  passfile: join(dir, "pcppass"),
});

test("without options, the files in the current directory are used", async () => {
  expect(await select({})).toEqual(initLogin());
});

test.each<ConnectionValues>([
  { host: "h" },
  { port: "2000" },
  { username: "u" },
  { password: true },
])("%j disables the search", async (given) => {
  expect(await select(given)).toEqual({ ...given, passfile: undefined });
});

test("PCPPASSFILE disables the search, and options override -f", async () => {
  const env = { PCPPASSFILE: "mine" };
  expect(await select({}, { env })).toEqual({ passfile: "mine" });
  const given = { "config-file": "pgpool.conf", username: "bob" };
  expect(await select(given, { env })).toEqual({ ...initLogin(), ...given, passfile: "mine" });
});

test("another server on the default socket is kept, except by status and -f", async () => {
  writeFileSync(".s.PGSQL.9898", "");
  expect(await select({})).toEqual({ passfile: undefined });
  expect(await select({}, { prefersInit: true })).toEqual(initLogin());
  expect(await select({ "config-file": "pgpool.conf" })).toMatchObject(initLogin());
});

test("on the default socket, a login in ~/.pcppass takes precedence", async () => {
  writeConfig(9898);
  writeFileSync(".s.PGSQL.9898", "");
  writeFileSync(".pcppass", "*:*:bob:other\n", { mode: 0o600 });
  expect(await select({})).toEqual(initLogin("9898"));
  writeFileSync(".pcppass", "localhost:9898:ann:mine\n");
  expect(await select({})).toEqual({ passfile: undefined });
});

test("a command for the stopped default server reaches no other", async () => {
  writeFileSync(".pcppass", "localhost:9898:ann:mine\n", { mode: 0o600 });
  expect(await select({})).toEqual({ passfile: undefined });
  const connecting = connectPcp(
    {},
    {
      env: {},
      account: () => ({ name: "ann", home: dir }),
      prompt: { ask: async () => "" },
      socketDirs: [dir],
      findPrivateLogin: () => Promise.reject(new Error("another server")),
    },
    { warn() {} },
  );
  await expect(connecting).rejects.toThrow(".s.PGSQL.9898");
});

test("PGPOOL_PARAMS_PORT selects a control socket over init's files and the default server", async () => {
  writeFileSync(".s.PGSQL.9898", "");
  const base = {
    env: { PGPOOL_PARAMS_PORT: "7000" },
    account: () => ({ name: "ann", home: dir }),
    prompt: { ask: async () => "" },
    socketDirs: [dir],
    findPrivateLogin: async () => ({ path: join(dir, "selected.pcp"), user: "u", password: "p" }),
  };
  const { values, deps } = await withLocalLogin({}, base, { prefersInit: true });
  await expect(connectPcp(values, deps, { warn() {} })).rejects.toThrow("selected.pcp");
});

test("in init's directory, a control socket must be that of the same instance", async () => {
  await requireSameInstance(9999, {});
  await expect(requireSameInstance(7000, {})).rejects.toThrow(/has port 9999.*on port 7000/);
  await requireSameInstance(7000, { PGPOOL_PARAMS_PORT: "7000" });
});

test("every pcp command takes -f, and reports an unreadable file", async () => {
  mkdirSync("empty");
  process.chdir("empty");
  const commands = (await describeCommands()).filter(({ words }) => words[0] === "pcp");
  expect(commands.length).toBeGreaterThan(25);
  for (const { words, command } of commands) {
    const operands = command.usage[0] === "[OPTION]..." ? [] : ["1"];
    for (const [file, message] of [
      ["../pgpool.conf", `socket "${dir}/.s.PGSQL.6331" failed`],
      ["missing.conf", "could not open configuration file"],
    ] as const) {
      const errors: string[] = [];
      const args = [...words, "-w", "-f", file, ...operands];
      const code = await main({ argv0: "pgpool", args, out() {}, err: (s) => errors.push(s) });
      expect([words, code, errors.join("")]).toEqual([words, 1, expect.stringContaining(message)]);
    }
  }
});

test("--config-file takes no abbreviation from --connect-timeout", () => {
  const parsed = parseOptions({ flags: connectionFlags }, ["--con=5", "--conf=x"]);
  expect(parsed).toMatchObject({ values: { "connect-timeout": "5", "config-file": "x" } });
});
