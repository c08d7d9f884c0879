/** The commands of `pgpool`, with another process in place of the server. */
import { afterEach, beforeEach, describe, expect, onTestFinished, test } from "bun:test";
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { defaultConfigDir } from "../../../cmd/cli/default_paths.ts";
import {
  filelessInput,
  loadStartupConfig,
  missingFileHint,
  pidFileOf,
} from "../../../cmd/cli/load_config.ts";
import { helpText, parseOptions } from "../../../cmd/cli/options.ts";
import {
  daemonArgs,
  pgpoolCommand,
  serveCommand,
  stopSignal,
} from "../../../cmd/commands/pgpool.ts";
import { main } from "../../../cmd/main.ts";
import { eventually } from "../../cluster/harness/machine.ts";

let dir = "";
let conf = "";
let pidFile = "";
beforeEach(() => {
  dir = mkdtempSync(join(tmpdir(), "pgpool-verbs-"));
  conf = join(dir, "pgpool.conf");
  pidFile = join(dir, "pgpool.pid");
  writeFileSync(conf, "pid_file_name = 'pgpool.pid'\nbackend_port0 = 5432\n");
});
afterEach(() => rmSync(dir, { recursive: true, force: true }));

async function pgpool(...args: readonly string[]) {
  let err = "";
  const exitCode = await main({
    argv0: "pgpool",
    args,
    out: () => {},
    err: (text) => {
      err += text;
    },
  });
  // what varies: the time and our own pid
  return { exitCode, err: err.replace(/^\S+ \S+: main pid \d+: /gm, "") };
}

/** Tells each signal that reaches it; TERM, INT and QUIT end it after that. */
async function standIn() {
  const script = `for s in TERM INT QUIT; do trap "echo $s; exit" $s; done
    trap "echo HUP" HUP; echo ready; while :; do read line || :; done`;
  // With -u, the shell's -c is not mistaken for an option of pgpool.
  const child = Bun.spawn(["sh", "-uc", script, "pgpool"], { stdin: "pipe", stdout: "pipe" });
  onTestFinished(() => child.kill("SIGKILL"));
  const reader = child.stdout.getReader();
  const line = async () => new TextDecoder().decode((await reader.read()).value).trim();
  expect(await line()).toBe("ready");
  writeFileSync(pidFile, `${child.pid}\0`);
  return { child, line };
}

describe("stop", () => {
  test.each([
    ["smart", "TERM"],
    ["f", "INT"],
    ["immediate", "QUIT"],
  ])(
    "-m %s sends SIG%s, waits until the server has gone and removes the pid file",
    async (mode, signal) => {
      const { child, line } = await standIn();
      const output = await pgpool("-f", conf, "-m", mode, "stop");
      expect(output.exitCode).toBe(0);
      expect(output.err).toMatch(
        new RegExp(
          `^LOG:  stop request sent to pgpool \\(pid: ${child.pid}\\)\\. waiting for termination\\.\\.\\.\n\\.+done\\.\n$`,
        ),
      );
      expect(await line()).toBe(signal);
      expect(existsSync(pidFile)).toBe(false);
    },
  );

  test("options may follow the verb", async () => {
    const { line } = await standIn();
    expect((await pgpool("stop", "-m", "f", "-f", conf)).exitCode).toBe(0);
    expect(await line()).toBe("INT");
  });

  test("without a pid file it fails with exit code 3", async () => {
    expect(await pgpool("-f", conf, "stop")).toEqual({
      exitCode: 3,
      err: "FATAL:  could not read pid file\n",
    });
  });

  test("another program that has the pid now is not stopped: exit code 3", async () => {
    const other = Bun.spawn(["sleep", "600"]);
    // Until then it is a copy of ours, and for a moment it has no words at all.
    await eventually(() => readFileSync(`/proc/${other.pid}/cmdline`, "utf8").startsWith("sleep"));
    writeFileSync(pidFile, `${other.pid}\0`);
    expect(await pgpool("-f", conf, "stop")).toEqual({
      exitCode: 3,
      err: `FATAL:  could not stop process with pid: ${other.pid}\nDETAIL:  the pid now belongs to another program\n`,
    });
    expect(other.killed).toBe(false);
    other.kill("SIGKILL");
    await other.exited;
  });

  test("a server that is gone cannot be stopped: exit code 3", async () => {
    const gone = Bun.spawnSync(["true"]).pid;
    writeFileSync(pidFile, `${gone}\0`);
    expect(await pgpool("-f", conf, "stop")).toEqual({
      exitCode: 3,
      err: `FATAL:  could not stop process with pid: ${gone}\nDETAIL:  No such process\n`,
    });
  });
});

describe("reload", () => {
  test("sends SIGHUP silently", async () => {
    const { child, line } = await standIn();
    expect(await pgpool("-f", conf, "reload")).toEqual({ exitCode: 0, err: "" });
    expect(await line()).toBe("HUP");
    child.kill("SIGKILL");
    await child.exited;
  });

  test("of invalid files is not requested, and the reason is reported", async () => {
    const { child, line } = await standIn();
    writeFileSync(conf, "pid_file_name = 'pgpool.pid'\nenable_pool_hba = on\nprot = 1\n");
    const hba = join(dir, "pool_hba.conf");
    writeFileSync(hba, "local all all trust\nhost all all 127.0.0.1/32 scram\n");
    const { exitCode, err } = await pgpool("-f", conf, "-a", hba, "reload");
    expect(exitCode).toBe(1);
    expect(err).toContain(`no PostgreSQL server is defined in configuration file "${conf}"`);
    expect(err).toContain(`line 2 of configuration file "${hba}"`);
    expect(err).toContain('WARNING:  unrecognized configuration parameter "prot"');
    expect(err).toEndWith("Reload failed; the previous configuration is still in effect.\n");
    child.kill("SIGTERM");
    expect(await line()).toBe("TERM"); // and no HUP before it
  });

  test("of an empty file names that as the reason, though the pid file is unknown then", async () => {
    writeFileSync(conf, "");
    const { exitCode, err } = await pgpool("-f", conf, "reload");
    expect(exitCode).toBe(1);
    expect(err).toContain("no PostgreSQL server is defined");
  });

  test("fails with exit code 1, unlike stop", async () => {
    expect(await pgpool("-f", conf, "reload")).toEqual({
      exitCode: 1,
      err: "FATAL:  could not read pid file\n",
    });
    const gone = Bun.spawnSync(["true"]).pid;
    writeFileSync(pidFile, `${gone}\0`);
    expect(await pgpool("-f", conf, "reload")).toEqual({
      exitCode: 1,
      err: `FATAL:  could not reload configuration file pid: ${gone}\nDETAIL:  No such process\n`,
    });
  });
});

test("errors of the configuration keep a server from starting, with exit code 3", async () => {
  writeFileSync(conf, "port = 'abc'\n");
  const { exitCode, err } = await pgpool("-f", conf);
  expect(exitCode).toBe(3);
  expect(err).toStartWith(
    'FATAL:  invalid value for parameter "port": "abc"\n' +
      `CONTEXT:  line 1 of configuration file "${conf}"\n`,
  );
});

test("a server can be stopped while its configuration has an error", async () => {
  const { line } = await standIn();
  writeFileSync(conf, "pid_file_name = 'pgpool.pid'\nport = 'abc'\n");
  const { exitCode, err } = await pgpool("-f", conf, "stop");
  expect(exitCode).toBe(0);
  expect(err).toStartWith('WARNING:  invalid value for parameter "port": "abc"\n');
  expect(await line()).toBe("TERM");
  writeFileSync(conf, "pid_file_name = pgpool pid\n");
  expect(await pgpool("-f", conf, "stop")).toMatchObject({ exitCode: 3 });
});

describe("startup with an unusable configuration fails with exit code 3", () => {
  test.each(["-n", "-D", "serve"])("%s", async (word) => {
    const named = [word, "-f"];
    const none = join(dir, "none.conf");
    const missing = await pgpool(...named, none);
    expect(missing.exitCode).toBe(3);
    expect(missing.err).toStartWith(
      `FATAL:  could not open configuration file "${none}": No such file or directory\n`,
    );
    writeFileSync(conf, "");
    expect(await pgpool(...named, conf)).toEqual({
      exitCode: 3,
      err:
        `FATAL:  no PostgreSQL server is defined in configuration file "${conf}"\n` +
        "HINT:  Set backend_hostname0 and backend_port0.\n",
    });
  });
});

test("the help starts with a URL example", () => {
  const [, , heading, example] = helpText(pgpoolCommand, "pgpool").split("\n");
  expect(heading).toBe("Example:");
  expect(example).toStartWith("  pgpool serve postgres://");
});

test("serve does not print a URL that follows --port", async () => {
  const { exitCode, err } = await pgpool("serve", "--port", "postgres://app:secret@localhost/db");
  expect(exitCode).toBe(3);
  expect(err).toContain("--port expects a port number");
  expect(err).not.toContain("secret");
});

test("serve validates --port, and --p still means --pcp-file", async () => {
  const { exitCode, err } = await pgpool("serve", "-f", conf, "-cport=6432", "--port", "http");
  expect(exitCode).toBe(3);
  expect(err).toContain('"port"');
  expect(parseOptions(serveCommand, ["--p=x"])).toMatchObject({ values: { "pcp-file": "x" } });
});

test("without a configuration, the hint names DATABASE_URL but not its value", () => {
  const name = "DATABASE_URL";
  const before = process.env[name];
  onTestFinished(() => {
    if (before === undefined) delete process.env[name];
    else process.env[name] = before;
  });
  const defaultFile = join(defaultConfigDir(), "pgpool.conf");
  const hint = 'To pool the database in DATABASE_URL, run: pgpool serve "$DATABASE_URL"';
  process.env[name] = "postgres://app:s3cret@db/shop";
  expect(missingFileHint(defaultFile)).toBe(hint);
  expect(() => loadStartupConfig(conf, filelessInput([]))).toThrow(
    expect.objectContaining({ hint }),
  );
  expect(missingFileHint(conf)).toBe("Use -f to specify another file.");
  process.env[name] = "mysql://db/shop";
  expect(missingFileHint(defaultFile)).toStartWith('Run "pgpool serve URL"');
});

test("without a configuration file there is nothing to reload, and a stop looks for the default pid file", async () => {
  const path = join(dir, "none.conf");
  const { exitCode, err } = await pgpool("-f", path, "reload");
  expect(exitCode).toBe(3);
  expect(err).toStartWith(`FATAL:  could not open configuration file "${path}"`);
  expect(pidFileOf(path)).toMatchObject({
    pidFile: "/var/run/pgpool/pgpool.pid",
    messages: [{ severity: "WARNING", detail: "using default configuration parameter values" }],
  });
});

test("a second start is rejected with exit code 1, in the foreground and detached", async () => {
  const { child } = await standIn();
  const refusal = `ERROR: pid file found. is another pgpool(${child.pid}) is running?\n`;
  for (const args of [["-n"], ["-D"], []]) {
    expect(await pgpool("-f", conf, ...args)).toEqual({ exitCode: 1, err: refusal });
  }
  child.kill("SIGKILL");
  await child.exited;
});

test.each([
  ["smart", "SIGTERM"],
  ["s", "SIGTERM"],
  ["fast", "SIGINT"],
  ["fish", "SIGINT"],
  ["i", "SIGQUIT"],
  ["", undefined],
  ["Fast", undefined],
])("mode %p is %p", (mode, signal) => {
  expect(stopSignal(mode)).toBe(signal as ReturnType<typeof stopSignal>);
});

test("a detached server gets the same options, with absolute paths", () => {
  expect(daemonArgs({ "config-file": "a/pgpool.conf", "discard-status": true })).toEqual([
    `--config-file=${process.cwd()}/a/pgpool.conf`,
    "--discard-status",
  ]);
});
