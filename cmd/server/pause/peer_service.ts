/** Connects the parts of the commands with ON PEERS to the network. */

import { sendToPeer } from "../../../proxy/client/signals/peer_connection.ts";
import { resolveHost } from "../../../proxy/transport/address.ts";
import type { Transport } from "../../../proxy/transport/conn.ts";
import { PeerCommands } from "./peer_commands.ts";
import { PeerLinks } from "./peer_links.ts";
import { PeerSteps, type StepDeps } from "./peer_steps.ts";

export function createPeerService(transport: Transport, deps: StepDeps) {
  const { config, log } = deps;
  const links = new PeerLinks(
    {
      config,
      send: (peer, secretKey) => sendToPeer(transport, peer, { processId: 0, secretKey }),
      log,
    },
    new PeerSteps(deps),
  );
  return { links, commands: new PeerCommands({ config, links, resolveHost }) };
}
