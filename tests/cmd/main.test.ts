import { describe, expect, test } from "bun:test";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { classicNames } from "../../cmd/cli/classic_names.ts";
import { describeCommands, main, resolveProgram } from "../../cmd/main.ts";
import { versionLine } from "../../core/base/version.ts";

/** Everything a call says, and its exit code. */
async function send(argv0: string, ...args: readonly string[]) {
  let out = "";
  let err = "";
  const exitCode = await main({
    argv0,
    args,
    out: (text) => {
      out += text;
    },
    err: (text) => {
      err += text;
    },
  });
  return { out, err, exitCode };
}

describe("choose()", () => {
  test.each<[argv0: string, args: string[], program: string, rest: string[]]>([
    ["/usr/bin/pg_md5", ["-p"], "pg_md5", ["-p"]],
    ["pcp_node_info", ["serve"], "pcp_node_info", ["serve"]],
    ["./pgpool", ["md5", "x"], "pgpool md5", ["x"]],
    ["pgpool", ["enc"], "pgpool enc", []],
    ["pgpool", ["pcp", "node_info", "-v"], "pgpool pcp node_info", ["-v"]],
    ["pgpool", ["watchdog", "cli", "-i"], "pgpool watchdog cli", ["-i"]],
    ["pgpool", ["watchdog", "info", "-n", "1"], "pgpool watchdog info", ["-n", "1"]],
    ["pgpool", ["watchdog", "inform", "DEAD"], "pgpool watchdog inform", ["DEAD"]],
    ["pgpool", ["setup", "-m", "s"], "pgpool setup", ["-m", "s"]],
    ["pgpool", ["serve", "-n"], "pgpool serve", ["-n"]],
    ["pgpool", ["-n", "serve"], "pgpool", ["-n", "serve"]],
    ["pgpool", ["-m", "f", "stop"], "pgpool", ["-m", "f", "stop"]],
    ["pgpool", [], "pgpool", []],
    ["pgpool-linux-x64", ["reload"], "pgpool-linux-x64", ["reload"]],
  ])("%s %p is %s", (argv0, args, program, rest) => {
    const choice = resolveProgram(argv0, args);
    expect([choice.program, choice.args]).toEqual([program, rest]);
  });

  test("every classic name is a separate tool and a subcommand", () => {
    const classic = resolveProgram("pgpool", []).run;
    for (const name of classicNames) {
      expect(resolveProgram(name, []).run).not.toBe(classic);
      expect(resolveProgram(name, []).program).toBe(name);
    }
  });
});

describe("main()", () => {
  test("--version and version name Pgpool-II's version third, and ours", async () => {
    const product = JSON.parse(
      readFileSync(join(import.meta.dirname, "../../package.json"), "utf8"),
    ).version;
    expect(versionLine).toMatch(/^pgpool-II version \d+\.\d+\.\d+ \([a-z]+\), pgpool /);
    expect(versionLine).toEndWith(` ${product}`);
    const text = `${versionLine}\n`;
    expect(await send("pgpool", "--version")).toEqual({ out: "", err: text, exitCode: 0 });
    expect(await send("pgpool", "-v")).toEqual({ out: "", err: text, exitCode: 0 });
    expect(await send("pgpool", "version")).toEqual({ out: text, err: "", exitCode: 0 });
  });

  test("--help describes both forms on stdout, as help does", async () => {
    const { out, err, exitCode } = await send("pgpool", "--help");
    expect([err, exitCode]).toEqual(["", 0]);
    expect(out).toContain("-D, --discard-status");
    expect(out).toContain("pgpool serve|md5|enc|setup|install");
    expect(await send("pgpool", "help")).toEqual({ out, err: "", exitCode: 0 });
    const serve = await send("pgpool", "help", "serve");
    expect(serve).toEqual(await send("pgpool", "serve", "--help"));
    expect(serve.out).toStartWith("pgpool serve - ");
  });

  test.each([
    [["-z"], "pgpool: illegal option -- z\n"],
    [["--no-such"], "pgpool: illegal option -- no-such\n"],
    [["-f"], "pgpool: option requires an argument -- f\n"],
    [["-m", "quickly", "stop"], 'pgpool: unknown mode "quickly"\n'],
  ])("%p is rejected with the usage and exit code 1", async (args, message) => {
    const { out, err, exitCode } = await send("pgpool", ...args);
    expect([out, exitCode]).toEqual(["", 1]);
    expect(err).toBe(message + (await send("pgpool", "--help")).out);
  });

  const more = 'Try "pgpool --help" for more information.\n';
  test.each([
    [["chekc"], `pgpool: unknown command "chekc"\nPerhaps you meant "pgpool check".\n${more}`],
    [["-f", "/nowhere", "relaod"], `"relaod"\nPerhaps you meant "pgpool reload".\n${more}`],
    [["frobnicate"], `pgpool: unknown command "frobnicate"\n${more}`],
    [["stop", "now"], 'pgpool: unexpected argument "now" after "stop"\n'],
    [["-n", "md5"], 'pgpool: the command "md5" must precede all options\n'],
    [["-f", "/nowhere", "doctor"], 'pgpool: the command "doctor" must precede all options\n'],
    [["improt"], 'Perhaps you meant "pgpool import".\n'],
    [["watchdog", "inof"], 'Perhaps you meant "pgpool watchdog info".\n'],
    [["pcp", "nodeinfo"], 'Perhaps you meant "pgpool pcp node_info".\n'],
  ])("%p reports the unknown command and the closest match", async (args, output) => {
    const { out, err, exitCode } = await send("pgpool", ...args);
    expect([out, exitCode]).toEqual(["", 1]);
    expect(err).toContain(output);
    expect(err.split("\n").length).toBeLessThan(5);
  });

  test.each([
    ["pcp_node_info", [], "pcp_node_info"],
    ["pgpool", ["pcp", "node_info"], "pgpool pcp node_info"],
    ["pgpool", ["pcp", "node-info"], "pgpool pcp node_info"],
  ])("%s %p is the same tool under another name", async (argv0, args, name) => {
    const { out, err, exitCode } = await send(argv0, ...args, "--help");
    expect([err, exitCode]).toEqual(["", 0]);
    expect(out).toStartWith(`${name} - `);
  });

  test.each(["pcp", "watchdog"])("%s --help describes its commands", async (group) => {
    const { out, exitCode } = await send("pgpool", group, "--help");
    expect(exitCode).toBe(0);
    for (const { words, command } of await describeCommands()) {
      if (words[0] === group)
        expect(out.replaceAll(/ +/g, " ")).toContain(` ${words[1]} ${command.brief}\n`);
    }
    expect(await send("pgpool", group)).toEqual({ out: "", err: out, exitCode: 1 });
  });

  test("every command prints help to stdout for --help, and for -h unless it is the host", async () => {
    const others = ["check", "stop", "reload", "pcp", "watchdog", "completion", "version", "help"];
    const commands = [
      ...(await describeCommands()).map(({ words }) => words),
      ...others.map((name) => [name]),
    ];
    for (const words of commands) {
      const help = await send("pgpool", ...words, "--help");
      expect([words, help.err, help.out.includes("\nUsage:\n")]).toEqual([words, "", true]);
      expect([words, help.exitCode]).toEqual([words, 0]);
      if (!help.out.includes("-h, --host"))
        expect(await send("pgpool", ...words, "-h")).toEqual(help);
    }
  });

  test.each(["pgpool_setup", "watchdog_setup"])("%s --help exits with 1", async (name) => {
    expect(await send(name, "--help")).toMatchObject({ err: "", exitCode: 1 });
  });

  test.each([
    ["pcp_fly", [], "pcp_fly"],
    ["pgpool", ["pcp", "fly"], "pcp_fly"],
  ])("%s %p is not a PCP utility", async (argv0, args, name) => {
    expect(await send(argv0, ...args)).toEqual({
      out: "",
      err: `${name} is a invalid PCP utility\n`,
      exitCode: 1,
    });
  });
});

test("import -d does not enable stack traces", async () => {
  const { err } = await send("pgpool", "import", "-d", "/nowhere", "/nowhere/ini");
  expect(err).toBe('pgpool import: could not read "/nowhere/ini": No such file or directory\n');
});
