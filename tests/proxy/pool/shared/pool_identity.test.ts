import { expect, test } from "bun:test";
import { PoolIdentity } from "../../../../proxy/pool/shared/pool_identity.ts";

const first = {
  scope: "7001",
  serverId: "a",
  role: "16384",
  database: "5",
  initialRole: undefined,
};
const primary = { since: 2, isPrimary: true };
const standby = { since: 2, isPrimary: false };

test.each([
  ["the same OIDs", {}, primary, "same"],
  ["a recreated role", { role: "16385" }, primary, "replaced"],
  ["a recreated database", { database: "6" }, primary, "replaced"],
  ["a restored dump", { scope: "7002", serverId: "b", role: "16385" }, primary, "same"],
  ["an older login that finishes late", { role: "16383" }, { ...primary, since: 0 }, "conflict"],
  ["a standby with the same OIDs", {}, standby, "same"],
  ["a standby with another role", { role: "16385" }, standby, "conflict"],
  ["a standby with a revoked default role", { initialRole: "payroll" }, standby, "conflict"],
] as const)("%s", (_, change, login, kind) => {
  const identity = new PoolIdentity();
  identity.observe(first, { ...primary, since: 1 });
  expect(identity.observe({ ...first, ...change }, login).kind).toBe(kind);
});
