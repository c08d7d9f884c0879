/** Reads backend_password_file on each use, and keeps its last valid contents. */
import { readFileSync, statSync } from "node:fs";
import { findPgpassPassword, type PgpassLogin, pgpassProblem } from "../../../core/auth/pgpass.ts";
import type { Log } from "../../../core/base/ports.ts";
import { PasswordUnavailable } from "./unavailable.ts";

export function readBackendPasswordFile(path: string): { text: string } | { problem: string } {
  const invalid = (reason: string) => ({ problem: `backend_password_file "${path}": ${reason}` });
  try {
    const stat = statSync(path, { throwIfNoEntry: false });
    if (stat === undefined) return invalid("No such file or directory");
    if (!stat.isFile()) return invalid("not a regular file");
    // Kubernetes grants access to mounted secrets through the group.
    if ((stat.mode & 0o007) !== 0) return invalid("it has world access; run chmod o-rwx");
    const text = readFileSync(path, "utf8");
    const reason = pgpassProblem(text);
    return reason === undefined ? { text } : invalid(reason);
  } catch (error) {
    return invalid(error instanceof Error ? error.message : String(error));
  }
}

export class BackendPasswordFile {
  readonly path: string;
  readonly #log: Log;
  #text = "";
  #previousText = "";
  #problem: string | undefined;

  constructor(path: string, log: Log) {
    this.path = path;
    this.#log = log;
    this.#read();
  }

  /** @throws PasswordUnavailable if the file has never been valid */
  find(login: PgpassLogin): string | undefined {
    this.#read();
    if (this.#text === "" && this.#problem) throw new PasswordUnavailable(this.#problem);
    return findPgpassPassword(this.#text, login);
  }

  /** The password before the last change of the file. */
  findPrevious(login: PgpassLogin): string | undefined {
    return findPgpassPassword(this.#previousText, login);
  }

  #read(): void {
    const result = readBackendPasswordFile(this.path);
    if ("problem" in result) {
      const detail = this.#text === "" ? undefined : "The last valid contents remain in use.";
      if (result.problem !== this.#problem) this.#log.write("WARNING", result.problem, { detail });
      this.#problem = result.problem;
      return;
    }
    this.#problem = undefined;
    if (result.text === this.#text) return;
    this.#previousText = this.#text;
    this.#text = result.text;
  }
}
