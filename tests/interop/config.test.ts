/**
 * Pgpool-II and pgpool must both accept a generated configuration or reject it with the same
 * message. The generator skips and documents intentional differences.
 */
import { afterAll, beforeAll, describe, expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import * as fc from "fast-check";
import { configSource } from "../../cmd/cli/load_config.ts";
import { ConfigError } from "../../core/base/errors.ts";
import { loadConfig } from "../../core/config/load.ts";
import type { ParamDef } from "../../core/config/parameters/param.ts";
import { paramNames, params } from "../../core/config/parameters/params.ts";
import { tryParseBool } from "../../core/config/value.ts";
import { findProgram, runCommand, Scope, testNeeding } from "../cluster/harness/harness.ts";

const pgpoolTest = await testNeeding("pgpool2");

let scope: Scope;
let dir = "";
beforeAll(() => {
  scope = new Scope();
  dir = scope.makeDir("conf");
});
afterAll(() => scope.close());

/**
 * What the real one says of a file, without log prefixes. `reload` reads the configuration and then
 * wants a pid file, which here is one that never exists: nobody else's server is signalled.
 */
async function theirs(file: string): Promise<string> {
  const { stdout, stderr } = await runCommand([
    findProgram("pgpool") ?? "pgpool",
    "-f",
    file,
    "reload",
  ]);
  const lines = `${stderr}${stdout}`
    .split("\n")
    .map((line) => line.replace(/^.*?pid \d+: /, ""))
    .filter((line) => /^(FATAL|DETAIL|HINT): /.test(line));
  const fatal = lines.findIndex((line) => line.startsWith("FATAL"));
  const output = fatal < 0 ? [] : lines.slice(fatal);
  return output[0] === "FATAL:  could not read pid file" ? "" : output.join("\n");
}

function ours(file: string): string {
  try {
    loadConfig(configSource(file));
    return "";
  } catch (error) {
    if (!(error instanceof ConfigError)) throw error;
    const { message, detail, hint } = error;
    const rest = [detail && `DETAIL:  ${detail}`, hint && `HINT:  ${hint}`];
    return [`FATAL:  ${message}`, ...rest.filter((line) => line !== undefined)].join("\n");
  }
}

async function sameResponse(text: string): Promise<void> {
  const file = join(dir, "pgpool.conf");
  // A comment without an end of line is a syntax error to the real one.
  writeFileSync(file, `pid_file_name = '${dir}/none.pid'\n${text}\n`);
  // pgpool also accepts PgBouncer's syslog facilities.
  const expected = (await theirs(file)).replace(
    "LOCAL6, LOCAL7",
    "$&, AUTH, AUTHPRIV, DAEMON, USER",
  );
  expect(ours(file)).toBe(expected);
}

const KEPT_AWAY: readonly string[] = [
  "pid_file_name",
  // Index-free health check values take units here, and only here.
  ...["health_check_period", "health_check_timeout", "health_check_retry_delay", "connect_timeout"],
  "wd_port", // without an index it is a line of 4.1
  "log_line_prefix", // the real one applies it to its own error
  // Words that came or went after 4.3.
  ...["backend_clustering_mode", "disable_load_balance_on_write"],
];

/** Known to 4.3, the release that distributions carry beside us. */
function knownTo43(name: (typeof paramNames)[number]): boolean {
  const { since }: ParamDef = params[name];
  return since === undefined || /^4\.[23](\.|$)/.test(since);
}

const name = fc.constantFrom(
  ...paramNames.filter(knownTo43).flatMap((base) => {
    const row: ParamDef = params[base];
    const indexed = row.perNode === undefined ? [] : [`${base}0`, `${base}1`, `${base}x`];
    return KEPT_AWAY.includes(base) ? indexed : [base, ...indexed];
  }),
);
const number = fc.oneof(
  fc.integer({ min: -10, max: 70_000 }).map(String),
  fc.constantFrom("1.5", "0x1F", "010", "08", "1e3", ".5", "5.", "1.e2", "1e", "0x", "+7", ""),
  fc.constantFrom("1.5h", "2min", "1us", "30s", "1.0001d", "4kB", "1.5MB", "1TB", "5 min", "5 5"),
  fc.constantFrom("2147483647", "2147483648", "99999999999999999999"),
);
const word = fc.constantFrom(
  ...["on", "off", "tru", "debug", "DEBUG1", "none", "verbose", "query", "heartbeat"],
  ...["stderr", "syslog,stderr", "LOCAL3", "a,b", "a:0", "a:b", "a:primary(0.5)"],
  ...["ALWAYS_PRIMARY", "ALLOW_TO_FAILOVER|DISALLOW_TO_FAILOVER"],
);
const setting = fc
  .tuple(name, fc.oneof(number, word))
  .filter(([name, text]) => !isAcceptedByThemAlone(name, text))
  .map(([name, text]) => `${name} = '${text}'`);

/** Pgpool-II takes every word for on, a word or half a number for a real, and any list of redirects. */
function isAcceptedByThemAlone(name: string, text: string): boolean {
  const row = params[name.replace(/[0-9x]$/, "") as keyof typeof params] as ParamDef | undefined;
  if (name.endsWith("redirect_preference_list")) return true;
  if (row?.type === "bool") return tryParseBool(text) === undefined;
  return row?.type === "real" && Number.isNaN(Number(text || "none"));
}

const { FC_SEED } = process.env;
const seed = Number(FC_SEED ?? 20_261_130);

/** Ways to write that `port` is 1, which both refuse, since ports begin at 1024. */
const lines = fc
  .tuple(
    fc.constantFrom("", "# it's\n", "\n\r\n\t\n", "max_pool = 7 # 'seven\n", "zork = 'a # b'\n"),
    fc.constantFrom("port", " port", "\tport"),
    fc.constantFrom("=", " = ", " ", "\t=\t"),
    fc.constantFrom("1", "'1'", "0x1", "+1", "01", "' 1 '", "1.0"),
    fc.constantFrom("", " ", "\r", "# one", " pcp_port = 2000", "\nmax_pool 3"),
  )
  .map((parts) => parts.join(""));

describe("a configuration file", () => {
  pgpoolTest(
    "with any parameter value is validated as by Pgpool-II",
    async () => {
      await fc.assert(fc.property(setting, sameResponse), { seed, numRuns: 300 });
    },
    60_000,
  );

  pgpoolTest(
    "yields the same value in any syntax variant",
    async () => {
      await fc.assert(fc.property(lines, sameResponse), { seed, numRuns: 200 });
    },
    60_000,
  );
});
