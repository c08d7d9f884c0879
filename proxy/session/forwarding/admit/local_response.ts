/** Responds to a message of the extended protocol that needs no server. Returns false if it must wait. */
import type { SessionCore } from "../queue/session_core.ts";

export function respond(
  session: Pick<SessionCore, "responses" | "waitDrained">,
  response: Uint8Array,
): boolean {
  const { responses } = session;
  if (!responses.empty) return session.waitDrained();
  responses.isMidRequest = true;
  responses.toClient(response);
  return true;
}
