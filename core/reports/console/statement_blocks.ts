/** Statements that an operator has blocked: the commands, their rules and the client's error. */

import { z } from "zod";
import { PgpoolError } from "../../base/errors.ts";
import { formatTime, formatTimeWithZone } from "../../base/time.ts";
import { QUERY_LENGTH_MAX, unparsableFingerprint } from "../../sql/syntax/fingerprint.ts";
import type { Table } from "../show/table.ts";
import { parseDuration } from "./duration.ts";

/** These two keep the list within an environment variable, in which `pgpool upgrade` passes it. */
export const BLOCKS_MAX = 100;
export const BLOCK_QUERY_LENGTH_MAX = 200;

/** Also the format of the upgrade handover. */
export const statementBlockSchema = z.object({
  query_id: z.string(),
  query: z.string().nullable().describe("truncated; null if the ID was unknown"),
  blocked_at: z.number().describe("milliseconds since the epoch"),
  expires_at: z.number().nullable().describe("null if the block has no duration"),
});
export type StatementBlock = z.infer<typeof statementBlockSchema>;

export const blockTable = (blocks: readonly StatementBlock[]): Table => ({
  columns: ["query_id", "blocked_at", "expires_at", "query"],
  rows: blocks.map(({ query_id, blocked_at, expires_at, query }) => [
    query_id,
    formatTime(blocked_at),
    expires_at === null ? undefined : formatTime(expires_at),
    query ?? undefined,
  ]),
});

export type BlockRequest = {
  readonly queryId: string;
  readonly durationMs: number | undefined;
  /** Accepts an unknown ID, or one shared by unrelated statements. */
  readonly force: boolean;
  /** Allows the block to end earlier than the current one. */
  readonly shorten: boolean;
};

export type BlockCommand =
  | ({ readonly kind: "block_statement" } & BlockRequest)
  | { readonly kind: "unblock_statement"; readonly queryId: string };

/** Advice goes in `detail`, since PCP clients and the HTTP API drop a hint. */
export class InvalidBlock extends PgpoolError {
  override readonly sqlstate = "22023";
}

/** Drivers neither retry insufficient_privilege nor discard the connection for it. */
export class StatementBlocked extends PgpoolError {
  override readonly sqlstate = "42501";

  constructor({ query_id, expires_at }: StatementBlock) {
    super(`statement ${query_id} is blocked by an administrator`, {
      detail:
        expires_at === null
          ? "pgpool rejects it until the block is lifted."
          : `pgpool rejects it until ${formatTimeWithZone(expires_at)}.`,
    });
  }
}

export const QUERY_ID_PATTERN = /^[0-9a-fA-F]{16}$/;

const VERB_PATTERN = /^\s*(?:un)?block_statement\b/i;
const VALUE = String.raw`('[^']*'|"(?:[^"]|"")*"|[^\s;'"]+)`;
const COMMAND_PATTERN = new RegExp(
  String.raw`^\s*(un)?block_statement\s+${VALUE}(?:\s+for\s+${VALUE})?(\s+force)?(\s+shorten)?\s*(?:;\s*)?$`,
  "i",
);
const unquoted = (value: string): string => (/^['"]/.test(value) ? value.slice(1, -1) : value);

/**
 * Undefined for other console commands.
 * @throws InvalidBlock
 */
export function parseBlockCommand(text: string): BlockCommand | undefined {
  if (!VERB_PATTERN.test(text)) return undefined;
  const [, isUnblock, id, duration, force, shorten] = COMMAND_PATTERN.exec(text) ?? [];
  if (id === undefined || (isUnblock && (duration || force || shorten))) {
    throw new InvalidBlock(`invalid command '${text}'`, {
      detail:
        "Use BLOCK_STATEMENT <query_id> [FOR <duration>] [FORCE] [SHORTEN], or UNBLOCK_STATEMENT <query_id>.",
    });
  }
  const queryId = parseQueryId(unquoted(id));
  if (isUnblock) return { kind: "unblock_statement", queryId };
  const durationMs = duration === undefined ? undefined : parseDuration(unquoted(duration));
  return { kind: "block_statement", queryId, durationMs, force: !!force, shorten: !!shorten };
}

const quoted = (value: string): string => `"${value.replaceAll('"', '""')}"`;

export type BlockOptions = {
  readonly duration?: string | undefined;
  readonly force?: boolean;
  readonly shorten?: boolean;
};

export const blockCommandText = (id: string, { duration, force, shorten }: BlockOptions): string =>
  [
    `BLOCK_STATEMENT ${quoted(id)}`,
    ...(duration === undefined ? [] : [`FOR ${quoted(duration)}`]),
    ...(force ? ["FORCE"] : []),
    ...(shorten ? ["SHORTEN"] : []),
  ].join(" ");

export const unblockCommandText = (id: string): string => `UNBLOCK_STATEMENT ${quoted(id)}`;

function parseQueryId(text: string): string {
  if (QUERY_ID_PATTERN.test(text)) return text.toLowerCase();
  throw new InvalidBlock(`invalid statement ID "${text}"`, {
    detail:
      "Use the query_id of SHOW pool_statements or SHOW pool_holders, which has 16 hexadecimal digits.",
  });
}

const transactionControl =
  /^(?:begin|start|commit|end|rollback|abort|savepoint|release|prepare transaction)\b/i;
const sessionReset = /^(?:discard|reset|deallocate|close|unlisten)\b/i;

const statementsOf = (query: string): string[] =>
  query.split(";").flatMap((part) => part.trim() || []);

/** Why a statement with this normalized text cannot be blocked; undefined if it can. */
export function whyNotBlockable(query: string): string | undefined {
  if (query === unparsableFingerprint.query)
    return "Its ID stands for all statements with a syntax error.";
  const parts = statementsOf(query);
  if (parts.length === 0) return "Drivers check their connections with an empty query.";
  // Rejecting a whole transaction leaves the session as it was.
  const isWholeTransaction =
    parts.length > 2 &&
    /^(?:begin|start)\b/i.test(parts[0] ?? "") &&
    /^(?:commit|end)(?: work| transaction)?$/i.test(parts.at(-1) ?? "");
  if ((isWholeTransaction ? parts.slice(1, -1) : parts).some((sql) => transactionControl.test(sql)))
    return "Clients need transaction control statements to recover from errors.";
  if (parts.some((sql) => sessionReset.test(sql)))
    return "Clients need it to reset their sessions.";
  return undefined;
}

/** Statements whose normalized text does not show what they do. */
const SHARED_IDS: readonly (readonly [pattern: RegExp, statements: string])[] = [
  [/^do\b/i, "all DO blocks"],
  [/^select ?\$\d+$/i, "every SELECT of a constant, including connection checks such as SELECT 1"],
  [/^execute\b/i, "all prepared statements of that name"],
  [/^(?:fetch|move)\b/i, "all cursors of that name"],
  [
    /^select (?:\* from )?(?:pg_catalog\.)?(?:set_config|current_setting|nextval|currval|setval|pg_notify|dblink_exec) ?\([$\d, ]*\)$/i,
    "all calls of the function, whichever object or command its arguments name",
  ],
];

/** The unrelated statements that share the ID of this normalized text; undefined if none do. */
export function statementsSharingId(query: string): string | undefined {
  // A text of the maximum length was truncated only for display.
  if (query.endsWith("...") && query.length < QUERY_LENGTH_MAX)
    return "all statements that start with this text and that pgpool cannot analyze completely";
  const matches = statementsOf(query)
    .filter((sql) => !transactionControl.test(sql))
    .map((sql) => SHARED_IDS.find(([pattern]) => pattern.test(sql))?.[1]);
  return matches.includes(undefined) ? undefined : matches[0];
}

/**
 * The entry for a request. `query` is the statement's normalized text, if known.
 * @throws InvalidBlock
 */
export function newBlock(
  blocks: readonly StatementBlock[],
  { queryId, durationMs, force, shorten }: BlockRequest,
  query: string | undefined,
  now: number,
): StatementBlock {
  const existing = blocks.find(({ query_id }) => query_id === queryId);
  const isConfirmed = force || existing !== undefined;
  if (query === undefined && !isConfirmed) {
    throw new InvalidBlock(`statement ${queryId} is not in the statistics or the pool holders`, {
      detail:
        "Check the ID. To block a statement that this pgpool has not seen, use the force option.",
    });
  }
  const detail = query === undefined ? undefined : whyNotBlockable(query);
  if (detail !== undefined)
    throw new InvalidBlock(`statement ${queryId} cannot be blocked`, { detail });
  if (existing === undefined && blocks.length >= BLOCKS_MAX)
    throw new InvalidBlock(`cannot block more than ${BLOCKS_MAX} statements`);
  const shared = query === undefined || isConfirmed ? undefined : statementsSharingId(query);
  if (shared !== undefined) {
    throw new InvalidBlock(`statement ID ${queryId} is shared by unrelated statements`, {
      detail: `It stands for ${shared}. To block them all, use the force option.`,
    });
  }
  const expires_at = durationMs === undefined ? null : now + durationMs;
  if (existing && !shorten && (expires_at ?? Infinity) < (existing.expires_at ?? Infinity)) {
    const end =
      existing.expires_at === null
        ? "without a time limit"
        : `until ${formatTimeWithZone(existing.expires_at)}`;
    throw new InvalidBlock(`statement ${queryId} is already blocked ${end}`, {
      detail: "The block is unchanged. To end it earlier, use the shorten option.",
    });
  }
  return {
    query_id: queryId,
    query: query === undefined ? (existing?.query ?? null) : truncated(query),
    blocked_at: existing?.blocked_at ?? now,
    expires_at,
  };
}

const truncated = (query: string): string =>
  query.length > BLOCK_QUERY_LENGTH_MAX
    ? `${query.slice(0, BLOCK_QUERY_LENGTH_MAX - 3).toWellFormed()}...`
    : query;
