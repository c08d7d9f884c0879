import { expect, test } from "bun:test";
import type { Log } from "../../../../core/base/ports.ts";
import { loadConfig } from "../../../../core/config/load.ts";
import { LastPrimary } from "../../../../proxy/failover/primary/last_primary.ts";

const FILE = '{"version":1,"server":"a:5432","system_identifier":"7","timeline":2,"lsn":"0/10"}\n';
const lineage = (timeline: number, systemIdentifier = "7") => ({ systemIdentifier, timeline });
const record = (timeline: number, lsn: bigint) => ({
  server: "a:5432",
  lineage: lineage(timeline),
  lsn,
});
const { config } = loadConfig({
  file: "/pgpool.conf",
  readFile: () => "backend_hostname0 = 'a'\nbackend_port0 = 5432\nfailover_method = external",
  osHostname: "localhost",
});

function load(file?: string, failover_method = config.failover_method) {
  const env = { file, now: 0, isFull: false };
  const messages: string[] = [];
  const log: Log = {
    enabled: () => true,
    write: (severity, message, fields) =>
      void messages.push(`${severity} ${message}: ${fields?.detail}`),
    as: () => log,
  };
  const store = {
    path: "/pgpool_primary",
    read: () => (env.file === undefined ? undefined : Buffer.from(env.file)),
    write(text: string) {
      if (env.isFull) throw new Error("disk full");
      env.file = text;
    },
    remove() {
      env.file = undefined;
    },
  };
  const last = new LastPrimary({
    store,
    config: () => ({ ...config, failover_method }),
    onChange() {},
    log,
    clock: () => env.now,
  });
  last.load();
  return { last, env, messages };
}

test("a new timeline is saved immediately, and a position once a minute or on flush", () => {
  const { last, env } = load();
  const saved = () => load(env.file).last.record;
  last.update(record(2, 16n));
  last.update(record(2, 17n));
  expect(env.file).toBe(FILE);
  env.now += 60_000;
  last.update(record(2, 18n));
  expect(saved()).toEqual(record(2, 18n));
  last.update(record(3, 19n));
  last.update(record(3, 20n));
  expect(saved()).toEqual(record(3, 19n));
  last.flush();
  expect(saved()).toEqual(record(3, 20n));
});

test("the stored position applies only to its server", () => {
  const { last } = load(FILE);
  expect(["a", "b"].map((hostname) => last.recordOf({ hostname, port: 5432 })?.lsn)).toEqual([
    16n,
    undefined,
  ]);
});

const replication = {
  syncNames: "ANY 1 (a, b)",
  synchronousSince: 8n,
  asyncCommit: undefined,
  duplicateNames: ["b"],
};
const sample = { ...record(2, 16n), replication };

test("replication settings are saved immediately, as extra fields of format 1", () => {
  const { last, env } = load(FILE, "promote");
  last.updateSample({ ...sample, wasSeenStopped: true });
  expect(env.file).toStartWith(FILE.slice(0, -2));
  expect(load(env.file).last.record).toEqual({ ...sample, wasSeenStopped: true });
  last.update(record(2, 16n));
  expect(load(env.file).last.record).toEqual(sample);
});

test("replication settings are dropped when they may be stale", () => {
  for (const [method, timeline] of [
    ["promote", 3],
    ["external", 2],
  ] as const) {
    const { last, env } = load(FILE, method);
    last.updateSample(sample);
    last.update(record(timeline, 16n));
    expect(load(env.file).last.record).toEqual(record(timeline, 16n));
  }
});

test("a sample of a former primary is ignored", () => {
  const { last, env } = load(FILE, "promote");
  last.updateSample({ ...sample, lineage: lineage(1) });
  expect(env.file).toBe(FILE);
});

test("an older timeline is rejected until the file is discarded", () => {
  const { last, env } = load(FILE);
  expect(last.whyIneligible("a:5432", lineage(1))).toContain("former primary");
  last.discard();
  expect([env.file, last.whyIneligible("a:5432", lineage(1))]).toEqual([undefined, undefined]);
});

test("a rebuilt cluster is accepted after a restart, or at the primary's address", () => {
  const { last } = load(FILE);
  expect(last.whyIneligible("b:5432", lineage(1, "8"))).toBeUndefined();
  last.update(record(2, 16n));
  expect(last.whyIneligible("b:5432", lineage(1, "8"))).toContain("system identifier");
  expect(last.whyIneligible("a:5432", lineage(1, "8"))).toBeUndefined();
});

test.each([
  [undefined, "does not exist"],
  [FILE.slice(0, 20), "WARNING could not read primary file /pgpool_primary"],
  ["null", '"version": missing'],
  [FILE.replace(":1,", ":2,"), '"version": 2'],
  [FILE.replace(":2,", ":0,"), '"timeline": 0'],
  [FILE.replace("0/10", "x"), '"lsn": "x"'],
  [FILE.replace("}", ',"synchronous_standby_names":"a"}'), '"async_commit": missing'],
  [FILE.replace("a:", "b:"), "b:5432 is not configured"],
])("the unusable file %j is logged", (file, message) => {
  const { last, messages } = load(file);
  expect(last.record).toBeUndefined();
  expect(messages).toEqual([expect.stringContaining(message)]);
});

test("a failed write is logged once and retried", () => {
  const { last, env, messages } = load(FILE);
  for (const isFull of [true, true, false]) {
    env.isFull = isFull;
    last.update(record(3, 16n));
  }
  expect(messages).toEqual([expect.stringContaining("disk full")]);
  expect(env.file).toContain('"timeline":3');
});
