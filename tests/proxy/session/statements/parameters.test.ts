import { describe, expect, test } from "bun:test";
import { encodeBackend } from "../../../../core/wire/backend.ts";
import { encodeFrontend } from "../../../../core/wire/frontend.ts";
import { isBoundAsText, typedParseOfSql } from "../../../../proxy/session/statements/parameters.ts";

const [INT4, UNKNOWN, OWN_TYPE] = [23, 705, 20_000];

const parse = (statement: string, sql: string, parameterTypes: readonly number[]) =>
  encodeFrontend({ kind: "Parse", statement, sql, parameterTypes });

describe("a PREPARE is repeated", () => {
  const query = " SELECT $1, $2";
  const repeated = (head: string, parameterTypes: number[], areCopies: boolean) => {
    const description = encodeBackend({ kind: "ParameterDescription", parameterTypes });
    const statement = { name: "s", sql: head + query, described: { description, columns: "" } };
    return typedParseOfSql(statement, areCopies);
  };

  test.each([
    "PREPARE s AS",
    "/* as */ prepare s(numeric(4, 2))as",
    'PREPARE "as" (int, unknown) AS',
    `PREPARE U&"s" UESCAPE '!' (int) AS`,
  ])("as a Parse with the same positions: %s", (head) => {
    const sql = " ".repeat(head.length) + query;
    expect(repeated(head, [INT4, OWN_TYPE], true)).toEqual(parse("s", sql, [INT4, OWN_TYPE]));
    expect(repeated(head, [INT4, OWN_TYPE], false)).toEqual(parse("s", sql, [INT4, 0]));
  });

  test("as it is when it declares all types", () => {
    expect(repeated("PREPARE s (int, int[]) AS", [INT4, 1007], true)).toBeUndefined();
  });

  test("as it is when a declared type may have another OID", () => {
    expect(repeated("PREPARE s (mood) AS", [OWN_TYPE, INT4], false)).toBeUndefined();
  });
});

describe("isBoundAsText", () => {
  const verdict = (types: number[], next: Uint8Array) => {
    const message = parse("", "SELECT $1, $2", types);
    return isBoundAsText(Buffer.concat([message, next]), 0, message.length);
  };
  const bind = (parameterFormats: (0 | 1)[], statement = "") =>
    encodeFrontend({
      ...{ kind: "Bind", portal: "p", statement, parameterFormats },
      parameters: [Buffer.from("1"), Buffer.from("2")],
      resultFormats: [],
    });

  test.each<[types: number[], formats: (0 | 1)[], isText: boolean]>([
    [[], [], true],
    [[], [0], true],
    [[], [1], false],
    [[INT4], [1], false],
    [[INT4], [1, 0], true],
    [[INT4, INT4], [1], true],
    [[INT4, 0], [0, 1], false],
    [[UNKNOWN, INT4], [1, 1], false],
  ])("types %j with formats %j: %p", (types, formats, isText) => {
    expect(verdict(types, bind(formats))).toBe(isText);
  });

  test("is false unless a Bind of that statement follows", () => {
    expect(verdict([], encodeFrontend({ kind: "Sync" }))).toBe(false);
    expect(verdict([], bind([], "other"))).toBe(false);
    expect(verdict([], bind([1]).subarray(0, 8))).toBe(false);
  });
});
