import { beforeAll, describe, expect, test } from "bun:test";
import { StatementParser } from "../../../../proxy/parser/parser.ts";

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

describe("the database that must have no other connections", () => {
  const rows: readonly [sql: string, database: string | undefined][] = [
    ["DROP DATABASE x", "x"],
    ['drop database if exists "X y" with (force)', "X y"],
    ["ALTER DATABASE x RENAME TO y", "x"],
    ["ALTER DATABASE x RENAME TO y; ALTER DATABASE z RENAME TO x", "x,z"],
    ["ALTER DATABASE x SET TABLESPACE t", "x"],
    ["CREATE DATABASE y TEMPLATE x", "x"],
    ["CREATE DATABASE y WITH OWNER z TEMPLATE = 'x'", "x"],
    ["CREATE DATABASE y", undefined],
    ["CREATE DATABASE y TEMPLATE DEFAULT", undefined],
    ["ALTER DATABASE x SET work_mem = 1", undefined],
    ["ALTER DATABASE x CONNECTION LIMIT 3", undefined],
    ["ALTER TABLE x RENAME TO y", undefined],
    ["SELECT 1; DROP DATABASE x", undefined], // PostgreSQL refuses this text
  ];
  test.each(rows)("%s", (sql, database) =>
    expect(parser.analysis(sql).poolEffects.vacates.join()).toBe(database ?? ""),
  );
});

describe("whether it may change who can log in", () => {
  const rows: readonly [sql: string, alters: boolean][] = [
    ["ALTER USER a PASSWORD 'x'", true],
    ["ALTER ROLE a RENAME TO b", true],
    ["DROP ROLE a", true],
    ["SELECT 1; ALTER ROLE a NOLOGIN; SELECT 2", true],
    ["CREATE ROLE a", false],
    ["ALTER TABLE a RENAME TO b", false],
    ["SELECT 1", false],
  ];
  test.each(rows)("%s", (sql, alters) =>
    expect(parser.analysis(sql).poolEffects.altersRoles).toBe(alters),
  );
});
