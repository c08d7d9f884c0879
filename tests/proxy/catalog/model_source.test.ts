import { expect, test } from "bun:test";
import { BackendRefused } from "../../../core/auth/client.ts";
import { nodeId } from "../../../core/base/state.ts";
import { allUnreadable } from "../../../proxy/catalog/unreadable_code.ts";
import { catalogValue, newCatalog, runOn, type Schema } from "./fake_catalogs.ts";

const errorOf = (code: string) =>
  Object.create(BackendRefused.prototype, { code: { value: code }, detail: { value: code } });
const canceled = errorOf("57014");
const node = nodeId(0);
const emptyQuery = async (sql: string) => catalogValue(sql) ?? "";

/** Waits for a scan, which yields a few times. */
async function settle() {
  for (let turn = 0; turn < 10; turn++) await new Promise((resolve) => setImmediate(resolve));
}

function pooled(schema: Schema = {}) {
  const server = {
    ...{ now: 0, schema, events: [] as string[], isHeld: false },
    onVersion(): void | Promise<void> {},
    async query(sql: string) {
      if (sql.startsWith("SELECT txid_current_snapshot")) server.events.push("snapshot");
      if (sql.includes("'rowChecksum'")) {
        server.events.push("version");
        await server.onVersion();
      }
      return catalogValue(sql, server.schema) ?? "";
    },
  };
  const catalog = newCatalog(() => server.now);
  catalog.pools = {
    query: (_, sql) => server.query(sql),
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
      server.now += 500;
      if (isUsed) source.onUse();
      server.now += 500;
      catalog.tick(() => server.isHeld);
      await settle();
    }
    return server.events.splice(0);
  };
  /** Acquires a connection and runs a statement. Returns what the server saw before that. */
  const run = async () => {
    if (catalog.onAcquire(node)) await catalog.checkOnAcquire(node, server.query);
    source.onUse();
    return server.events.splice(0);
  };
  return { server, catalog, source, pass, run };
}

test("the version is polled each second during use, and an idle database gets no queries", async () => {
  const { source, pass } = await scanned();
  expect(await pass(3)).toEqual(["version", "version", "version"]);
  expect([source.changes, source.confirmedChanges()]).toEqual(["none", "none"]);
  expect(await pass(1, false)).toEqual([]);
  source.onUse();
  expect([source.changes, source.confirmedChanges()]).toEqual(["unknown", undefined]);
});

test.each([1, 5, 60])("a statement every %d s is preceded by one check", async (seconds) => {
  const { source, pass, run } = await scanned({ snapshot: "5:5:" });
  await pass(1);
  for (let round = 0; round < 3; round++) {
    expect([await pass(seconds, false), await run(), await run()]).toEqual([[], ["snapshot"], []]);
    expect([source.changes, source.confirmedChanges()]).toEqual(["none", "none"]);
  }
});

test("DDL in a quiet period is known before the next statement", async () => {
  const { server, catalog, pass, run } = await scanned({ snapshot: "5:5:" });
  await pass(2, false);
  server.schema = { relations: { a: {} }, snapshot: "6:6:" };
  expect((await run()).slice(0, 2)).toEqual(["snapshot", "version"]);
  expect(catalog.generation).toBe(1);
});

test("an equal snapshot proves nothing while an older transaction is in progress", async () => {
  const { server, catalog, pass } = await scanned({ snapshot: "5:9:" });
  server.schema = { relations: { a: {} }, snapshot: "5:9:" };
  expect([await pass(1), catalog.generation]).toEqual([["version", "version", "scan"], 1]);
});

test("polls do not compare snapshots while the server keeps committing", async () => {
  const { server, pass } = await scanned({ snapshot: "5:5:" });
  server.schema = { snapshot: "6:6:" };
  expect(await pass(1)).toEqual(["snapshot", "version"]);
  server.schema = { snapshot: "7:7:" };
  expect(await pass(1)).toEqual(["version"]);
  await pass(1);
  expect(await pass(1)).toEqual(["snapshot"]);
});

test("polls continue for an open transaction, which acquires no connection", async () => {
  const { server, source, pass } = await scanned();
  server.isHeld = true;
  expect(await pass(3, false)).toEqual(["version", "version", "version"]);
  source.onUse();
  expect(source.changes).toBe("none");
});

test("statements that do not depend on the catalogs cause no lasting checks", async () => {
  const { server, catalog, pass } = await scanned();
  await pass(20, false);
  expect(catalog.onAcquire(node)).toBe(true);
  await catalog.checkOnAcquire(node, server.query);
  await pass(20, false);
  expect([catalog.onAcquire(node), await pass(5, false)]).toEqual([false, []]);
});

test("after a client's check has failed, its statement is inspected and polls resume", async () => {
  const { catalog, source, pass } = await scanned();
  await pass(2, false);
  await catalog.checkOnAcquire(node, () => Promise.reject(canceled));
  source.onUse();
  expect([source.changes, await pass(2, false)]).toEqual(["unknown", ["version", "version"]]);
});

test("no statement waits for the check of a large database after a short pause", async () => {
  const { pass, run } = await scanned({ size: 5000 });
  await pass(1);
  await pass(3, false);
  expect(await run()).toEqual([]);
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
  expect([await pass(1), catalog.generation]).toEqual([["version", "version", "scan"], 1]);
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

test("a check on a connection that does not respond does not block other clients", async () => {
  const { catalog, source, pass } = await scanned();
  await pass(2, false);
  void catalog.checkOnAcquire(node, () => new Promise(() => {}));
  await catalog.checkOnAcquire(node, emptyQuery);
  source.onUse();
  expect(source.changes).toBe("unknown");
});

test("one caller at a time is asked to repeat a failed check", async () => {
  const { server, source } = pooled();
  server.onVersion = () => new Promise(() => {});
  await source.checkChanges(() => Promise.reject(canceled));
  expect(source.requestRetry()).toBe(false);
  server.now += 3000;
  expect([source.requestRetry(), source.requestRetry()]).toEqual([true, false]);
  await source.checkChanges(emptyQuery);
  expect(source.unreadable).toBeUndefined();
});

test("a timeout pins no client unless there is a sign of DDL", async () => {
  const { source, pass } = await scanned();
  await pass(20, false);
  source.onUse();
  await source.checkChanges(() => Promise.reject(canceled));
  expect([source.changes, source.unreadable]).toEqual(["none", undefined]);
  source.requestCheck();
  await source.checkChanges(() => Promise.reject(canceled));
  expect([source.unreadable, source.failure]).toEqual([allUnreadable, undefined]);
});

test.each(["42703", "42P01", "0A000", "XX000"])(
  "statements are refused for as long as checks fail with %s",
  async (code) => {
    const { server, catalog, source } = pooled();
    const fail = () => Promise.reject(errorOf(code));
    server.onVersion = fail;
    await source.checkChanges(fail);
    expect(catalog.onAcquire(node)).toBe(true);
    await catalog.checkOnAcquire(node, fail);
    expect(() => catalog.assertReadable(node)).toThrow("cannot read the system catalogs");
    await catalog.checkOnAcquire(node, server.query);
    expect([source.failure, source.unreadable]).toEqual([undefined, undefined]);
  },
);

test("after DDL and a failed check all code is unreadable, until a check succeeds", async () => {
  const { server, catalog, source } = await scanned();
  server.onVersion = () => new Promise(() => {});
  catalog.invalidate();
  await source.checkChanges(() => Promise.reject(canceled));
  expect([source.changes, source.unreadable]).toEqual(["all", allUnreadable]);
  source.requestCheck();
  await source.checkChanges(emptyQuery);
  expect([source.changes, source.unreadable]).toEqual(["none", undefined]);
});
