import { expect, test } from "bun:test";
import { isAtomicProcedure, parseFunctionInfo } from "../../../proxy/cache/function_lookup.ts";

const hex = (body: string) => Buffer.from(`BEGIN ${body}; END`).toString("hex");

test.each([
  ["EXECUTE format('SELECT f(%I) FROM t', a)", {}],
  ["NULL /* execute, reset; create table t */", {}],
  ["EXECUTE format('SELECT %s(1)', 'f')", { mayHideSettings: true }],
  ["EXECUTE 'SELECT 1 WHERE ' || a", { mayHideSettings: true }],
  ["RESET ROLE", { sessionEffect: "settings", mayHideSettings: true }],
  ["EXECUTE 'TRUNCATE ' || a", { mayLock: true }],
  ["EXECUTE 'CREATE TABLE t_' || a || ' ()'", { mayLock: true, mayRunDdl: true }],
] as const)("a function with %s has %j", (body, expected) => {
  expect(parseFunctionInfo(`v${hex(body)} euv`)).toEqual({
    volatile: true,
    sessionEffect: "nothing",
    ...expected,
  });
});

test("a procedure is atomic only if no overload can commit", () => {
  const [plain, commits] = [hex("RAISE 'cannot commit'"), hex("IF a THEN COMMIT; END IF")];
  expect([plain, `${plain} ${commits}`, null].map(isAtomicProcedure)).toEqual([true, false, false]);
});
