import { afterEach, beforeEach, expect, test } from "bun:test";
import { mkdtempSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { openStateDirectory } from "../../../../cmd/server/process/state_directory.ts";
import { TimelineStore } from "../../../../cmd/server/process/timeline_store.ts";
import {
  formatPrimaryRecord,
  parsePrimaryRecord,
} from "../../../../core/failover/primary/primary_record.ts";

let directory = "";
beforeEach(() => {
  directory = mkdtempSync(join(tmpdir(), "pgpool-state-"));
});
afterEach(() => rmSync(directory, { recursive: true }));

const servers = ["a:5432", "/run/b:5432", "c:5432"];
const [a = "", b = "", c = ""] = servers;
const primary = (server: string, timeline: number, systemIdentifier = "1") => ({
  server,
  lineage: { systemIdentifier, timeline },
  isPrimary: true,
});
const standby = (server: string, timeline: number) => ({
  ...primary(server, timeline),
  isPrimary: false,
});
type Server = ReturnType<typeof primary>;

const start = (...responding: Server[]) =>
  new TimelineStore(directory, { servers, responding, isAnyDown: responding.length < 3 });
const record = (store: TimelineStore, server: Server) =>
  store.write(formatPrimaryRecord({ ...server, lsn: 1n }));
function timelineOf(store: TimelineStore) {
  const content = store.read();
  return content && parsePrimaryRecord(new TextDecoder().decode(content)).lineage.timeline;
}

test.each([
  ["only the former primary is up", [primary(a, 1)], 2],
  ["the former primary has a standby", [primary(a, 1), standby(c, 1)], 2],
  ["the cluster was created again", [primary(a, 1, "2")], undefined],
  ["the cluster was restored", [primary(a, 1), standby(b, 1)], 1],
  ["the last primary was restored", [primary(b, 1)], 1],
  ["a standby has outlived a restore", [primary(b, 1), standby(c, 2)], 2],
  ["a standby knows of another failover", [primary(b, 2), standby(c, 3)], 3],
])("after a failover to timeline 2, %s", (_, responding, timeline) => {
  const before = start(primary(a, 1));
  record(before, primary(a, 1));
  record(before, primary(b, 2));
  expect(timelineOf(start(...responding))).toBe(timeline);
});

test("a pgpool that has missed the failover does not erase its record", () => {
  const [one, other] = [start(primary(a, 1)), start(primary(a, 1))];
  record(one, primary(b, 2));
  record(other, primary(a, 1));
  expect(timelineOf(start(primary(a, 1)))).toBe(2);
});

test("attaching a former primary and discarding the status both last", () => {
  record(start(), primary(b, 2));
  record(start(primary(a, 1)), primary(a, 1));
  expect(timelineOf(start(primary(a, 1)))).toBe(1);
  start().remove();
  expect(readdirSync(directory)).toEqual([]);
});

test("the state directory is the first one that can be created", () => {
  const file = join(directory, "file");
  writeFileSync(file, "");
  const [STATE_DIRECTORY, XDG_STATE_HOME] = [join(directory, "unit"), join(directory, "xdg")];
  for (const [env, path] of [
    [{ STATE_DIRECTORY, XDG_STATE_HOME }, "unit/pgpool"],
    [{ STATE_DIRECTORY: file, XDG_STATE_HOME }, "xdg/pgpool"],
    [{ XDG_STATE_HOME: "relative" }, ".local/state/pgpool"],
  ] as const)
    expect(openStateDirectory({ ...env, HOME: directory })).toBe(join(directory, path));
});

test("with a server down and no record, only a pgpool that can keep one starts", () => {
  const warnings: string[] = [];
  const log = { write: (_: string, message: string) => warnings.push(message) } as never;
  start(primary(a, 1)).checkAtStartup(log);
  expect(warnings).toEqual([expect.stringContaining("could not verify")]);
  const readOnly = (isAnyDown: boolean) =>
    new TimelineStore(undefined, { servers, responding: [primary(a, 1)], isAnyDown });
  expect(() => readOnly(true).checkAtStartup(log)).toThrow("could not verify");
  expect(() => readOnly(false).checkAtStartup(log)).not.toThrow();
});
