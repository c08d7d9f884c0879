/** Saves the blocked statements across restarts. File errors are logged, and never prevent a block. */
import { closeSync, constants, fstatSync, openSync, readFileSync, statSync } from "node:fs";
import { dirname, join } from "node:path";
import { z } from "zod";
import type { Log } from "../../core/base/ports.ts";
import {
  BLOCKS_MAX,
  type StatementBlock,
  statementBlockSchema,
} from "../../core/reports/console/statement_blocks.ts";
import { reasonOf } from "../../proxy/server/connection.ts";
import { codeOf } from "../../proxy/transport/connect_error.ts";
import { findStateDirectory, openStateDirectory } from "./process/state_directory.ts";
import { statusStore } from "./process/status_store.ts";

const VERSION = 1;
const fileSchema = z.object({
  version: z.literal(VERSION),
  blocks: z.array(statementBlockSchema).max(BLOCKS_MAX),
});

export class BlockFile {
  readonly #directory: string | undefined;
  readonly #name: string;
  readonly #log: Log;

  /** Without `workDir`, the file is in the user's state directory. Several pgpools may share either. */
  constructor(workDir: string | undefined, port: number, log: Log) {
    this.#directory = workDir;
    this.#name = `pgpool_blocks.${port}`;
    this.#log = log;
  }

  read(): readonly StatementBlock[] {
    const directory = this.#directory ?? findStateDirectory(process.env);
    if (directory === undefined) return [];
    const path = join(directory, this.#name);
    try {
      return fileSchema.parse(JSON.parse(readTrusted(path))).blocks;
    } catch (error) {
      if (codeOf(error) === "ENOENT") return [];
      const isMalformed = error instanceof z.ZodError || error instanceof SyntaxError;
      this.#log.write("WARNING", `could not read the blocked statements from "${path}"`, {
        detail: isMalformed ? `The file is not in format version ${VERSION}.` : reasonOf(error),
        hint: "Block the statements again, or remove the file.",
      });
      return [];
    }
  }

  write(blocks: readonly StatementBlock[]): void {
    try {
      const directory = this.#directory ?? openStateDirectory(process.env);
      if (directory === undefined) throw new Error("there is no writable state directory");
      // Private, because it contains statement text.
      const store = statusStore(join(directory, this.#name), undefined, 0o600);
      if (blocks.length === 0) store.remove();
      else store.write(`${JSON.stringify({ version: VERSION, blocks })}\n`);
    } catch (error) {
      this.#log.write("WARNING", "could not save the blocked statements", {
        detail: reasonOf(error),
        hint: "A restart will undo this change. Set work_dir to a writable directory.",
      });
    }
  }
}

/** In a directory such as /tmp, any user could have created the file, a symlink or a FIFO. */
function readTrusted(path: string): string {
  const file = openSync(path, constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK);
  try {
    const owners = [process.geteuid?.(), 0, statSync(dirname(path)).uid];
    if (!owners.includes(fstatSync(file).uid)) throw new Error("another user owns the file");
    return readFileSync(file, "utf8");
  } finally {
    closeSync(file);
  }
}
