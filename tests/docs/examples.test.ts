/** Checks that the examples in the manual are valid. */
import { describe, expect, test } from "bun:test";
import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { classicNames } from "../../cmd/cli/classic_names.ts";
import { resolveProgram } from "../../cmd/main.ts";
import { parseHba } from "../../core/auth/hba.ts";
import { loadConfig } from "../../core/config/load.ts";
import { findParam } from "../../core/config/parameters/params.ts";
import { isPoolShowName } from "../../core/reports/show/response.ts";
import { pgpoolCommandOf } from "../../core/sql/syntax/pgpool_command.ts";
import { type Found, locationOf, pages, root } from "./manual.ts";

const examples = pages.flatMap((page) => page.examples);
const spans = pages.flatMap((page) => page.spans);

/** What was found, with the place of each, for a list that ought to be empty. */
const received = (found: readonly (readonly [Found, string])[]): readonly string[] =>
  found.map(([at, complaint]) => `${locationOf(at)}: ${complaint}`);

describe("pgpool.conf", () => {
  /** What the program says of these lines at its start. */
  function complaintsOf(text: string): readonly string[] {
    // Most examples leave the servers out.
    const server =
      "\nbackend_hostname0 = 'there'\nbackend_port0 = 5432\nbackend_data_directory0 = '/data'\n";
    const files: { readonly [path: string]: string } = /^\[(databases|users|peers)\]/m.test(text)
      ? {
          "/etc/pgpool.conf": `pools_file = 'pools.ini'${server}`,
          "/etc/pools.ini": `[databases]\n${text}`,
        }
      : { "/etc/pgpool.conf": text + server, "/etc/pools.ini": "[databases]" };
    const readFile = (path: string) => files[path] ?? "0"; // pgpool_node_id
    try {
      const loaded = loadConfig({ file: "/etc/pgpool.conf", readFile, osHostname: "here" });
      return loaded.messages.map(({ message }) => message);
    } catch (error) {
      return [String(error)];
    }
  }

  test("examples load without warnings", () => {
    const configurations = examples.filter(({ language }) => language === "ini");
    expect(configurations.length).toBeGreaterThan(10);
    const wrong = configurations.flatMap((example) =>
      complaintsOf(example.text).map((complaint) => [example, complaint] as const),
    );
    expect(received(wrong)).toEqual([]);
  });

  test("settings in the text are right", () => {
    const settings = spans.filter(({ text }) => {
      const name = /^([a-z]\w*) = ./.exec(text)?.[1] ?? "";
      return findParam(name.replace(/(N|\d+)$/, "")) !== undefined;
    });
    expect(settings.length).toBeGreaterThan(20);
    const cluster = "hostname0 = 'here'\nwd_port0 = 9000\n"; // for use_watchdog
    const wrong = settings.flatMap((span) => {
      const text = span.text.replace(/^(\w+)N /, "$10 ");
      return complaintsOf(cluster + text).map((complaint) => [span, complaint] as const);
    });
    expect(received(wrong)).toEqual([]);
  });

  test("parameter tables list only existing parameters", () => {
    const names = pages.flatMap(({ lines }) =>
      lines.flatMap((head, at) => {
        if (!head.text.startsWith("| parameter |")) return [];
        const end = lines.findIndex((line, later) => later > at && !line.text.startsWith("|"));
        return lines.slice(at + 2, end).flatMap((row) => {
          const [cell = ""] = row.text.slice(1).split(" | ");
          return [...cell.matchAll(/`([a-z]\w+)[^`]*`/g)].map(([, text = ""]) => ({
            ...row,
            text,
          }));
        });
      }),
    );
    expect(names.length).toBeGreaterThan(200);
    const unknown = names.filter(
      ({ text }) => findParam(text.replace(/(N|\d+)$/, "")) === undefined,
    );
    expect(received(unknown.map((name) => [name, name.text]))).toEqual([]);
  });
});

test("pool_hba.conf lines load without warnings", () => {
  const rules = examples.filter(({ language }) => language === "hba");
  expect(rules.length).toBeGreaterThan(0);
  const wrong = rules.flatMap((example) => {
    const options = {
      path: "pool_hba.conf",
      readFile: () => ({ reason: "none" }),
      tlsEnabled: true,
    };
    return parseHba(example.text, options).messages.map(
      ({ message }) => [example, message] as const,
    );
  });
  expect(received(wrong)).toEqual([]);
});

describe("commands", () => {
  const ours: ReadonlySet<string> = new Set(["pgpool", ...classicNames]);

  /** The simple commands of a shell's text that run a program of ours. */
  function commandsIn(text: string): readonly (readonly string[])[] {
    return text
      .replace(/(^|\s)#.*$/gm, "")
      .split(/\$\(|&&|[()|;\n]/)
      .map((command) => command.trim().split(/\s+/))
      .filter(([program = ""]) => ours.has(program.split("/").at(-1) ?? ""));
  }

  /** What the program says of the options: with --help after them it does nothing else. */
  async function complaintOf([program = "", ...args]: readonly string[]): Promise<string> {
    if (args.join(" ") === "version") return ""; // no options to check
    let output = "";
    const send = (text: string) => {
      output += text;
    };
    const choice = resolveProgram(program, args);
    const call = { program: choice.program, out: send, err: send };
    await choice.run([...choice.args, "--help"], call);
    return output.startsWith(`${choice.program} - `) ? "" : output;
  }

  test("use only supported options", async () => {
    const shell = examples.filter(({ language }) => language === "sh");
    const inText = spans.filter(({ text }) => text.includes(" ") && !text.includes("…"));
    const commands = [...shell, ...inText].flatMap((found) =>
      commandsIn(found.text).map((command) => [found, command] as const),
    );
    expect(commands.length).toBeGreaterThan(40);
    const wrong: (readonly [Found, string])[] = [];
    for (const [found, command] of commands) {
      const complaint = await complaintOf(command);
      if (complaint !== "") wrong.push([found, `${command.join(" ")}: ${complaint}`]);
    }
    expect(received(wrong)).toEqual([]);
  });

  test("of npm are in package.json", () => {
    const { scripts } = JSON.parse(readFileSync(join(root, "package.json"), "utf8")) as {
      readonly scripts: { readonly [name: string]: string };
    };
    const named = [...examples, ...spans].flatMap((found) =>
      [...found.text.matchAll(/npm run ([\w:]+)/g)].map(([, name = ""]) => [found, name] as const),
    );
    expect(named.length).toBeGreaterThan(20);
    expect(received(named.filter(([, name]) => scripts[name] === undefined))).toEqual([]);
  });
});

test("pgpool statements are recognized", () => {
  const lines = examples.flatMap((example) =>
    example.text.split("\n").map((text) => ({ ...example, text })),
  );
  const statements = [...lines, ...spans].flatMap((found) => {
    const quoted = [...found.text.matchAll(/ -c '([^']+)'/g)].map(([, sql = ""]) => sql);
    return [found.text, ...quoted]
      .filter((sql) => /^(PGPOOL |SHOW pool_)/.test(sql) && !sql.includes("…"))
      .filter((sql) => !/^PGPOOL( SHOW| SET| RESET| EXPLAIN ROUTE)?$/.test(sql)) // named, not written out
      .map((sql) => ({ ...found, text: sql.replace(/;$/, "") }));
  });
  expect(statements.length).toBeGreaterThan(30);
  const wrong = statements.filter(({ text }) => {
    const shown = /^SHOW (\w+)$/.exec(text)?.[1];
    return shown === undefined ? pgpoolCommandOf(text) === undefined : !isPoolShowName(shown);
  });
  expect(received(wrong.map((statement) => [statement, statement.text]))).toEqual([]);
});

test("messages in the error reference exist in the source", () => {
  const sources = ["core", "proxy", "pcp", "watchdog", "cmd"].map(sourceIn).join("\n");
  const page = pages.find(({ path }) => path === "docs/reference/errors.md");
  const rows = page?.lines.filter(({ text }) => text.startsWith("| `")) ?? [];
  const messages = rows.flatMap((row) => {
    const [cell = ""] = row.text.slice(2).split(" | ");
    return [...cell.matchAll(/`([^`]+)`/g)].map(([, text = ""]) => ({ ...row, text }));
  });
  expect(messages.length).toBeGreaterThan(50);
  const unknown = messages.filter(({ text }) =>
    text.split("…").some((part) => !sources.includes(part.trim())),
  );
  expect(received(unknown.map((message) => [message, message.text]))).toEqual([]);
});

function sourceIn(folder: string): string {
  return readdirSync(join(root, folder), { recursive: true, encoding: "utf8" })
    .filter((name) => name.endsWith(".ts"))
    .map((name) => readFileSync(join(root, folder, name), "utf8"))
    .join("\n");
}
