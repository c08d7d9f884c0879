/** Applies a client's virtual process ID to its Query and Parse messages. */
import { comparingPid, mayUseOwnPid, returningPid } from "../../core/sql/rewrite/own_pid.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { withRewrittenSql } from "./rewritten_sql.ts";

/** Such statements are short, and longer ones are spared the search. */
const MESSAGE_SIZE_MAX = 4096;
const [P, I, D] = Buffer.from("pid");
const LOWERCASE_BIT = 0x20;

/** The statement may keep its process, or send a notification that has the real ID. */
const needsRealPid = /advisory_lock|pg_notify|^\s*(?:begin|start)\b/i;

interface PidSession {
  readonly standardStrings: boolean;
  /** It is in a transaction block, or pinned. */
  readonly keepsProcess: boolean;
}

export class OwnPid {
  readonly #pid: number;
  /** Comparisons of other clients stay unchanged, so that they can share prepared statements. */
  #isKnownToClient = false;

  constructor(pid: number) {
    this.#pid = pid;
  }

  /**
   * Undefined if the message needs no change. A client that keeps its server process for now gets
   * the real ID, which other sessions can look up.
   */
  rewrite(bytes: Uint8Array, at: number, end: number, session: PidSession): Uint8Array | undefined {
    const hasSql = bytes[at] === FRONTEND.Query || bytes[at] === FRONTEND.Parse;
    if (!hasSql || end - at > MESSAGE_SIZE_MAX || !containsPid(bytes, at, end)) return undefined;
    return withRewrittenSql(bytes.subarray(at, end), (sql) => {
      if (!mayUseOwnPid(sql)) return undefined;
      const { standardStrings, keepsProcess } = session;
      const isReal = keepsProcess || needsRealPid.test(sql);
      const returning = isReal ? undefined : returningPid(sql, this.#pid, standardStrings);
      this.#isKnownToClient ||= returning !== undefined;
      return (
        returning ??
        (this.#isKnownToClient ? comparingPid(sql, this.#pid, standardStrings) : undefined)
      );
    });
  }
}

/** A case-insensitive search that spares other statements the decoding. */
function containsPid(bytes: Uint8Array, from: number, end: number): boolean {
  const lower = (at: number) => (bytes[at] ?? 0) | LOWERCASE_BIT;
  for (let at = from; at < end - 2; at++)
    if (lower(at) === P && lower(at + 1) === I && lower(at + 2) === D) return true;
  return false;
}
