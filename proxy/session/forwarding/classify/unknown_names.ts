/**
 * Handles messages for names with no known Parse or Bind. SQL may have created them, so they go to
 * a server.
 */

import type { NameTarget } from "../../../../core/wire/frontend.ts";
import { closeOf } from "../../../protocol/internal_messages.ts";
import { transactionFailed } from "../../../protocol/messages.ts";
import type { Target } from "../../../transaction/block_use.ts";
import { UNKNOWN } from "../../statements/statements.ts";
import type { Acquisition } from "../acquire/acquisition.ts";
import type { StatementLocations } from "../prepared/statement_locations.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { Placement } from "../route/placement.ts";
import type { Rejections } from "../transactions/rejections.ts";

export type UnknownNamesContext = Pick<
  SessionCore,
  | "ports"
  | "responses"
  | "out"
  | "observer"
  | "cache"
  | "transaction"
  | "primaryLink"
  | "waitDrained"
> & {
  readonly locations: StatementLocations;
  readonly rejections: Rejections;
  readonly acquisition: Acquisition;
  readonly placement: Placement;
  readonly segment: Segment;
};

const closeUnnamed = { S: closeOf(""), P: closeOf("", "P") } as const;

type Kind = "Bind" | "Describe" | "Execute";

/**
 * Sends the message to the node that has the session's state. An unnamed statement or portal is known
 * not to exist, so that node's is closed first: the client may have replaced it on another.
 */
export function sendUnknown(
  session: UnknownNamesContext,
  kind: Kind,
  nameTarget: NameTarget,
  name: string,
  at: number,
  end: number,
): boolean {
  const { cache, placement, ports, responses, segment } = session;
  const target = placement.anyTarget;
  if (name === "") {
    if (!responses.empty) return session.waitDrained();
    return sendUnknownTo(session, target, kind, at, end, closeUnnamed[nameTarget]);
  }
  if (kind !== "Execute") return sendUnknownTo(session, target, kind, at, end);
  if (cache?.maySend(undefined) === false || !sendUnknownTo(session, target, kind, at, end))
    return false;
  segment.onExecuteUnknown(target.link);
  ports.leases?.state.ranUnknown(target.link.id);
  cache?.onFunctionCall();
  return true;
}

/** Sends the message after the optional internal `close`. */
export function sendUnknownTo(
  session: UnknownNamesContext,
  target: Target,
  kind: Kind,
  at: number,
  end: number,
  close?: Uint8Array,
): boolean {
  const { acquisition, observer, out, responses } = session;
  const { link } = target;
  if (!acquisition.acquire(target, undefined, "nothing")) return session.waitDrained();
  link.joinSegment();
  if (close !== undefined) {
    responses.expectInternal("Close", link);
    out.send(link, close);
  }
  if (kind === "Describe") observer?.toNode(link.id, "D message");
  responses.expect(kind, link, kind === "Execute" ? UNKNOWN : undefined);
  out.forward(link, at, end);
  return true;
}

/**
 * Gives the primary a statement of SQL's PREPARE that a Bind or Describe names. Returns undefined if the
 * message may follow, true if it was rejected, and false if it must wait.
 */
export function prepareSqlStatement(
  session: UnknownNamesContext,
  name: string,
): boolean | undefined {
  const { acquisition, locations, placement, rejections, responses, transaction } = session;
  if (!locations.lacksSqlStatement(session.primaryLink, name)) return undefined;
  if (!responses.empty) return session.waitDrained();
  if (transaction.failed) return rejections.failSegment(transactionFailed);
  const target = placement.anyTarget;
  const isReady =
    acquisition.acquire(target, undefined, "nothing") &&
    locations.prepareForBind(target.link, name);
  return isReady ? undefined : session.waitDrained();
}
