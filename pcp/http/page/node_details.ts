/** The dialog with a node's details and actions. */

import type { NodeSummary, Overview } from "../schema.ts";
import { type Confirmation, confirmAction, detailList, showDetails } from "./actions.ts";
import { lagText, roleText } from "./diagram.ts";
import { h } from "./dom.ts";
import { recoveryText } from "./header.ts";
import { formatCount, formatTime } from "./units.ts";

export function showNode(node: NodeSummary, overview: Overview, refresh: () => void): void {
  const { node_id, status, hostname, port } = node;
  const role = roleText(node);
  const findings = overview.findings.filter((finding) => finding.node_id === node_id);
  const recovery = overview.recovery?.node_id === node_id ? overview.recovery : null;
  const details: readonly (readonly [string, string])[] = [
    ["Address", `${hostname}:${port}`],
    ["State", `${status}, since ${formatTime(node.last_status_change)}`],
    ...(recovery ? [["Recovery", recoveryText(recovery)] as const] : []),
    ...findings.map(({ message }) => ["Finding", message] as const),
    ["Available", node.available ? "yes" : "no"],
    ["Role", role],
    ["Replication lag", role === "standby" ? lagText(node) : "–"],
    ["Replication", [node.replication_state, node.replication_sync_state].join(" ").trim() || "–"],
    ["Read weight", `${Math.round(node.weight * 100)} %`],
    ["Connections", `${node.connections}, ${node.connections_in_use} in use`],
    ["Statements", `${formatCount(node.statements)}, ${formatCount(node.errors)} errors`],
  ];
  const buttons = (recovery ? [] : nodeActions(node, overview)).map((confirmation) =>
    h(
      "button",
      { type: "button", click: () => confirmAction(confirmation, refresh) },
      `${confirmation.verb}…`,
    ),
  );
  showDetails(`Node ${node_id}`, details, buttons);
}

/** What every dialog shows about its node, and sends with its request. */
function targetOf(node: NodeSummary, { nodes }: Overview) {
  const { node_id, hostname, port, role } = node;
  const primary = nodes.find((each) => each.role === "primary")?.node_id ?? null;
  const details = [
    ["Address", `${hostname}:${port}`],
    ["Role", roleText(node)],
  ] as const;
  return {
    fields: [detailList(details)],
    // The cluster may change while the dialog is open.
    input: { node_id, expected: { hostname, port, role, primary } },
  };
}

function nodeActions(node: NodeSummary, overview: Overview): readonly Confirmation[] {
  const { node_id, role, status } = node;
  const target = targetOf(node, overview);
  if (status !== "up" && status !== "waiting") {
    return [
      {
        ...target,
        title: `Attach node ${node_id}?`,
        text: "Statements will be routed to this node again.",
        verb: "Attach",
        action: "attach_node",
      },
      {
        ...target,
        title: `Recover node ${node_id}?`,
        text: "Its data is replaced with a copy of the primary. This can take a long time, and cannot be canceled.",
        verb: "Recover",
        action: "recovery_node",
      },
    ];
  }
  const detach: Confirmation = {
    ...target,
    title: `Detach node ${node_id}?`,
    text: "It receives no statements until it is attached again.",
    ...(role === "primary" && {
      warning:
        "This is the primary. Detaching it starts a failover, and writes fail until a standby is promoted. " +
        "Built-in promotion waits until this server is stopped. To switch over, use Promote on a standby instead.",
    }),
    verb: "Detach",
    action: "detach_node",
  };
  const promote = promotionOf(node, overview);
  return promote === undefined ? [detach] : [detach, promote];
}

function promotionOf(node: NodeSummary, overview: Overview): Confirmation | undefined {
  const { node_id, role, available } = node;
  if ((role !== "standby" && role !== "unknown") || !available) return undefined;
  const { fields, input } = targetOf(node, overview);
  const promote = {
    title: `Promote node ${node_id}?`,
    fields,
    verb: "Promote",
    action: "promote_node",
  } as const;
  const acknowledgment = "I accept the loss of committed transactions.";
  if (input.expected.primary !== null) {
    return {
      ...promote,
      text: "Switches over from the current primary to this node. Writes wait, and open transactions may fail.",
      input: { ...input, switchover: true },
      dryRunInput: { ...input, switchover: true, dry_run: true },
      forced: {
        ...promote,
        title: `Force the promotion of node ${node_id}?`,
        ...(overview.promoter === "builtin"
          ? {
              text: "The switchover empties unlogged tables and resets unlogged sequences. Other data is not affected.",
              acknowledgment: "I accept the loss of unlogged data.",
            }
          : {
              text: "It replaces the primary without catching up. Commits that it has not received are lost, also on the servers that follow it.",
              acknowledgment,
            }),
        verb: "Force promotion",
        input: { ...input, switchover: true, force: true },
      },
    };
  }
  if (overview.promoter === "none") return undefined;
  const waiting = overview.findings.find(({ kind }) => kind === "not_promoted");
  return {
    ...promote,
    text: `There is no primary${waiting ? `, and ${waiting.message}` : ""}. Make sure that the old one is stopped, and not just unreachable.`,
    warning: "This forces the promotion. Commits that this standby has not received are lost.",
    acknowledgment,
    input: { ...input, force: true },
  };
}
