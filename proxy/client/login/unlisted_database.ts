/** Rejects a login to a database that pools_file does not list. */
import { PgpoolError } from "../../../core/base/errors.ts";
import { Authenticator, type ClientStartup, type LoginDeps } from "../../auth/startup.ts";
import type { Channel } from "../../transport/channel.ts";

class NoSuchDatabase extends PgpoolError {
  override readonly sqlstate = "3D000";
  override readonly severity = "FATAL";
}

/**
 * Authenticates first, as PgBouncer does, so that the error does not reveal database names. Without
 * pool_hba.conf, authentication is up to a server, and there is none to ask.
 */
export async function rejectUnlisted(
  login: LoginDeps,
  channel: Channel,
  client: ClientStartup,
  begun?: Authenticator,
): Promise<never> {
  const message = `no such database: ${client.database}`;
  if (login.hba !== undefined) {
    const deps = { ...login, serverPasswords: undefined, passwordProblem: () => message };
    await (begun ?? (await Authenticator.begin(deps, channel, client))).authenticateLocally();
  }
  throw new NoSuchDatabase(message, { condition: "unknown_database" });
}
