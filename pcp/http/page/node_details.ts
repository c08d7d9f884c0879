/** The dialog with a node's details and actions. */

import type { NodeSummary } from "../schema.ts";
import { type Confirmation, confirmAction, showDetails } from "./actions.ts";
import { lagText, roleText } from "./diagram.ts";
import { h } from "./dom.ts";
import { formatCount, formatTime } from "./units.ts";

export function showNode(node: NodeSummary, refresh: () => void): void {
  const { node_id, status, hostname, port } = node;
  const role = roleText(node);
  const details: readonly (readonly [string, string])[] = [
    ["Address", `${hostname}:${port}`],
    ["State", `${status}, since ${formatTime(node.last_status_change)}`],
    ["Available", node.available ? "yes" : "no"],
    ["Role", role],
    ["Replication lag", role === "standby" ? lagText(node) : "–"],
    ["Replication", [node.replication_state, node.replication_sync_state].join(" ").trim() || "–"],
    ...(node.replay_pause === null ? [] : [["Replay paused", node.replay_pause] as const]),
    ["Read weight", `${Math.round(node.weight * 100)} %`],
    ["Connections", `${node.connections}, ${node.connections_in_use} in use`],
    ["Statements", `${formatCount(node.statements)}, ${formatCount(node.errors)} errors`],
  ];
  const buttons = nodeActions(node).map((confirmation) =>
    h(
      "button",
      { type: "button", click: () => confirmAction(confirmation, refresh) },
      `${confirmation.verb}…`,
    ),
  );
  showDetails(`Node ${node_id}`, details, buttons);
}

function nodeActions({ node_id, role, status, available }: NodeSummary): readonly Confirmation[] {
  const input = { node_id };
  const isLive = status === "up" || status === "waiting";
  const recover: Confirmation = {
    title: `Recover node ${node_id}?`,
    text: "Its data is replaced with a copy of the primary. This can take a long time.",
    verb: "Recover",
    action: "recovery_node",
    input,
  };
  if (!isLive) {
    const text = "Statements will be routed to this node again.";
    const title = `Attach node ${node_id}?`;
    return [{ title, text, verb: "Attach", action: "attach_node", input }, recover];
  }
  const isPrimary = role === "primary";
  const detach: Confirmation = {
    title: `Detach node ${node_id}?`,
    text: isPrimary
      ? "It is the primary: writes fail until a standby is promoted."
      : "It receives no statements until it is attached again.",
    verb: "Detach",
    action: "detach_node",
    input,
  };
  if (role !== "standby" || !available) return [detach];
  const promote: Confirmation = {
    title: `Promote node ${node_id}?`,
    text: "Switches over from the current primary to this node. Writes wait, and open transactions may fail.",
    verb: "Promote",
    action: "promote_node",
    input: { node_id, switchover: true },
    dryRunInput: { node_id, switchover: true, dry_run: true },
  };
  return [detach, promote];
}
