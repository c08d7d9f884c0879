import { expect, test } from "bun:test";
import { BackendRefused } from "../../../../core/auth/client.ts";
import { ServerCode } from "../../../../proxy/client_state/code/server_code.ts";
import { noCodeQuery } from "./no_code.ts";

/** Waits for a scan, which yields a few times. */
async function settle() {
  for (let turn = 0; turn < 10; turn++) await new Promise((resolve) => setImmediate(resolve));
}

async function scanned() {
  const server = { now: 0, version: "1", events: [] as string[], onVersion() {} };
  const code: ServerCode = new ServerCode({
    clock: () => server.now,
    async query(sql) {
      if (!sql.includes("AS code_version")) return await noCodeQuery(sql);
      server.events.push("version");
      server.onVersion();
      return [[server.version, "1"]];
    },
    onExternalDdl() {
      server.events.push("external");
      code.invalidate();
    },
    onSettingsChanged() {},
    onScanned: () => void server.events.push("scan"),
    onRefused: () => void server.events.push("refused"),
  });
  await code.checkChanges(noCodeQuery);
  expect(code.changes).toBe("all");
  await settle();
  expect([code.changes, server.events.splice(0)]).toEqual(["none", ["version", "scan"]]);
  const useAt = async (now: number) => {
    server.now = now;
    code.onUse();
    const { changes } = code;
    await settle();
    return [changes, ...server.events.splice(0)];
  };
  return { server, code, useAt };
}

test("the version is polled in the background, and expires without use", async () => {
  const { useAt } = await scanned();
  expect(await useAt(9000)).toEqual(["none"]);
  expect(await useAt(50_000)).toEqual(["none", "version"]);
  expect(await useAt(100_000)).toEqual(["none", "version"]);
  expect(await useAt(170_000)).toEqual(["unknown"]);
});

test("only an unannounced version change is reported as external", async () => {
  const { server, code, useAt } = await scanned();
  server.version = "2";
  expect(await useAt(10_000)).toEqual(["none", "version", "external", "scan"]);
  server.version = "3";
  code.invalidate();
  await code.checkChanges(noCodeQuery);
  expect(await useAt(20_000)).toEqual(["none", "version", "scan"]);
});

test("DDL during a refresh leaves the changes unknown", async () => {
  const { server, code, useAt } = await scanned();
  server.onVersion = () => code.invalidate();
  await useAt(10_000);
  expect(code.changes).toBe("unknown");
});

test("DDL during the first scan is checked against that scan, without waiting for the next", async () => {
  const version = Promise.withResolvers<string[][]>();
  const code = new ServerCode({
    clock: () => 0,
    query: (sql) => (sql.includes("AS code_version") ? version.promise : noCodeQuery(sql)),
    onExternalDdl() {},
    onSettingsChanged() {},
    onScanned() {},
    onRefused() {},
  });
  await code.checkChanges(noCodeQuery);
  code.invalidate();
  await code.checkChanges(noCodeQuery);
  expect(code.changes).toBe("all");
  version.resolve([["1", "1"]]);
  await settle();
  await code.checkChanges(noCodeQuery);
  expect(code.changes).toBe("none");
});

test("concurrent inspections share a check, unless it fails", async () => {
  const { code } = await scanned();
  let checks = 0;
  const query = (sql: string) =>
    ++checks === 1 ? Promise.reject(new Error("lost")) : noCodeQuery(sql);
  code.invalidate();
  const results = await Promise.allSettled([1, 2, 3].map(() => code.checkChanges(query)));
  expect(results.map(({ status }) => status)).toEqual(["rejected", "fulfilled", "fulfilled"]);
  expect([checks, code.changes]).toEqual([2, "none"]);
});

test("a refused refresh is reported, and not retried at once", async () => {
  const { server, useAt } = await scanned();
  server.onVersion = () => {
    throw Object.create(BackendRefused.prototype);
  };
  expect(await useAt(10_000)).toEqual(["none", "version", "refused"]);
  expect(await useAt(20_000)).toEqual(["none"]);
});
