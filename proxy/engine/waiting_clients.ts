/** Lists the waiting clients, except for statements in the queue of a shared pool. */
import type { WaitingView } from "../../core/reports/view/view.ts";
import type { Clients } from "./clients.ts";
import { loginViewOf } from "./login_view.ts";

export function waitingClients(clients: Clients): readonly WaitingView[] {
  const found: WaitingView[] = [];
  for (const { wait, request, conn, startedAt } of [...clients.loggingIn, ...clients.inSession]) {
    if (wait === undefined || request === undefined) continue;
    const login = loginViewOf(conn, request, startedAt);
    found.push({ database: request.pool.name, user: request.pool.clientUser, login, ...wait });
  }
  return found;
}
