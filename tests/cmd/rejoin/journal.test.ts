import { expect, test } from "bun:test";
import { mkdirSync, mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { remove } from "../../../cmd/rejoin/files.ts";
import { Journal } from "../../../cmd/rejoin/journal.ts";

test("a restored backup is not mistaken for an interrupted run, whose saved files are kept", () => {
  const parent = mkdtempSync(join(tmpdir(), "rejoin-"));
  try {
    const directory = join(parent, "data");
    mkdirSync(join(directory, "global"), { recursive: true });
    writeFileSync(join(directory, "server.key"), "own");
    const journal = new Journal(directory);
    const record = journal.beginRewind("7", 15);
    writeFileSync(join(directory, "backup_label"), "LABEL: pgpool rejoin\n");
    const pendingWith = (...fields: bigint[]) => {
      writeFileSync(join(directory, "global/pg_control"), BigUint64Array.from(fields));
      return journal.pending();
    };
    expect(pendingWith()).toEqual(record);
    expect(pendingWith(7n, 1n)).toEqual(record);
    expect(pendingWith(8n, 1n)).toBeUndefined();
    writeFileSync(join(directory, "backup_label"), "LABEL: nightly\n");
    expect(pendingWith(7n, 1n)).toBeUndefined();

    const saved = journal.abandon();
    journal.close();
    expect(readFileSync(join(saved ?? "", "server.key"), "utf8")).toBe("own");
  } finally {
    remove(parent);
  }
});
