import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { type ConfigFileError, parseConfFile } from "../../../core/config/conf_file.ts";

const FILE = "/etc/p.conf";
const parse = (text: string) => parseConfFile(FILE, () => text);
const read = (text: string) =>
  parse(text).settings.map(({ name, value }): [string, string] => [name, value]);
const causes = (text: string) =>
  parse(text).configErrors.map(({ detail = "" }) => detail.replace(/^parse error at /, ""));

describe("a line is a setting", () => {
  const cases: [string, string, [string, string][]][] = [
    ["the equals sign is optional", "port 22050", [["port", "22050"]]],
    [
      "one line may hold several",
      "port = 22050 pcp_port = 22051",
      [
        ["port", "22050"],
        ["pcp_port", "22051"],
      ],
    ],
    ["lines may end as DOS does", "\r\nport = 1\r\n", [["port", "1"]]],
    ["or as an old Macintosh", "# mine\rport = 1\r#", [["port", "1"]]],
    ["a comment ends a line", "port = 1 # not 'this'\n# nor that\n", [["port", "1"]]],
    ["a comment may end the file", "port = 1 #", [["port", "1"]]],
    ["a # within quotes is data", "a = 'x # y'", [["a", "x # y"]]],
    ["a quote is written twice", "a = 'it''s'", [["a", "it's"]]],
    ["or after a backslash", "a = 'it\\'s'", [["a", "it's"]]],
    ["the last sign too may be such a quote", "a = 'x\\''", [["a", "x'"]]],
    ["a backslash before anything else stays", "a = 'a\\.b\\\\'", [["a", "a\\.b\\\\"]]],
    ["a backslash may be the last sign", "a = 'C:\\x\\'", [["a", "C:\\x\\"]]],
    ["a quote may be all there is", "a = ''''", [["a", "'"]]],
    ["an empty string is a value", "a = ''", [["a", ""]]],
    ["double quotes are quotes", 'a = "it\'s"', [["a", "it's"]]],
    ["and doubled in the same way", 'a = """x\\""', [["a", '"x"']]],
    ["a star needs no quotes", "listen_addresses = *", [["listen_addresses", "*"]]],
    ["a bare word may have - . _ : /", "a = standby/log-1.x:y", [["a", "standby/log-1.x:y"]]],
    ["an address needs no quotes", "a = 127.0.0.1", [["a", "127.0.0.1"]]],
    ["nor does a path", "a = /tmp/x", [["a", "/tmp/x"]]],
    ["nor do flags", "a = X|Y", [["a", "X|Y"]]],
    [
      "a unit belongs to its number",
      "a = 5min b = 0x10kB c = +3 d = 010 e = 1.5h",
      [
        ["a", "5min"],
        ["b", "0x10kB"],
        ["c", "+3"],
        ["d", "010"],
        ["e", "1.5h"],
      ],
    ],
    [
      "so does a unit behind a blank",
      "a = 5 min\nb = 64 MB # more\nc = 1.5 h d = 3\ne = 7",
      [
        ["a", "5 min"],
        ["b", "64 MB"],
        ["c", "1.5 h"],
        ["d", "3"],
        ["e", "7"],
      ],
    ],
    ["digits may be grouped", "a = 1_000", [["a", "1_000"]]],
    [
      "a missing value is empty",
      "a =\nb = # none\nc =",
      [
        ["a", ""],
        ["b", ""],
        ["c", ""],
      ],
    ],
    ["letters beyond ASCII make names", "größe = 1", [["größe", "1"]]],
    ["names keep their case", "PORT = 1", [["PORT", "1"]]],
    ["INCLUDE is a name like others", "INCLUDE 'zz'", [["INCLUDE", "zz"]]],
    [
      "blanks copied from a web page are blanks",
      "\u00a0port\u00a0=\u200b5\u00a0min\u00a0\nssl = on\ufeff",
      [
        ["port", "5 min"],
        ["ssl", "on"],
      ],
    ],
    ["the end mark of DOS is a blank", "port = 1\r\n\x1a", [["port", "1"]]],
  ];
  test.each(cases)("%s", (_, text, expected) => {
    expect(causes(text)).toEqual([]);
    expect(read(text)).toEqual(expected);
  });
});

describe("an invalid line is rejected with the reason", () => {
  const cases: [string, string][] = [
    ["port = 2000;", '";" after "2000" cannot be part of the value of "port"'],
    ["a = x, y", '"y" cannot be part of the value of "a"'],
    ["a = my server", '"server" cannot be part of the value of "a"'],
    ["a = 5 or more", '"more" cannot be part of the value of "a"'],
    ["a = $HOME/x", '"$HOME/x" cannot be part of the value of "a"'],
    ["a = 'b", 'the value of "a" has no closing quote'],
    [
      "sr_check_password = my secret",
      'the value of "sr_check_password" needs quotes, or has one too many',
    ],
    ["wd_authkey = 'it's secret'", 'the value of "wd_authkey" needs quotes, or has one too many'],
    ["a = 'b'c", '"c" cannot be part of the value of "a"'],
    ["a = \u2018b\u2019", 'the value of "a" has typographic quotes: "\u2018b\u2019"'],
    ["a = b\u201d", 'the value of "a" has typographic quotes: "\u201d"'],
    ["port", '"port" has no value'],
    ["= 1", 'expected a parameter name, found "="'],
    ["5432", 'expected a parameter name, found "5432"'],
    ["[pgpool]", 'expected a parameter name, found "[pgpool]"'],
    ["port: 5432", 'expected a parameter name, found "port:"'],
    ["'port' = 1", `expected a parameter name, found "'"`],
    ["\0\0", 'expected a parameter name, found "\\x0\\x0"'],
  ];
  test.each(cases)("%j", (text, cause) => {
    expect(causes(`\n${text}\nz = 1`)).toEqual([`line 2: ${cause}`]);
    expect(read(`\n${text}\nz = 1`)).toEqual([["z", "1"]]);
  });

  test("with its location", () => {
    const [error] = parse("\nport = 1;").configErrors;
    expect(error).toMatchObject({ file: FILE, line: 2, severity: "FATAL" });
    expect(error?.message).toBe('syntax error in configuration file "/etc/p.conf"');
  });
});

describe("include", () => {
  const files = (texts: Record<string, string>) => (path: string) => texts[path];
  const received = (configErrors: readonly ConfigFileError[]) =>
    configErrors.map(({ file, line, message }) => `${file}:${line} ${message}`);

  test("inlines another file, relative to the including file", () => {
    const { settings, configErrors } = parseConfFile(
      "/etc/a.conf",
      files({
        "/etc/a.conf": "x = 1 include 'sub/b.conf' z = 3",
        "/etc/sub/b.conf": "\ny = 2 include = c",
        "/etc/sub/c": "w = 4",
      }),
    );
    expect(configErrors).toEqual([]);
    expect(settings.map(({ name, file, line }) => `${name} ${file}:${line}`)).toEqual([
      "x /etc/a.conf:1",
      "y /etc/sub/b.conf:2",
      "w /etc/sub/c:1",
      "z /etc/a.conf:1",
    ]);
  });

  test("of a missing file is an error at that line", () => {
    const readFile = files({ "/etc/a.conf": "\ninclude 'zz'\nx = 1" });
    const { settings, configErrors } = parseConfFile("/etc/a.conf", readFile);
    expect(settings).toHaveLength(1);
    expect(received(configErrors)).toEqual([
      '/etc/a.conf:2 could not open configuration file: "/etc/zz"',
    ]);
  });

  test("recursion has a depth limit", () => {
    expect(received(parseConfFile("/etc/a.conf", () => "include 'a.conf'").configErrors)).toEqual([
      '/etc/a.conf:1 could not open configuration file "a.conf": maximum nesting depth exceeded',
    ]);
  });
});

test("arbitrary input yields settings and errors, never an exception", async () => {
  const pieces = fc.constantFrom(
    ...[
      "'",
      '"',
      "\\",
      "\n",
      "\r",
      "=",
      "#",
      "0x",
      "1.5",
      "a",
      "port",
      " ",
      ";",
      "é",
      "\0",
      "\u00a0",
    ],
  );
  const text = fc.oneof(
    fc.string(),
    fc.array(pieces).map((parts) => parts.join("")),
  );
  await fc.assert(
    fc.property(text, (any) => {
      const { settings, configErrors } = parse(any);
      const lines = any.split(/\r\n?|\n/).length;
      for (const { name, line } of settings) expect(name !== "" && line <= lines).toBe(true);
      expect(configErrors.length).toBeLessThanOrEqual(lines);
    }),
  );
});

test("quoted values with doubled quotes round-trip", async () => {
  const body = fc.string().filter((any) => !/[\n\r]|\\'|\\$/.test(any));
  await fc.assert(
    fc.property(body, (any) => {
      expect(read(`a = '${any.replaceAll("'", "''")}'\nb = 'x'`)).toEqual([
        ["a", any],
        ["b", "x"],
      ]);
    }),
  );
});
