/**
 * Extended-protocol messages for internal statements, under a reserved name. A simple query would
 * destroy the client's unnamed statement and portal.
 */
import { encodeFrontend, type NameTarget } from "../../../core/wire/frontend.ts";
import type { Outbound } from "../forwarding/outbound.ts";
import type { Responses } from "../forwarding/responses.ts";
import type { NodeLink, PendingResponse } from "./pending_response.ts";

export const INTERNAL_NAME = "pgpool_ask";

export const syncMessage = encodeFrontend({ kind: "Sync" });
export const flushMessage = encodeFrontend({ kind: "Flush" });

export const closeOf = (name: string, target: NameTarget = "S"): Uint8Array =>
  encodeFrontend({ kind: "Close", target, name });

export const describeOf = (name: string): Uint8Array =>
  encodeFrontend({ kind: "Describe", target: "S", name });

/** Declares no parameter types. */
export const parseOf = (statement: string, sql: string): Uint8Array =>
  encodeFrontend({ kind: "Parse", statement, sql, parameterTypes: [] });

/** The part of a session that sends such messages. */
export type Sender = {
  readonly responses: Pick<Responses, "expectInternal">;
  readonly out: Pick<Outbound, "send">;
};

/** Ends the node's segment with an internal Sync. */
export function sendSync({ responses, out }: Sender, link: NodeLink, subject?: unknown): void {
  responses.expectInternal("Sync", link, subject);
  out.send(link, syncMessage);
}

/** Flushes the node's responses with Sync, or with Flush if Sync would end the client's segment. */
export function sendFlushOrSync(sender: Sender, link: NodeLink, subject?: unknown): void {
  if (link.inSegment) sender.out.send(link, flushMessage);
  else sendSync(sender, link, subject);
}

/** Describes a prepared statement. `collect` receives the response messages. */
export function sendDescribe(
  { responses, out }: Sender,
  link: NodeLink,
  name: string,
  collect: PendingResponse["collect"],
  subject?: unknown,
): PendingResponse {
  const pending = responses.expectInternal("Describe", link, subject);
  pending.collect = collect;
  out.send(link, describeOf(name));
  return pending;
}

/** Closes a prepared statement on the node. */
export function sendClose(
  { responses, out }: Sender,
  link: NodeLink,
  name: string,
  subject?: unknown,
): void {
  responses.expectInternal("Close", link, subject);
  out.send(link, closeOf(name));
}

/** The response kinds of `runInternal`. */
export const runKinds = ["Parse", "Bind", "Execute", "Close", "Close"] as const;

/** The statement has no parameters. */
export const bindOf = (portal: string, statement: string): Uint8Array =>
  encodeFrontend({
    kind: "Bind",
    portal,
    statement,
    parameterFormats: [],
    parameters: [],
    resultFormats: [],
  });

/** Bind and Execute for such a statement. Its portal has the same name. */
export const runMessagesOf = (name: string): readonly Uint8Array[] => [
  bindOf(name, name),
  encodeFrontend({ kind: "Execute", portal: name, rowsMax: 0 }),
];

/** Messages that run an internal statement: Parse, Bind, Execute, Close, Close. */
export const runInternal = (sql: string): Uint8Array =>
  Buffer.concat([parseOf(INTERNAL_NAME, sql), ...runMessagesOf(INTERNAL_NAME), closeInternal]);

export const closeInternal = Buffer.concat([closeOf(INTERNAL_NAME, "P"), closeOf(INTERNAL_NAME)]);

/** The response kinds of `closeAndRun`. */
export const closeAndRunKinds = ["Close", "Close", ...runKinds] as const;

/** Like `runInternal`, but first closes the leftovers of a failed internal statement. */
export const closeAndRun = (sql: string): Uint8Array =>
  Buffer.concat([closeInternal, runInternal(sql)]);

/** `closeAndRun` followed by Sync. */
export const runInternalWithSync = (sql: string): Uint8Array =>
  Buffer.concat([closeAndRun(sql), syncMessage]);

/** Marks the internal messages, or the last of them, that a Query waits for in an open segment. */
export const BEFORE_QUERY = "before_query";
