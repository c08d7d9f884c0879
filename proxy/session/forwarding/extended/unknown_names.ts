/**
 * Handles messages for names with no known Parse or Bind. SQL may have created them, so they go to
 * a server.
 */

import type { NameTarget } from "../../../../core/wire/frontend.ts";
import { closeOf } from "../../protocol/internal_messages.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { UNKNOWN } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import { observe } from "./sync.ts";

const closeUnnamed = { S: closeOf(""), P: closeOf("", "P") } as const;

type Kind = "Bind" | "Describe" | "Execute";

/**
 * Sends the message to the primary. An unnamed statement or portal is known not to exist, so the
 * primary's is closed first: the client may have replaced it on another node.
 */
export function sendUnknown(
  session: SessionContext,
  kind: Kind,
  target: NameTarget,
  name: string,
  at: number,
  end: number,
): boolean {
  const { cache, ports, primaryLink: link, responses, segment } = session;
  if (name === "") {
    if (!responses.empty) return session.waitDrained();
    return sendUnknownTo(session, link, kind, at, end, closeUnnamed[target]);
  }
  if (kind !== "Execute") return sendUnknownTo(session, link, kind, at, end);
  if (cache?.maySend(undefined) === false || !sendUnknownTo(session, link, kind, at, end))
    return false;
  segment.onExecuteUnknown();
  ports.leases?.state.ranUnknown(link.id);
  cache?.onFunctionCall();
  return true;
}

/** Sends the message to this node, after the optional internal `close`. */
export function sendUnknownTo(
  session: SessionContext,
  link: NodeLink,
  kind: Kind,
  at: number,
  end: number,
  close?: Uint8Array,
): boolean {
  const { nodes, out, responses, segment } = session;
  if (!nodes.mayFollow(link.asList, link)) return session.waitDrained();
  segment.join(link.asList);
  if (close !== undefined) {
    responses.expectInternal("Close", link);
    out.send(link, close);
  }
  if (kind === "Describe") observe(session, link.asList, "D message");
  responses.expect(kind, link, link.asList, kind === "Execute" ? UNKNOWN : undefined);
  out.forward(link, at, end);
  return true;
}
