/**
 * Notices when another role gets a user's name. OIDs are compared only within one run of a server, as a server that was restored
 * from a dump has other OIDs for the same roles.
 */
import type { Backend } from "../backend/backend.ts";
import { type OpenedAs, rowOf } from "../pool/kept_access.ts";

const startQuestion = "SELECT extract(epoch FROM pg_catalog.pg_postmaster_start_time())";

export class RoleIdentity {
  #newest: (OpenedAs & { readonly serverStart: string | undefined }) | undefined;

  /** Must be called for each new connection to the primary. */
  async isReplacedOn(backend: Backend, openedAs: OpenedAs): Promise<boolean> {
    const { role, database, answer, since } = openedAs;
    // The answer has the time at which the server has read its configuration, so a restart changes it.
    const isAsBefore = role === this.#newest?.role && answer === this.#newest?.answer;
    if (isAsBefore || database === undefined) return false;
    const [serverStart] = (await rowOf(backend, startQuestion)) ?? [];
    const before = this.#newest;
    if (backend.closed || (before !== undefined && since < before.since)) return false;
    this.#newest = { ...openedAs, serverStart };
    return serverStart !== undefined && serverStart === before?.serverStart && role !== before.role;
  }
}
