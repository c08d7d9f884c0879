/** Remembers which nodes the streaming replication check has found not to replicate the primary. */

import type { Log } from "../../../core/base/ports.ts";
import type { Lineage, NodeId } from "../../../core/base/state.ts";
import {
  FOREIGN_SERVER_HINT,
  type WalHistory,
  whyForeign,
} from "../../../core/failover/servers/foreign_server.ts";

type ServerProbe = {
  readonly node: NodeId;
  readonly lsn: bigint | undefined;
  readonly lineage?: Lineage | undefined;
  /** For a primary: a position that was read after those of the standbys. */
  readonly laterLsn?: bigint | undefined;
  readonly replay?: (WalHistory & { readonly serverId: string }) | undefined;
};

/** Why a server does not replicate this primary; undefined if it may. */
export function foreignReason(server: ServerProbe, primary: ServerProbe): string | undefined {
  if (primary.lineage === undefined || server.node === primary.node) return undefined;
  const { replay, lineage, lsn } = server;
  const history = replay ? { ...replay, lsn } : { systemIdentifier: lineage?.systemIdentifier };
  return whyForeign(history, { ...primary.lineage, lsn: primary.laterLsn });
}

export class ForeignServers {
  readonly #log: Log;
  /** For each foreign node, the standby and the primary that were compared. */
  readonly #pairs = new Map<NodeId, string>();

  constructor(log: Log) {
    this.#log = log;
  }

  /** A diverged standby stays foreign until it restarts, even if the primary overtakes its position. */
  check(server: ServerProbe, primary: ServerProbe, hasDiverged: boolean): boolean {
    const { node, replay } = server;
    const { systemIdentifier, timeline } = primary.lineage ?? {};
    const pair = `${replay?.serverId} ${primary.node} ${systemIdentifier} ${timeline}`;
    const known = this.#pairs.get(node);
    const why =
      foreignReason(server, primary) ??
      (hasDiverged ? "it has replayed transactions of another server" : undefined);
    if (why === undefined && (replay === undefined || known !== pair)) {
      this.#pairs.delete(node);
      return false;
    }
    this.#pairs.set(node, pair);
    if (known === undefined) {
      const message = `node ${node} gets no reads, because it does not replicate the primary: ${why}`;
      this.#log.write("WARNING", message, { hint: FOREIGN_SERVER_HINT });
    }
    return true;
  }
}
