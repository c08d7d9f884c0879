/**
 * Detects when a user name refers to a different role. OIDs are compared only within one postmaster
 * lifetime, since restoring a dump changes them.
 */
import type { Backend } from "../backend/backend.ts";
import { type OpenedAs, rowOf } from "../pool/kept_access.ts";

const startQuestion = "SELECT extract(epoch FROM pg_catalog.pg_postmaster_start_time())";

export class RoleIdentity {
  #newest: (OpenedAs & { readonly serverStart: string | undefined }) | undefined;

  /** Must be called for each new connection to the primary. */
  async isReplacedOn(backend: Backend, openedAs: OpenedAs): Promise<boolean> {
    const { role, database, answer, since } = openedAs;
    // The fingerprint includes the configuration load time, so a restart changes it.
    const isAsBefore = role === this.#newest?.role && answer === this.#newest?.answer;
    if (isAsBefore || database === undefined) return false;
    const [serverStart] = (await rowOf(backend, startQuestion)) ?? [];
    const before = this.#newest;
    if (backend.closed || (before !== undefined && since < before.since)) return false;
    this.#newest = { ...openedAs, serverStart };
    return serverStart !== undefined && serverStart === before?.serverStart && role !== before.role;
  }
}
