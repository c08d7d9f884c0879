/** Describes a server connection for SHOW. */
import { dirname } from "node:path";
import type { PoolServer } from "../../core/config/pools/resolve.ts";
import type { BackendView, ServerProcessView } from "../../core/reports/view/view.ts";
import type { Backend } from "./backend.ts";

export function processViewOf(
  backend: Backend | undefined,
  server: PoolServer | undefined,
): ServerProcessView {
  if (backend === undefined || server === undefined) return { pid: backend?.processId ?? 0 };
  const { processId: pid, target } = backend;
  const hostname = target.kind === "tcp" ? target.host : dirname(target.path);
  return { pid, address: { hostname, port: server.port } };
}

export const backendViewOf = (backend: Backend, server: PoolServer | undefined): BackendView => ({
  ...processViewOf(backend, server),
  local: backend.conn.local,
  tls: backend.conn.tls?.version,
  pendingCancels: backend.pendingCancels,
});
