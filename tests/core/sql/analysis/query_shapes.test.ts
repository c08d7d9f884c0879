import { beforeAll, describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { visitNodes } from "../../../../core/sql/analysis/clauses.ts";
import { QueryShapes } from "../../../../core/sql/analysis/query_shapes.ts";
import { LiteralScanner, TEXT_START } from "../../../../core/sql/syntax/literals.ts";
import {
  type Parameterized,
  Parameterizer,
  requestOfQuery,
} from "../../../../core/sql/syntax/parameterize.ts";
import { constantOf, numberField } from "../../../../core/sql/syntax/parse_tree.ts";
import { ByteWriter } from "../../../../core/wire/bytes.ts";
import { compileGrammar, Grammar } from "../../../../proxy/parser/grammar.ts";
import { StatementParser } from "../../../../proxy/parser/parser.ts";

const numRuns = Number(process.env["FC_RUNS"] ?? 300);
let parser: StatementParser;
let grammar: Grammar;
beforeAll(async () => {
  parser = await StatementParser.load();
  grammar = await Grammar.instantiate(await compileGrammar());
});

const queryOf = (sql: string) =>
  new ByteWriter().begin(0x51).bytes(Buffer.from(sql)).int8(0).end().take();
const newShapes = () => new QueryShapes((sql) => parser.preparable(sql, []));

/** Also checks the framing of both parts. */
function decode(converted: Parameterized) {
  const parse = Buffer.from(converted.parse);
  expect([parse[0], parse.readInt32BE(1), parse[5]]).toEqual([0x50, parse.length - 1, 0]);
  const end = parse.indexOf(0, 6);
  const count = parse.readInt16BE(end + 1);
  expect(parse.length).toBe(end + 3 + 4 * count);
  const types = Array.from({ length: count }, (_, i) => parse.readInt32BE(end + 3 + 4 * i));
  const bind = Buffer.from(converted.values);
  expect([bind.readInt16BE(0), bind.readInt16BE(2)]).toEqual([0, count]);
  let at = 4;
  const values = types.map(() => {
    const start = at + 4;
    at = start + bind.readInt32BE(at);
    return bind.toString("utf8", start, at);
  });
  expect([...bind.subarray(at)]).toEqual([0, 0]);
  return { sql: parse.toString("utf8", 6, end), types, values };
}

function send(shapes: QueryShapes, sql: string) {
  const result = shapes.parameterize(requestOfQuery(queryOf(sql)));
  return typeof result === "string" ? result : decode(result);
}

/** The result for the last value, after the others were sent. */
function sendAll(template: string, values: readonly string[], shapes = newShapes()) {
  return values.map((value) => send(shapes, template.split("?").join(value))).at(-1);
}

const byA = "SELECT * FROM t WHERE a = ?";

test("only varying literals in value positions are replaced, from the third query on", () => {
  const template = "SELECT ? FROM t /* 1 */ WHERE s = 'new' AND a = ? LIMIT ?; -- 'x";
  expect(sendAll(template, ["1", "2"])).toBe("not_repeated");
  expect(sendAll(template, ["1", "2", "3"])).toEqual({
    sql: "SELECT 3 FROM t /* 1 */ WHERE s = 'new' AND a = $1 LIMIT 3; -- 'x",
    types: [23],
    values: ["3"],
  });
});

test("a literal is replaced from when it first varies", () => {
  const unchanged = { sql: "SELECT * FROM t WHERE a = 1", types: [], values: [] };
  expect(sendAll(byA, ["1", "1", "1", "1"])).toEqual(unchanged);
  expect(sendAll(byA, ["1", "1", "1", "2", "1"])).toMatchObject({ values: ["1"] });
});

test.each([
  ["0", 23],
  ["2147483647", 23],
  ["-2147483648", 23],
  ["000000000000000000000007", 23],
  ["2147483648", 20],
  ["-2147483649", 20],
  ["9223372036854775807", 20],
  ["-9223372036854775808", 20],
  ["9223372036854775808", 1700],
  ["-9223372036854775809", 1700],
  ["1.", 1700],
  ["-1.50", 1700],
  ["1E+3", 1700],
])("%s has the type %d", (value, type) => {
  const expected = { sql: "SELECT * FROM t WHERE a = $1", types: [type], values: [value] };
  expect(sendAll(byA, ["1", "2", value])).toEqual(expected);
});

describe("literals beside parameters", () => {
  const hex = (text: string) => Buffer.from(text.replaceAll(" ", ""), "hex");
  const convert = (types: string, values: string) => {
    const shapes = newShapes();
    return [5, 6, 7]
      .map((id) => queryOf(`SELECT * FROM t WHERE a = $2 AND id IN (${id}) LIMIT $1`))
      .map((text) => shapes.parameterize({ text, types: hex(types), values: hex(values) }))
      .at(-1);
  };
  const own = "00000001 31 ffffffff";

  test.each([
    ["text", "0000", "0000"],
    ["one binary", "0001 0001", "0003 0001 0001 0000"],
    ["mixed", "0002 0000 0001", "0003 0000 0001 0000"],
  ])("follow those in %s format, and keep the result formats", (_, formats, expected) => {
    const form = convert("00000014", `${formats} 0002 ${own} 0001 0001`) as Parameterized;
    const sql = Buffer.from("SELECT * FROM t WHERE a = $2 AND id IN ($3) LIMIT $1");
    const types = hex("00 0003 00000014 00000000 00000017");
    expect(Buffer.from(form.parse.subarray(6))).toEqual(Buffer.concat([sql, types]));
    expect(Buffer.from(form.values)).toEqual(hex(`${expected} 0003 ${own} 00000001 37 0001 0001`));
  });

  test.each([
    ["too few values", "", "0000 0001 00000001 31 0000"],
    ["a truncated value", "", "0000 0002 00000001 31 00000009 31 0000"],
    ["the type of an unused parameter", "00000017".repeat(3), `0000 0002 ${own} 0000`],
    ["too many formats", "", `0003 0000 0000 0000 0002 ${own} 0000`],
  ])("stay in a request with %s", (_, types, values) => {
    expect(convert(types, values)).toBe("unsupported");
  });
});

test("a parameter is separated from adjacent words", () => {
  expect(sendAll("SELECT * FROM t WHERE a LIKE?AND b", ["'a'", "'b'", "'''é\\'"])).toEqual({
    sql: "SELECT * FROM t WHERE a LIKE $1 AND b",
    types: [0],
    values: ["'é\\"],
  });
});

test("a minus that is not a sign stays in the text", () => {
  for (const operation of ["a-?", "a - ?", "a @-?", "a !=-?"]) {
    const template = `SELECT * FROM t WHERE ${operation}`;
    const expected = { sql: template.replace("?", "$1"), values: ["3"] };
    expect(sendAll(template, ["1", "2", "3"])).toMatchObject(expected);
  }
  for (const cast of ["::text", " /**/ ::text"]) {
    expect(sendAll(byA + cast, ["1", "2", "3", "-4"])).toBe("not_repeated");
  }
});

test("200 literals are converted, and more are too long", () => {
  const list = (length: number) => `SELECT * FROM t WHERE a IN (${Array(length).fill("?")})`;
  let number = 0;
  expect(sendAll(list(200), ["1", "2", "3"])).toMatchObject({
    sql: list(200).replaceAll("?", () => `$${++number}`),
    values: Array(200).fill("3"),
  });
  expect(sendAll(list(201), ["1"])).toBe("too_long");
  expect(sendAll(byA, [`'${"x".repeat(33_000)}'`])).toBe("too_long");
});

test("unsupported text is refused at once", () => {
  const tails = [
    "$1",
    "$1a",
    "$$x$$",
    "E'x'",
    "b'1'",
    "X'1'",
    "n'x'",
    "U&'x'",
    "0x1F",
    "1_000",
    "1e",
  ];
  tails.push("1..2", "'x", '"x', "1 /* /* */", "'x'\n'y'", "'x' --\n'y'", "1; SELECT 2");
  tails.push("1\0", "'\0'", '"\0"', "1 --\0", "1 /*\0*/");
  const texts = ["", "BEGIN", "/* SELECT", "selection", ...tails.map((tail) => `SELECT ${tail}`)];
  expect(texts.filter((sql) => send(newShapes(), sql) !== "unsupported")).toEqual([]);
  expect(send(newShapes(), "/* a */ ( -- b\n(select a$1, date'x' FROM t))")).toBe("not_repeated");
});

describe("analysis", () => {
  test("an unusual value does not disqualify its shape", () => {
    for (const odd of ["'today'", "'a\\b'", "E'a\\\\b'"]) {
      const result = sendAll(byA, [odd, odd, odd, "'a'", "'b'", "'c'"]);
      expect(result).toMatchObject({ values: ["c"] });
    }
  });

  test("a refusal is cached, unless it is transient", () => {
    const answers = ["check_failed", "user_function", "unsupported"] as const;
    let calls = 0;
    const shapes = new QueryShapes(() => answers[calls++] ?? "unsupported");
    expect(sendAll(byA, ["1", "2", "3"], shapes)).toBe("check_failed");
    expect(sendAll(byA, ["4", "5", "6"], shapes)).toBe("user_function");
    expect(calls).toBe(2);
  });

  test("unused shapes are evicted, and used ones stay", () => {
    const shapes = newShapes();
    const unused = "SELECT * FROM u WHERE a = ?";
    for (const template of [byA, unused]) sendAll(template, ["1", "2", "3"], shapes);
    for (let i = 0; i < 20_000; i++) {
      sendAll(`SELECT 1, c${i} FROM t`, ["", ""], shapes);
      if (i % 1000 === 0) expect(sendAll(byA, ["4"], shapes)).toMatchObject({ values: ["4"] });
    }
    expect(sendAll(unused, ["4"], shapes)).toBe("not_repeated");
  });
});

describe("compared with PostgreSQL's parser", () => {
  const quote = (text: string) => `'${text.replaceAll("'", "''")}'`;
  const pieces = ["'", '"', "\\", "--", "/*", "*/", "$1", ";", "\n", "é", "😀", "7", "e", " "];
  const text = fc.array(fc.constantFrom(...pieces), { maxLength: 5 }).map((all) => all.join(""));
  const number = fc.oneof(
    fc.bigInt({ min: -(2n ** 64n), max: 2n ** 64n }).map(String),
    fc.integer().map(String),
    fc.constantFrom("1.", ".5", "-.5", "-0.50", "1e5", "-1.5E-3", "007"),
  );
  const literal = fc.oneof(text.map(quote), number);
  const blank = fc.constantFrom("", "", " ", "\n", "/* '1 /* 2 */ */", "-- '3\n");
  const column = fc.constantFrom("a", "e", "t1.b2", "c$1", '"4\'"', '"x""5"', "é6", "(a)");
  const operator = fc.constantFrom("=", "<", ">=", "<>", "!=", "-", "+", "@>", "||", " LIKE");
  const suffix = fc.constantFrom("", "", "::text", "^2");
  const atom = fc.tuple(column, blank, operator, blank, literal, blank, suffix, blank);
  const statement = fc
    .array(atom, { minLength: 1, maxLength: 4 })
    .map((atoms) => `SELECT FROM t WHERE ${atoms.map((parts) => parts.join("")).join(" AND ")}`);

  function treeOf(sql: string): unknown {
    const outcome = grammar.parse(sql);
    return outcome.kind === "tree" ? outcome.tree : undefined;
  }

  test("the scanner finds the same constants", async () => {
    const property = fc.property(statement, (sql) => {
      const scanner = new LiteralScanner();
      const query = queryOf(sql);
      const tree = treeOf(sql);
      fc.pre(tree !== undefined && scanner.scan(query) === undefined);
      const constants: { at: number; isString: boolean }[] = [];
      visitNodes(tree, (tag, node) => {
        if (tag !== "A_Const") return;
        const isString = constantOf({ A_Const: node }).kind === "string";
        constants.push({ at: numberField(node, "location") + TEXT_START, isString });
      });
      constants.sort((a, b) => a.at - b.at);
      expect(scanner.count).toBe(constants.length);
      for (const [index, { at, isString }] of constants.entries()) {
        expect(query[scanner.start(index)] === 0x27).toBe(isString);
        // The two may disagree on whether a minus is part of the number.
        const isAtMinus = query[Math.min(at, scanner.start(index))] === 0x2d;
        if (!isAtMinus) expect(scanner.start(index)).toBe(at);
      }
    });
    await fc.assert(property, { numRuns });
  });

  test("whichever literals are replaced, an accepted statement is equivalent", async () => {
    /** The tree without offsets, and with constants in place of parameters. */
    const canonical = (tree: unknown, constants: readonly unknown[] = []) =>
      JSON.stringify(tree, (key, value) => {
        if (key === "location") return undefined;
        return value?.ParamRef === undefined ? value : constants[value.ParamRef.number - 1];
      });
    const constantFor = (value: string, type: number | undefined) => {
      let found: unknown;
      visitNodes(treeOf(`SELECT ${type === 0 ? quote(value) : value}`), (tag, node) => {
        if (tag === "A_Const") found = { A_Const: node };
      });
      return found;
    };
    const property = fc.property(statement, fc.nat(), (sql, mask) => {
      const scanner = new LiteralScanner();
      const query = queryOf(sql);
      // A comment can expose a $1 in a string, and a Query has no value for it.
      fc.pre(scanner.scan(query) === undefined && scanner.parameters === 0);
      // A hash collision could select any subset.
      const replaced = [...Array(scanner.count).keys()].filter((index) => (mask >> index) & 1);
      const form = new Parameterizer().convert(requestOfQuery(query), scanner, replaced);
      const converted = decode(form as Parameterized);
      const tree = treeOf(converted.sql);
      const analysis = parser.preparable(converted.sql, converted.types);
      fc.pre(typeof analysis !== "string" && analysis.lastNonValueParameter === 0);
      const constants = converted.values.map((value, i) => constantFor(value, converted.types[i]));
      expect(canonical(tree, constants)).toBe(canonical(treeOf(sql)));
    });
    await fc.assert(property, { numRuns });
  });
});
