/**
 * Tells a node command that took effect from one that was only accepted. Pgpool-II's clients must get an
 * acknowledgment for both, so the difference is a string after it, which they ignore.
 */

import { type ClusterState, isLive, type NodeId } from "../base/state.ts";

export type NodeAction = "attach" | "detach" | "promote";

const PREFIX = "the command was accepted, but ";

/** Undefined if `state` shows the effect of the command. */
export function missingEffect(
  action: NodeAction,
  id: NodeId,
  state: ClusterState,
): string | undefined {
  const node = state.nodes[id];
  switch (action) {
    case "attach":
      return node !== undefined && isLive(node) ? undefined : `${PREFIX}node ${id} is not attached`;
    case "detach":
      return node?.status === "down" ? undefined : `${PREFIX}node ${id} is not detached`;
    case "promote":
      return state.primary === id ? undefined : `${PREFIX}node ${id} is not the primary`;
  }
}

/** The node is attached, but only until its next use or health check. */
export const stoppedServer = (id: NodeId): string =>
  `${PREFIX}the server of node ${id} refuses connections`;

/** Finds the result of `missingEffect` or `stoppedServer` among the strings of an acknowledgment. */
export const findMissingEffect = (texts: readonly string[]): string | undefined =>
  texts.find((text) => text.startsWith(PREFIX));
