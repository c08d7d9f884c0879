/**
 * A BEGIN that waits for a connection may be refused. Drivers do not expect that, and send the next requests behind it,
 * which would then be committed one by one.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { begins } from "../effects.ts";
import { endOfText, text } from "../messages.ts";
import type { SessionRouter } from "../routing/router.ts";
import { int32 } from "../server_frames.ts";
import type { ClientNames } from "../statements/client_names.ts";

/** `followed`: the client has sent more behind the request with the BEGIN. */
export type WaitingBegin = "none" | "alone" | "followed";

/** `bytes` begin with the message that waits. */
export function beginIn(
  bytes: Uint8Array,
  router: SessionRouter,
  names: ClientNames,
): WaitingBegin {
  const facts = firstStatementIn(bytes, router, names);
  if (facts === undefined || !begins(facts)) return "none";
  for (let at = 0; at + 5 <= bytes.length; ) {
    const endsRequest = bytes[at] === FRONTEND.Query || bytes[at] === FRONTEND.Sync;
    at += 1 + Math.max(4, int32(bytes, at + 1));
    if (endsRequest && at < bytes.length) return "followed";
  }
  return "alone";
}

function firstStatementIn(
  bytes: Uint8Array,
  router: SessionRouter,
  names: ClientNames,
): StatementFacts | undefined {
  const end = 1 + int32(bytes, 1);
  if (end > bytes.length) return undefined;
  const [type] = bytes;
  // A Parse has the statement's name in front, and a Bind that of the portal.
  const from = type === FRONTEND.Parse || type === FRONTEND.Bind ? endOfText(bytes, 5, end) + 1 : 5;
  const to = endOfText(bytes, from, end);
  if (from === 0 || to < 0) return undefined;
  switch (type) {
    case FRONTEND.Query:
    case FRONTEND.Parse:
      return router.facts(router.sqlIn(bytes, from, to));
    case FRONTEND.Bind:
      return names.statements.parsed(text(bytes, from, to))?.facts;
    case FRONTEND.Describe: {
      const { statement, portal } = names.named(bytes, 0, end) ?? {};
      return (statement ?? portal?.statement)?.facts;
    }
    case FRONTEND.Execute:
      return names.portals.get(text(bytes, from, to))?.statement.facts;
    default:
      return undefined;
  }
}
