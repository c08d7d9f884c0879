/**
 * Handles messages for names with no known Parse or Bind. SQL may have created them, so they go to
 * a server.
 */

import type { NameTarget } from "../../../core/wire/frontend.ts";
import type { SessionContext } from "../handler/ports.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import { closeOf } from "../protocol/own_messages.ts";
import { UNKNOWN } from "../statements/statements.ts";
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
  const { cache, ports, primaryLink: link, replies, segment } = session;
  if (name === "") {
    if (!replies.empty) return session.waitDrained();
    return sendUnknownTo(session, link, kind, at, end, closeUnnamed[target]);
  }
  if (kind !== "Execute") return sendUnknownTo(session, link, kind, at, end);
  if (cache?.mayGo(undefined) === false || !sendUnknownTo(session, link, kind, at, end))
    return false;
  segment.executesUnknown();
  ports.leases?.ranUnknown(link.id);
  cache?.sentUnknown();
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
  const { nodes, out, replies, segment } = session;
  if (!nodes.mayFollow(link.alone, link)) return session.waitDrained();
  segment.join(link.alone);
  if (close !== undefined) {
    replies.expectOwn("Close", link);
    out.send(link, close);
  }
  if (kind === "Describe") observe(session, link.alone, "D message");
  replies.expect(kind, link, link.alone, kind === "Execute" ? UNKNOWN : undefined);
  out.pass(link, at, end);
  return true;
}
