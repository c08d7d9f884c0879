import { expect, spyOn, test } from "bun:test";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  realpathSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import * as files from "../../../cmd/rejoin/files.ts";
import { Journal } from "../../../cmd/rejoin/journal.ts";
import { beginSwap, resumeSwap, staged } from "../../../cmd/rejoin/swap.ts";

const own = {
  "data/postgresql.conf": "own",
  "data/pg_dumps/last.sql": "own",
  "data/base/notes": "own",
  "wal/lost+found/1": "own",
  "data/space/PG_14_1/5/100": "own",
};
const cluster = (text: string, relation: number) => ({
  "data/global/pg_control": text,
  [`data/base/5/${relation}`]: text,
  [`wal/000000010000000000000${relation}`]: text,
  [`data/space/PG_15_1/5/${relation}`]: text,
});
const before = { ...own, ...cluster("old", 100) };
const after = { ...own, ...cluster("new", 200), "data/backup_label": "LABEL: pgpool rejoin\n" };

function write(path: string, text: string) {
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, text);
}

/** The files of the server, without links, the journal and the staged copy. */
function contents(root: string, path = ""): Record<string, string> {
  if (files.isLink(join(root, path)) || path.endsWith("_rejoin")) return {};
  if (statSync(join(root, path)).isFile())
    return { [path]: readFileSync(join(root, path), "utf8") };
  const children = files.entriesOf(join(root, path));
  return Object.assign({}, ...children.map((name) => contents(root, join(path, name))));
}

/** A server with a linked pg_wal, a tablespace inside its data directory, and a complete staged copy. */
function prepare(root: string) {
  const directory = join(root, "data");
  const wal = join(root, "wal");
  const space = join(directory, "space");
  const moves = [
    { from: staged(space, "9"), to: space },
    { from: staged(wal, "wal"), to: wal },
    { from: staged(directory, "data"), to: directory },
  ];
  for (const [path, text] of Object.entries(before)) write(join(root, path), text);
  for (const [path, text] of Object.entries(after).filter(([each]) => !(each in own))) {
    const move = moves.find(({ to }) => files.isInside(join(root, path), to));
    if (move !== undefined) write(join(root, path).replace(move.to, move.from), text);
  }
  symlinkSync(wal, join(directory, "pg_wal"));
  for (const each of [directory, staged(directory, "data")]) {
    mkdirSync(join(each, "pg_tblspc"));
    symlinkSync(space, join(each, "pg_tblspc/9"));
  }
  return { directory, moves };
}

test("after a crash at any step, a server has its old files, its new files, or no control file", () => {
  const states = new Set();
  for (let step = 0, hasCrashed = true; hasCrashed; step++) {
    const root = realpathSync(mkdtempSync(join(tmpdir(), "rejoin-")));
    const sync = spyOn(files, "sync").mockImplementation(() => {});
    try {
      const { directory, moves } = prepare(root);
      const target = { directory, journal: new Journal(directory) };
      let remaining = step;
      sync.mockImplementation(() => {
        if (remaining-- === 0) throw new Error("crash");
      });
      try {
        beginSwap(target, "7", { major: 15, moves });
        resumeSwap(target);
        hasCrashed = false;
      } catch (error) {
        expect(error).toEqual(new Error("crash"));
      }
      const control = files.readOptional(join(directory, "global/pg_control"));
      states.add(control);
      if (control !== "") expect(contents(root)).toEqual(control === "old" ? before : after);

      const isRecorded = existsSync(`${directory}.pgpool_rejoin/record.json`);
      resumeSwap({ directory, journal: new Journal(directory) });
      expect(contents(root)).toEqual(control === "old" && !isRecorded ? before : after);
      expect(realpathSync(join(directory, "pg_wal"))).toBe(join(root, "wal"));
      expect(realpathSync(join(directory, "pg_tblspc/9"))).toBe(join(directory, "space"));
      expect(target.journal.pending()).toBeUndefined();
    } finally {
      sync.mockRestore();
      files.remove(root);
    }
  }
  expect([...states]).toEqual(["old", "", "new"]);
});

test("paths on one file system share its free space", () => {
  const path = join(tmpdir(), "rejoin-missing/directory");
  files.requireSpace([[path, 1]]);
  const needs = [tmpdir(), path].map((each) => [each, 2 ** 60] as const);
  expect(() => files.requireSpace(needs)).toThrow(
    expect.objectContaining({ detail: expect.stringContaining(`${2 ** 41} MB are needed`) }),
  );
});
