/** Identifies a connection's server process for SHOW. */
import { dirname } from "node:path";
import type { ServerProcessView } from "../../core/admin/view.ts";
import type { PoolServer } from "../../core/config/pools/resolve.ts";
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
