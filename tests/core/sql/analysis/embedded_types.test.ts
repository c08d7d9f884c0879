import { expect, test } from "bun:test";
import { embedsType } from "../../../../core/sql/analysis/embedded_types.ts";

const plain = { usesDomainDefault: false, isComposite: false, enumLabels: [] };
const columns = [
  { ...plain, name: "state", enumLabels: ["new", "won't"] },
  { ...plain, name: "Price", usesDomainDefault: true },
];

test.each([
  ["SELECT * FROM t WHERE state = $1 AND name = 'newer'", false],
  ["SELECT * FROM t WHERE state = 'new'", true],
  ["SELECT * FROM t WHERE state = 'won''t'", true],
  ["SELECT * FROM t WHERE state = ANY ('{old,new}')", true],
  ["UPDATE t SET state = $1", false],
  ['UPDATE t SET "Price" = DEFAULT', true],
  ['INSERT INTO t (id, "Price") VALUES ($1, $2)', false],
  ['INSERT INTO t (id) VALUES ($1) RETURNING "Price"', true],
  ["INSERT INTO t VALUES ($1)", true],
])("%s: %p", (sql, expected) => {
  expect(embedsType(sql, sql.startsWith("INSERT"), columns)).toBe(expected);
});
