/** Handles a CancelRequest, which a load balancer may have sent to the wrong pgpool. */
import type { Log } from "../../core/base/ports.ts";
import type { Peer } from "../../core/config/pools/pools_file.ts";
import type { Config } from "../../core/config/schema.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { decodeForwarded, encodeForwarded, matchesPeerId } from "../../core/wire/peer_keys.ts";
import { CANCEL_TIMEOUT_MS, type CancelKey } from "../backend/cancel_keys.ts";
import { reasonOf } from "../backend/connection.ts";
import { type ConnectTarget, noopHandler, type Transport } from "../transport/conn.ts";
import type { LoginServices } from "./engine_services.ts";

/** Resolves once the request is delivered: the client may then safely send its next statement. */
export async function handleCancelRequest(
  engine: LoginServices,
  { processId, secretKey }: CancelKey,
  log: Log,
): Promise<void> {
  if (engine.config.log_client_messages)
    log.write("LOG", "Cancel message from frontend.", { detail: `process id: ${processId}` });
  const forwarded = decodeForwarded(secretKey);
  const key = { processId, secretKey: forwarded ?? secretKey };
  if (await engine.cancel(key, log)) return;
  // Forward only once, so that a wrong address in [peers] cannot cause a loop.
  const peers = forwarded === undefined ? possibleIssuers(engine.config, key) : [];
  if (peers.length === 0)
    log.write("LOG", `invalid cancel key: pid:${processId} keylen:${key.secretKey.length}`);
  const requests = peers.map(async ([id, peer]) => {
    log.write("LOG", `forwarding cancel request to peer ${id}`);
    try {
      await forward(engine.backendDeps.transport, peer, key);
    } catch (error) {
      log.write("LOG", `could not send cancel request to peer ${id}`, { detail: reasonOf(error) });
    }
  });
  await Promise.all(requests);
}

function possibleIssuers({ peer_id: ownId, pools }: Config, key: CancelKey): [number, Peer][] {
  if (ownId === 0 || pools === undefined) return [];
  return [...pools.peers].filter(([id]) => id !== ownId && matchesPeerId(key.secretKey, id));
}

async function forward(transport: Transport, { host, port }: Peer, key: CancelKey): Promise<void> {
  const secretKey = encodeForwarded(key.secretKey);
  const packet = encodeFrontend({ kind: "CancelRequest", processId: key.processId, secretKey });
  const target: ConnectTarget = host.startsWith("/")
    ? { kind: "unix", path: `${host}/.s.PGSQL.${port}` }
    : { kind: "tcp", host, port };
  const conn = await transport.connect(target, { timeoutMs: CANCEL_TIMEOUT_MS });
  const { promise: closed, resolve, reject } = Promise.withResolvers<void>();
  const timer = setTimeout(() => {
    reject(new Error(`the peer did not close the connection within ${CANCEL_TIMEOUT_MS} ms`));
    conn.destroy();
  }, CANCEL_TIMEOUT_MS);
  conn.handler = { ...noopHandler, onClose: (error) => (error ? reject(error) : resolve()) };
  conn.send(packet);
  await closed.finally(() => clearTimeout(timer));
}
