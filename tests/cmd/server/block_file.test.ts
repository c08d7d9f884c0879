import { afterEach, beforeEach, expect, spyOn, test } from "bun:test";
import {
  chownSync,
  mkdtempSync,
  readdirSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { BlockFile } from "../../../cmd/server/block_file.ts";
import { BlockList } from "../../../cmd/server/block_list.ts";
import type { Log } from "../../../core/base/ports.ts";

let directory: string;
let logged: string[];
beforeEach(() => {
  directory = mkdtempSync(join(tmpdir(), "blocks-"));
  logged = [];
});
afterEach(() => rmSync(directory, { recursive: true }));

const log = { write: (_: string, message: string) => logged.push(message) } as unknown as Log;
const block = { query_id: "0123456789abcdef", query: "TABLE t", blocked_at: 1, expires_at: null };

async function start(inherited?: readonly (typeof block)[], workDir = directory) {
  const list = new BlockList({
    ...{ statements: async () => [], holders: async () => [], apply: async () => {} },
    ...{ requireNewest() {}, file: new BlockFile(workDir, 9999, log), log },
  });
  await list.restore(inherited);
  return list;
}

test("format version 1 is read, without the blocks that expired meanwhile", async () => {
  const blocks = [block, { ...block, query_id: "f".repeat(16), expires_at: 2 }];
  writeFileSync(join(directory, "pgpool_blocks.9999"), JSON.stringify({ version: 1, blocks }));
  expect((await start()).all).toEqual([block]);
});

test("blocks from an upgrade are saved privately, until the last is lifted", async () => {
  await start([block]);
  expect(statSync(join(directory, "pgpool_blocks.9999")).mode & 0o777).toBe(0o600);
  await (await start()).unblock(block.query_id);
  expect(readdirSync(directory)).toEqual([]);
});

test.each(["", "{", '{"version":2,"blocks":[]}'])("the file %j causes a warning", async (text) => {
  writeFileSync(join(directory, "pgpool_blocks.9999"), text);
  expect((await start()).all).toEqual([]);
  expect(logged).toEqual([expect.stringContaining("could not read the blocked statements")]);
});

test("a block applies even if it cannot be saved", async () => {
  const list = await start(undefined, join(directory, "missing"));
  await list.block({ queryId: block.query_id, durationMs: undefined, force: true, shorten: false });
  expect(list.all).toHaveLength(1);
  expect(logged).toContain("could not save the blocked statements");
});

test("pgpools that share a directory do not share blocks, even through a symlink", async () => {
  new BlockFile(directory, 9998, log).write([block]);
  expect((await start()).all).toEqual([]);
  symlinkSync("pgpool_blocks.9998", join(directory, "pgpool_blocks.9999"));
  expect((await start()).all).toEqual([]);
});

test("another user's file in /tmp is not trusted", async () => {
  const port = 65_536 + process.pid; // no pgpool has it
  const path = `/tmp/pgpool_blocks.${port}`;
  using cleanup = new DisposableStack();
  cleanup.defer(() => rmSync(path, { force: true }));
  const file = new BlockFile("/tmp", port, log);
  file.write([block]);
  expect(file.read()).toEqual([block]);

  // Root's files are trusted, and only root can give a file away.
  if (process.geteuid?.() === 0) chownSync(path, 12345, 12345);
  cleanup.use(spyOn(process, "geteuid").mockReturnValue(12346));
  expect(file.read()).toEqual([]);
  expect(logged).toEqual([expect.stringContaining("could not read the blocked statements")]);
});
