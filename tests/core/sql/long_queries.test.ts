/** SQL must be processed in linear time, since it blocks all other clients. */
import { expect, test } from "bun:test";
import { join } from "node:path";
import { StatementParser } from "../../../proxy/parser/parser.ts";

const many = (part: (i: number) => string, length = 50_000) =>
  Array.from({ length }, (_, i) => part(i));
/** The regex engine aborts backtracking after about a second, so 100 repetitions expose it. */
const columns = (text: string) => `SELECT ${many(() => text, 100).join("\n, ")}\nFROM t`;
const dashes = "-".repeat(100);

const texts: readonly [string, string][] = [
  ["a line of dashes behind a string", columns(`'a'\n${dashes}`)],
  ["a line of dashes behind a string with a prefix", columns(`E'a'\n${dashes}`)],
  ["dashes in the line of a string", columns(`E'a' ${dashes}`)],
  ["strings with a prefix", `SELECT ${many(() => "E'a'").join(", ")}`],
  ["quotes without an end", many((i) => `$a${i}$`).join(" ")],
  ["a long word in a block", `DO '${"a".repeat(50_000)}'`],
  ["quoted words in a block", `DO '${many(() => '"a"').join("")}'`],
  [
    "calls with strings in a block",
    `DO $$${many(() => "set_config('(', ('', ", 10_000).join("")}$$`,
  ],
  ["a long number", `PGPOOL SET client_min_messages TO ${"1".repeat(16_000)}x`],
  ["passwords", many((i) => `PASSWORD $a${i}$`).join(" ")],
  ["passwords in a string", `SELECT '${many(() => "password=").join("")}'`],
  ["passwords before comments", many(() => "password--").join("")],
  ["strings that begin like comments", `SELECT ${many(() => "'--'").join(", ")}`],
  ["a setting without an end", `SELECT set_config('${many(() => "a.").join("")}`],
  [
    "settings behind dashes",
    `SELECT 1 ${many(() => "-- set a ").join("")}\n${many(() => "x\nset a").join("")}`,
  ],
  ["blanks", `SHOW${" ".repeat(200_000)}; x`],
];

/** Runs in a separate process, because a regular expression match cannot be interrupted. */
const script = `
  const names = ${JSON.stringify([
    ...[
      "proxy/parser/parser.ts",
      "proxy/isolation/inspection/session_state.ts",
      "core/sql/syntax/tokens.ts",
      "core/log/redact.ts",
    ],
    ...["core/sql/syntax/parse_time.ts", "core/reports/console/command.ts"],
  ])};
  const modules = await Promise.all(names.map((name) => import(process.argv[1] + name)));
  const all = Object.assign({}, ...modules);
  const parser = await all.StatementParser.load();
  for (const [name, sql] of JSON.parse(await Bun.stdin.text())) {
    console.log(name);
    parser.analysis(sql);
    new all.TokenizedSql(sql);
    all.redactPasswords(sql);
    all.hasRelativeTime(sql);
    all.namesInCode(sql);
    try {
      all.parseConsoleCommand(sql);
    } catch {} // not a console command
  }
  console.log("done");`;

test("no query string blocks the event loop", () => {
  const { stdout } = Bun.spawnSync(
    [process.execPath, "-e", script, join(import.meta.dir, "../../../")],
    { stdin: Buffer.from(JSON.stringify(texts)), timeout: 60_000 },
  );
  expect(stdout.toString().trim().split("\n")).toEqual([...texts.map(([name]) => name), "done"]);
}, 90_000);

const parser = await StatementParser.load();
const row = (part: string) => part.repeat(2000);

test.each([
  ["signs", `SELECT 1 ${row("+-")} 1`, false],
  ["comments", `SELECT 1 ${row("/**/")}`, false],
  ["nested comments", `SET a = 1 ${row("/*")}${row("*/")}`, false],
  ["signs behind a comment", `SET a = /* b */${row("+")}1`, false],
  ["stars in a comment", `SET a = 1 /*${row("*")}*/`, true],
  ["dashes in a comment", `SET a = 1 /*${row("-")}*/ ${row("-")}`, true],
  ["signs and comments in a string", `SET a = '${row("+/*")}'`, true],
  ["signs in a block", `DO $$${row("+")}$$`, true],
])("a run of %s is parsed unless lexing would be quadratic", (_name, sql, isParsed) => {
  expect(parser.analysis(sql).isAnalysed).toBe(isParsed);
});
