import { describe, expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { encodeBackend, errorResponse, readyForQuery } from "../../../core/wire/backend.ts";
import { AccessValidator, type LoginInfo } from "../../../proxy/pool/access_validator.ts";
import type { BackendAuthMethod } from "../../../proxy/server/backend.ts";
import { acceptLogin, open, receive, ServerConn } from "../server_conn.ts";

type Value = string | null;
const row = (values: readonly Value[]) =>
  Buffer.concat([
    encodeBackend({
      kind: "DataRow",
      values: values.map((value) => (value === null ? null : Buffer.from(value))),
    }),
    readyForQuery("I"),
  ]);
const refusal = Buffer.concat([
  errorResponse({ severity: "ERROR", code: "42883", message: "no such function" }),
  readyForQuery("I"),
]);

/** Searches before, may connect, searches after, configuration loaded at, settings. */
const unchanged: readonly Value[] = ["0", "t", "0", "100.5", "{work_mem=7MB}"];
/** Oids, password valid until, the server's time, and whether it counts searches. */
const first = (now: readonly Value[] = unchanged, until: Value = null, counted = "5"): Value[] => [
  ...["16384", "5", until, "1000", "4", null, counted],
  ...now,
  now[4] ?? null,
  "read committed",
];

const node = nodeId(0);

/** A kept connection to a server that gives these answers, one after the other. */
async function kept(
  access: AccessValidator,
  responses: readonly Uint8Array[],
  { since = 0, user = "alice", demand = "md5" as BackendAuthMethod } = {},
) {
  const backend = await open(new ServerConn([acceptLogin, ...responses].map(receive)));
  const openedAs = await access.capture([backend], { node, since, demand });
  return { identity: { user, database: "shop" }, backends: [backend], loginInfo: openedAs };
}

describe("a pooled connection", () => {
  const changes: readonly [what: string, now: readonly Value[], isCurrent: boolean][] = [
    ["nothing", unchanged, true],
    ["the role", ["0", "t", "1", "100.5", "{work_mem=7MB}"], false],
    ["the right to connect", ["0", "f", "0", "100.5", "{work_mem=7MB}"], false],
    ["the server's configuration", ["0", "t", "0", "200", "{work_mem=7MB}"], false],
    ["a setting", ["0", "t", "0", "100.5", "{work_mem=8MB}"], false],
    ["that there are settings", ["0", "t", "0", "100.5", null], false],
  ];
  test.each(changes)("when %s has changed", async (_, now, isCurrent) => {
    const access = new AccessValidator(() => 100);
    expect(await access.isCurrent(await kept(access, [row(first()), row(now)]))).toBe(isCurrent);
  });

  test("is valid until the password expires", async () => {
    let now = 0;
    const access = new AccessValidator(() => now);
    const set = await kept(access, [row(first(unchanged, "1060")), row(unchanged)]);
    now = 59_000;
    expect(await access.isCurrent(set)).toBe(true);
    now = 60_000;
    expect(await access.isCurrent(set)).toBe(false);
  });

  const unreported: readonly [string, BackendAuthMethod, readonly Uint8Array[]][] = [
    ["does not know the question", "md5", [refusal]],
    ["does not count its searches", "md5", [row(first(unchanged, null, "4"))]],
    ["may look elsewhere for passwords", "password", [row(first()), row(unchanged)]],
  ];
  test.each(unreported)(
    "of a server that %s is valid for ten seconds",
    async (_, demand, responses) => {
      let now = 0;
      const access = new AccessValidator(() => now);
      const set = await kept(access, responses, { demand });
      now = 9999;
      expect(await access.isCurrent(set)).toBe(true);
      now = 10_000;
      expect(await access.isCurrent(set)).toBe(false);
    },
  );

  test("whose server disconnects instead of responding is closed", async () => {
    const access = new AccessValidator(() => 0);
    const set = await kept(access, [row(first())]);
    const requested = access.isCurrent(set);
    set.backends[0]?.conn.destroy();
    expect(await requested).toBe(false);
    expect(set.backends[0]?.closed).toBe(true);
  });

  test("of servers that have other settings for the same user is not reused", async () => {
    const access = new AccessValidator(() => 0);
    const others = ["0", "t", "0", "100.5", null];
    const servers = await Promise.all(
      [first(), first(others)].map((each) =>
        open(new ServerConn([receive(acceptLogin), receive(row(each))])),
      ),
    );
    const requested = { node, since: 0, demand: "trust" } as const;
    const openedAs: LoginInfo | undefined = await access.capture(servers, requested);
    expect(openedAs).toBeUndefined();
  });

  test("briefly validates only connections opened after it", async () => {
    let now = 100;
    const access = new AccessValidator(() => now);
    const older = await kept(access, [row(first()), refusal], { since: 1 });
    const speaker = await kept(access, [row(first()), row(unchanged)], { since: 2 });
    const younger = await kept(access, [row(first()), refusal], { since: 3 });
    const another = await kept(access, [row(first()), refusal], { since: 3, user: "bob" });
    expect(await access.isCurrent(speaker)).toBe(true);
    expect(await access.isCurrent(younger)).toBe(true);
    expect(await access.isCurrent(another)).toBe(false);
    now += 5;
    expect(await access.isCurrent(younger)).toBe(false);
    expect(await access.isCurrent(older)).toBe(false);
  });

  test("is rechecked periodically at any login rate", async () => {
    let now = 0;
    const access = new AccessValidator(() => now);
    const set = await kept(access, [row(first()), row(unchanged), refusal]);
    for (; now < 100; now++) expect(await access.isCurrent(set)).toBe(true);
    expect(await access.isCurrent(set)).toBe(false);
  });

  test("is checked for each login when a client is altering roles", async () => {
    const access = new AccessValidator(() => 0);
    const set = await kept(access, [row(first()), row(unchanged), row(unchanged), refusal]);
    expect(await access.isCurrent(set)).toBe(true);
    access.invalidate();
    expect(await access.isCurrent(set)).toBe(true);
    expect(await access.isCurrent(set)).toBe(false);
  });

  test("is checked in advance during frequent logins, so that none waits", async () => {
    let now = 0;
    const access = new AccessValidator(() => now);
    const set = await kept(access, [row(first()), row(unchanged), row(unchanged), refusal]);
    expect(await access.isCurrent(set)).toBe(true);
    const renewals: [at: number, isSame: boolean][] = [];
    for (; now <= 180; now++) {
      expect(access.isCachedAsCurrent(set)).toBe(true);
      if (!access.needsRefresh(set)) continue;
      const requested = access.check(set);
      expect(access.needsRefresh(set)).toBe(false); // one client asks for all
      renewals.push([now, await requested]);
    }
    expect(renewals).toEqual([
      [90, true],
      [180, false],
    ]);
    expect(access.isCachedAsCurrent(set)).toBe(false);
  });

  test("is not checked in advance for infrequent logins", async () => {
    let now = 0;
    const access = new AccessValidator(() => now);
    const set = await kept(access, [row(first()), row(unchanged)]);
    expect(access.needsRefresh(set)).toBe(false);
    await access.isCurrent(set);
    now = 95;
    expect(access.needsRefresh(set)).toBe(false);
  });
});
