import { expect, test } from "bun:test";
import type { SharedStatement } from "../../../../proxy/session/statements/shared_statements.ts";
import { StatementCache } from "../../../../proxy/session/statements/statement_cache.ts";
import { StatementTable } from "../../../../proxy/session/statements/statement_table.ts";
import { parse } from "../../../cluster/harness/messages.ts";

const statements = new StatementTable();
const entry = (n: number) => statements.of(parse("s", `SELECT ${n}`), "");
const select = (n: number) => entry(n).shared;

function cacheOf(...prepared: SharedStatement[]) {
  const cache = new StatementCache();
  for (const each of prepared) cache.reprepare(each);
  return cache;
}

test("a lower limit evicts the least recently used statements", () => {
  const cache = cacheOf(select(1), select(2), select(3));
  cache.find(select(1));
  cache.reprepare(select(4));
  expect(cache.evict(2)).toEqual([select(2), select(3)]);
});

test("the copy for a first execution is evicted before older statements, once it has a successor", () => {
  const cache = cacheOf(select(1), select(2), entry(2).first, select(3));
  expect(cache.evict(3)).toEqual([entry(2).first]);
});

test("a full cache admits an automatic statement only in place of a cold one", () => {
  const cache = cacheOf(select(1), select(2));
  expect(cache.admits([select(3)], 3)).toBe(true);
  const admitsAfter = (...used: SharedStatement[]) => {
    for (let i = 0; i < 200; i++) for (const each of used) cache.find(each);
    return cache.admits([select(3)], 2);
  };
  expect(admitsAfter(select(1), select(2))).toBe(false);
  expect(admitsAfter(select(1))).toBe(true);
});

test("a much more frequent statement replaces the rarest automatic one, but no client's own", () => {
  const usedTimes = (n: number, uses: number) => {
    for (let i = 0; i < uses; i++) select(n).countUse(0);
    return select(n);
  };
  const [own, rare, common] = [usedTimes(11, 1), usedTimes(12, 10), usedTimes(13, 100)];
  const cache = cacheOf(own);
  for (const each of [common, rare]) cache.reprepare(each).isAutomatic = true;
  expect(cache.admits([usedTimes(14, 15)], 3)).toBe(false);
  expect(cache.admits([usedTimes(14, 15)], 3)).toBe(true);
  cache.reprepare(select(14));
  expect(cache.evict(3)).toEqual([rare]);
});
