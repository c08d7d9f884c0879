import { expect, test } from "bun:test";
import { BackendRefused } from "../../../core/auth/client.ts";
import { nodeId } from "../../../core/base/state.ts";
import { allUnreadable } from "../../../proxy/catalog/unreadable_code.ts";
import { catalogValue, newCatalog, runOn, type Schema } from "./fake_catalogs.ts";

const canceled = Object.create(BackendRefused.prototype, { code: { value: "57014" } });
const emptyQuery = async (sql: string) => catalogValue(sql) ?? "";

/** Waits for a scan, which yields a few times. */
async function settle() {
  for (let turn = 0; turn < 10; turn++) await new Promise((resolve) => setImmediate(resolve));
}

function pooled(schema: Schema = {}) {
  const server = { now: 0, schema, events: [] as string[], onVersion(): void | Promise<void> {} };
  const catalog = newCatalog(() => server.now);
  catalog.pools = {
    async query(_, sql) {
      if (sql.includes("'checksum'")) {
        server.events.push("version");
        await server.onVersion();
      }
      return catalogValue(sql, server.schema) ?? "";
    },
    onScanned: () => void server.events.push("scan"),
    onRefused: () => void server.events.push("refused"),
    onMissingPrivileges() {},
  };
  return { server, catalog, source: catalog.sourceOn(nodeId(0)) };
}

async function scanned(schema?: Schema) {
  const { server, catalog, source } = pooled(schema);
  await source.checkChanges(emptyQuery);
  expect(source.changes).toBe("all");
  await settle();
  expect([source.changes, server.events.splice(0)]).toEqual(["none", ["version", "scan"]]);
  source.onUse();
  /** Returns what the server saw. */
  const pass = async (seconds: number, isUsed = true) => {
    for (let second = 0; second < seconds; second++) {
      server.now += 1000;
      catalog.tick();
      if (isUsed) source.onUse();
      await settle();
    }
    return server.events.splice(0);
  };
  return { server, catalog, source, pass };
}

test("the version is polled each second during use, and an idle database gets no queries", async () => {
  const { source, pass } = await scanned();
  expect(await pass(3)).toEqual(["version", "version", "version"]);
  expect([source.changes, source.confirmedChanges()]).toEqual(["none", "none"]);
  await pass(12, false);
  expect(await pass(5, false)).toEqual([]);
  source.onUse();
  expect([source.changes, source.confirmedChanges()]).toEqual(["unknown", undefined]);
});

test("a large database is polled less often", async () => {
  const { source, pass } = await scanned({ size: 50_000 });
  expect(await pass(10)).toEqual(["version", "version"]);
  expect(source.changes).toBe("none");
});

test("a poll that waits for a busy pool does not cause inspections", async () => {
  const { server, source, pass } = await scanned();
  server.onVersion = () => new Promise(() => {});
  expect([await pass(10), source.changes]).toEqual([["version"], "none"]);
});

test.each([
  ["lags", 7, 5, "none"],
  ["lags across a wraparound", 7, 2 ** 32 - 1, "none"],
  ["is ahead", 7, 9, undefined],
] as const)(
  "a poll of a standby with other catalogs that %s",
  async (_, primary, standby, changes) => {
    const { catalog, source } = await scanned({ snapshot: `${primary}:${primary}:` });
    const schema = { relations: { a: {} }, snapshot: `${standby}:${standby}:` };
    runOn(schema, source.pollStandby(catalog.sourceOn(nodeId(1))));
    expect(source.confirmedChanges()).toBe(changes);
  },
);

test("only an unannounced version change causes an invalidation", async () => {
  const { server, catalog, source, pass } = await scanned();
  server.schema = { relations: { a: {} } };
  expect([await pass(1), catalog.generation]).toEqual([["version", "scan"], 1]);
  expect([source.changes, source.confirmedChanges()]).toEqual(["none", "none"]);
  server.schema = { relations: { b: {} } };
  catalog.invalidate();
  await source.checkChanges(emptyQuery);
  expect([await pass(1), catalog.generation]).toEqual([["version", "scan"], 2]);
});

test("DDL during a refresh leaves the changes unknown", async () => {
  const { server, catalog, source, pass } = await scanned();
  server.onVersion = () => catalog.invalidate();
  await pass(1);
  expect([source.changes, source.confirmedChanges()]).toEqual(["unknown", undefined]);
});

test("DDL during the first scan is checked against that scan, without waiting for the next", async () => {
  const { server, catalog, source } = pooled();
  const version = Promise.withResolvers<void>();
  server.onVersion = () => version.promise;
  await source.checkChanges(emptyQuery);
  catalog.invalidate();
  await source.checkChanges(emptyQuery);
  expect(source.changes).toBe("all");
  version.resolve();
  await settle();
  await source.checkChanges(emptyQuery);
  expect(source.changes).toBe("none");
});

test("concurrent inspections share a check, unless it fails", async () => {
  const { catalog, source } = await scanned();
  let checks = 0;
  const query = (sql: string) =>
    ++checks === 1 ? Promise.reject(new Error("lost")) : emptyQuery(sql);
  catalog.invalidate();
  const results = await Promise.allSettled([1, 2, 3].map(() => source.checkChanges(query)));
  expect(results.map(({ status }) => status)).toEqual(["rejected", "fulfilled", "fulfilled"]);
  expect([checks, source.changes]).toEqual([2, "none"]);
});

test("a refused refresh is reported, and not retried at once", async () => {
  const { server, source, pass } = await scanned();
  server.onVersion = () => {
    throw canceled;
  };
  expect([await pass(1), source.changes]).toEqual([["version", "refused"], "unknown"]);
  expect(await pass(20)).toEqual([]);
});

test("after a failed check all code is unreadable, until a check succeeds", async () => {
  const { server, catalog, source } = await scanned();
  server.onVersion = () => new Promise(() => {});
  catalog.invalidate();
  await source.checkChanges(() => Promise.reject(canceled));
  expect([source.changes, source.unreadable]).toEqual(["all", allUnreadable]);
  source.requestCheck();
  await source.checkChanges(emptyQuery);
  expect([source.changes, source.unreadable]).toEqual(["none", undefined]);
});
