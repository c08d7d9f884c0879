/** Handles a CancelRequest, which a load balancer may have sent to the wrong pgpool. */
import type { Log } from "../../../core/base/ports.ts";
import { decodeCommandMessage } from "../../../core/wire/peer_commands.ts";
import { decodeForwarded, matchesPeerId } from "../../../core/wire/peer_keys.ts";
import { decodePeerMessage, encodePeerResponse } from "../../../core/wire/peer_signals.ts";
import type { CancelKey } from "../../server/cancel_keys.ts";
import { reasonOf } from "../../server/connection.ts";
import type { Conn } from "../../transport/conn.ts";
import type { ProcessState } from "../engine_services.ts";
import { sendToPeer } from "./peer_connection.ts";
import { type PeerEngine, peersOf, respondToPeer } from "./peer_signals.ts";

/** Resolves once the request is delivered: the client may then safely send its next statement. */
export async function handleCancelRequest(
  engine: ProcessState & PeerEngine,
  conn: Pick<Conn, "send">,
  { processId, secretKey }: CancelKey,
  log: Log,
): Promise<void> {
  const forwarded = decodeForwarded(secretKey);
  const message = forwarded && decodePeerMessage(forwarded);
  if (message !== undefined) {
    conn.send(encodePeerResponse(await respondToPeer(engine, processId, message, log)));
    return;
  }
  const command = forwarded && decodeCommandMessage(forwarded);
  if (command !== undefined && engine.peerCommand !== undefined) {
    conn.send(await engine.peerCommand(command));
    return;
  }
  if (engine.config.log_client_messages)
    log.write("LOG", "Cancel message from frontend.", { detail: `process id: ${processId}` });
  const key = { processId, secretKey: forwarded ?? secretKey };
  if (await engine.cancel(key, log)) return;
  // Forward only once, so that a wrong address in [peers] cannot cause a loop.
  const peers =
    forwarded === undefined
      ? peersOf(engine.config).filter(([id]) => matchesPeerId(secretKey, id))
      : [];
  if (peers.length === 0)
    log.write("LOG", `invalid cancel key: pid:${processId} keylen:${key.secretKey.length}`);
  const requests = peers.map(async ([id, peer]) => {
    log.write("LOG", `forwarding cancel request to peer ${id}`);
    try {
      await sendToPeer(engine.backendDeps.transport, peer, key);
    } catch (error) {
      log.write("LOG", `could not send cancel request to peer ${id}`, { detail: reasonOf(error) });
    }
  });
  await Promise.all(requests);
}
