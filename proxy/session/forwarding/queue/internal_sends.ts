/** Sends internal messages and queues their pending responses. */

import { FRONTEND } from "../../../../core/wire/codes.ts";
import type { NameTarget } from "../../../../core/wire/frontend.ts";
import {
  closeOf,
  describeOf,
  flushMessage,
  INTERNAL_NAME,
  parseOf,
  syncMessage,
} from "../../../protocol/internal_messages.ts";
import type {
  NodeLink,
  PendingResponse,
  ResponseKind,
} from "../../../protocol/pending_response.ts";
import { FORCED_ABORT } from "../../../protocol/pending_response.ts";
import { endOfFrame } from "../../../protocol/server_frames.ts";
import type { Outbound } from "./outbound.ts";
import type { Responses } from "./responses.ts";
import type { SequenceSubject, Subject } from "./subjects.ts";

/** The part of a session that sends such messages. */
export type Sender = {
  readonly responses: Pick<Responses, "expectInternal">;
  readonly out: Pick<Outbound, "send">;
};

/** What becomes of the responses to internal messages. The callbacks apply to a Query or an Execute. */
type ResponseHandling = {
  readonly subject?: SequenceSubject | undefined;
  /** After an error the server skips the rest of the segment. If that is the client's, it must get the error. */
  readonly visibility?: "errors";
  readonly onSuccess?: PendingResponse["onSuccess"];
  readonly collect?: PendingResponse["collect"];
};

const responseKinds = new Map<number | undefined, ResponseKind>(
  (["Query", "Parse", "Bind", "Describe", "Execute", "Close", "Sync"] as const).map((kind) => [
    FRONTEND[kind],
    kind,
  ]),
);

/** Sends these messages, and hides their responses. */
export function sendInternal(
  sender: Sender,
  link: NodeLink,
  messages: Uint8Array,
  handling?: ResponseHandling,
): void {
  expectResponses(sender, link, messages, handling);
  sender.out.send(link, messages);
}

/** Like `sendInternal`, if the caller sends the messages in one write with others. */
export function expectResponses(
  { responses }: Pick<Sender, "responses">,
  link: NodeLink,
  messages: Uint8Array,
  handling?: ResponseHandling,
): void {
  for (let at = 0; at < messages.length; at = endOfFrame(messages, at)) {
    const kind = responseKinds.get(messages[at]);
    if (kind === undefined) continue;
    const pending = responses.expectInternal(kind, link, handling?.subject, handling?.visibility);
    if (kind !== "Query" && kind !== "Execute") continue;
    pending.onSuccess = handling?.onSuccess;
    pending.collect = handling?.collect;
  }
}

/** Ends the node's segment with an internal Sync. */
export function sendSync(
  { responses, out }: Sender,
  link: NodeLink,
  subject?: Subject<"Sync">,
): void {
  responses.expectInternal("Sync", link, subject);
  out.send(link, syncMessage);
}

/** Deliberately invalid SQL that aborts the transaction and explains why in the server log. */
const abortMessage = parseOf(INTERNAL_NAME, "pgpool: aborting transaction after an earlier error");

/**
 * Aborts the node's transaction for an error that it has not raised. The server then rejects the
 * following statements itself. The client's prepared statements and portals stay, even the unnamed ones.
 */
export function sendAbort(sender: Sender, link: NodeLink): void {
  sender.responses.expectInternal("Parse", link, FORCED_ABORT);
  sender.out.send(link, abortMessage);
  link.skipUntilSync();
  if (!link.inSegment) sendSync(sender, link, FORCED_ABORT);
}

/** Flushes the node's responses with Sync, or with Flush if Sync would end the client's segment. */
export function sendFlushOrSync(sender: Sender, link: NodeLink, subject?: Subject<"Sync">): void {
  if (link.inSegment) sender.out.send(link, flushMessage);
  else sendSync(sender, link, subject);
}

/** Describes a prepared statement. `collect` receives the response messages. */
export function sendDescribe(
  { responses, out }: Sender,
  link: NodeLink,
  name: string,
  collect: PendingResponse["collect"],
  subject?: Subject<"Describe">,
  visibility?: "errors",
): void {
  const pending = responses.expectInternal("Describe", link, subject, visibility);
  pending.collect = collect;
  out.send(link, describeOf(name));
}

/** Closes a prepared statement or a portal on the node. */
export function sendClose(
  { responses, out }: Sender,
  link: NodeLink,
  name: string,
  subject?: Subject<"Close">,
  target?: NameTarget,
): void {
  responses.expectInternal("Close", link, subject);
  out.send(link, closeOf(name, target));
}
