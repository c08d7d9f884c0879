/**
 * Native replication: rebinds portals that the nodes closed too early. pgpool ends each batch with
 * a Sync and keeps portals open with an internal transaction. Statements such as COMMIT, VACUUM or
 * CALL are bound outside it, so their portals do not survive the batch. A portal has no state
 * before its first Execute, so an identical one can replace it.
 */
import { frameOf } from "../../../../core/wire/frame.ts";
import { decodeFrontend, encodeFrontend } from "../../../../core/wire/frontend.ts";
import { closeOf, INTERNAL_NAME } from "../../../protocol/internal_messages.ts";
import { mayCommitInternally } from "../../../protocol/transaction_ends.ts";
import { Portal } from "../../statements/statements.ts";
import type { ReplicaGroup } from "../replica_group.ts";
import { type BatchMessage, internalMessage } from "./segment_messages.ts";

type Binds = WeakMap<object, { readonly bind: BatchMessage; readonly commits: number }>;

export class RepeatedBinds {
  readonly #group: ReplicaGroup;
  /** The Bind of each such portal that was not executed yet. Few sessions ever have one. */
  #binds: Binds | undefined;
  /** The number of batches with a statement that may have committed by itself. */
  #commits = 0;

  constructor(group: ReplicaGroup) {
    this.#group = group;
  }

  /**
   * Returns the batch with internal rebind messages before the first message that uses such a
   * portal or reuses its name. Records the portals that the batch binds without executing.
   */
  withRebinds(batch: readonly BatchMessage[]): readonly BatchMessage[] {
    const all = this.#binds === undefined ? batch : this.#repeat(batch, this.#binds);
    if (this.#group.inTransaction) return all;
    for (const each of batch) {
      const { change, statement } = each;
      if (statement?.analysis.blockBehavior !== "refused" || !(change instanceof Portal)) continue;
      if (batch.some(({ label, portal }) => label === "Execute" && portal === change)) continue;
      this.#binds ??= new WeakMap();
      this.#binds.set(change, { bind: each, commits: this.#commits });
    }
    if (batch.some(({ executes }) => executes && mayCommitInternally(executes.analysis)))
      this.#commits++;
    return all;
  }

  #repeat(batch: readonly BatchMessage[], binds: Binds): readonly BatchMessage[] {
    return batch.flatMap((each, index) => {
      const { portal, label } = each;
      const saved = portal && binds.get(portal);
      if (portal === undefined || saved === undefined) return [each];
      // Reject a Bind only if the name is certainly in use.
      if (label === "Bind" && saved.commits !== this.#commits) return [each];
      if (label === "Execute") binds.delete(portal);
      const isFirst = batch.findIndex((other) => other.portal === portal) === index;
      if (!isFirst || portal.isOpen !== "yes" || this.#group.failed) return [each];
      return [...rebindMessages(saved.bind).map(internalMessage), each];
    });
  }
}

/** Parses under the internal name, since the client may have closed or replaced its statement. */
function rebindMessages({ bytes, statement }: BatchMessage): readonly Uint8Array[] {
  const parse = statement?.parse && decodeFrontend(frameOf(statement.parse));
  const bind = decodeFrontend(frameOf(bytes));
  if (parse?.kind !== "Parse" || bind.kind !== "Bind") return [];
  return [
    closeOf(bind.portal, "P"),
    closeOf(INTERNAL_NAME),
    encodeFrontend({ ...parse, statement: INTERNAL_NAME }),
    encodeFrontend({ ...bind, statement: INTERNAL_NAME }),
    closeOf(INTERNAL_NAME),
  ];
}
