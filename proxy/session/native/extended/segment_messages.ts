import type { RouteReason } from "../../../../core/reports/view/route_reasons.ts";
import type { InsertLock } from "../../../../core/sql/rewrite/insert_lock.ts";
import {
  literals,
  originalPosition,
  type Rewriting,
  withLiterals,
  withParameters,
} from "../../../../core/sql/rewrite/rewrite.ts";
import {
  bindWithValues,
  hideAddedParameters,
  parseWithText,
} from "../../../../core/wire/added_parameters.ts";
import { decodeBackend, encodeBackend } from "../../../../core/wire/backend.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { frameOf, HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { decodeFrontend, encodeFrontend, type NameTarget } from "../../../../core/wire/frontend.ts";
import {
  bindOf,
  closeInternal,
  closeOf,
  describeOf,
  flushMessage,
  INTERNAL_NAME,
  parseOf,
  syncMessage,
} from "../../../protocol/internal_messages.ts";
import { int32 } from "../../../protocol/server_frames.ts";
import type { NodeStatementLabel } from "../../handler/ports.ts";
import type { NameChange } from "../../statements/client_names.ts";
import { type Portal, Prepared } from "../../statements/statements.ts";
import { readsData } from "../node_requests.ts";
import type { Replica } from "../replica.ts";
import type { Values } from "../scripts.ts";

/** A prepared statement in native replication. Its SQL may be rewritten for the nodes. */
export class ReplicatedStatement extends Prepared {
  /** The Parse message for the nodes; undefined for SQL-level PREPARE. */
  parse: Uint8Array | undefined;
  /**
   * Builds the Parse with the main node's values as literals, where the grammar allows no
   * parameters (as in EXECUTE).
   */
  constants: MessageValueLookup | undefined;
  /** The result of `StatementRewriter.dependenciesOf` at the last rewrite. */
  rewriteDeps: readonly unknown[] = none;
  /** The locks that its INSERT needs. */
  locks: readonly InsertLock[] = none;

  /** Sets `parse`, `added` and `constants`. Returns a mapper for error positions. */
  rewrite(rewriting: Rewriting | undefined): BatchMessage["mapPosition"] {
    const { message, sql } = this;
    this.parse = message;
    this.added = this.constants = undefined;
    if (rewriting === undefined) return undefined;
    const parse = decodeFrontend(frameOf(message));
    if (parse.kind !== "Parse") return undefined;
    const { expressions } = rewriting;
    let filling = literals([]);
    if (rewriting.literalsOnly) {
      const apply = (values: Values) => {
        filling = literals(values);
        this.parse = encodeFrontend(parseWithText(parse, withLiterals(sql, rewriting, values)));
        return this.parse;
      };
      this.constants = { expressions, apply };
    } else {
      const changed = withParameters(sql, rewriting, parse.parameterTypes.length);
      filling = changed.renderValue;
      this.parse = encodeFrontend(parseWithText(parse, changed.sql));
      this.added = { expressions, first: changed.first };
    }
    return (position) => originalPosition(sql, rewriting, filling, position);
  }
}

/** Expressions that the main node evaluates. `apply` puts the values into the message. */
export type MessageValueLookup = {
  readonly expressions: readonly string[];
  apply(values: Values): Uint8Array;
};

/** A message queued in a `Batch`. */
export type BatchMessage = {
  /** The message for the nodes. Final once `lookup` has been applied. */
  bytes: Uint8Array;
  readonly lookup?: MessageValueLookup | undefined;
  /** Maps an error position in the rewritten SQL to the client's SQL. */
  readonly mapPosition?: ((position: number) => number) | undefined;
  /** For a Describe of a statement with added parameters: the number of the first one. */
  readonly firstHiddenParam?: number | undefined;
  readonly label: NodeStatementLabel | undefined;
  readonly statement: ReplicatedStatement | undefined;
  /** The portal in a Describe or an Execute. */
  readonly portal?: Portal<ReplicatedStatement, Replica> | undefined;
  /** The statement that the message executes. */
  readonly executes?: ReplicatedStatement;
  /** Added by pgpool; only errors are forwarded. */
  readonly isInternal?: boolean;
  readonly why: RouteReason;
  /**
   * Closes an unnamed statement or portal on the node that the client has replaced on another one. It is
   * sent first.
   */
  readonly closeFirst?: Uint8Array | undefined;
  /** The change of the client's names, which is known when the message has been added to the batch. */
  change?: NameChange<ReplicatedStatement, Replica> | undefined;
};

export function unknownNameMessage(
  bytes: Uint8Array,
  label: "Bind" | "Execute",
  kind: NameTarget,
  name: string,
): BatchMessage {
  const closeFirst = closeIfUnnamed(kind, name);
  return { bytes, label, statement: undefined, why: "unknown_statement", closeFirst };
}

export const internalMessage = (bytes: Uint8Array): BatchMessage => ({
  bytes,
  label: undefined,
  statement: undefined,
  why: "read",
  isInternal: true,
});

/** Whether the message makes a server take its snapshot, if the transaction has none. */
export const needsSnapshot = ({ label, statement }: BatchMessage): boolean =>
  (label === "Parse" || label === "Bind") &&
  statement !== undefined &&
  readsData(statement.analysis);

/**
 * Makes a server take its snapshot mid-segment by parsing a query, and flushes the confirmation.
 */
export const snapshotInSegment: readonly BatchMessage[] = [
  closeOf(INTERNAL_NAME),
  parseOf(INTERNAL_NAME, "SELECT 1"),
  Buffer.concat([closeOf(INTERNAL_NAME), flushMessage]),
].map(internalMessage);

/** Parse, Bind and Execute in place of a Query for all nodes. Like it, they replace the unnamed statement. */
export function extendedForm({
  analysis,
  sql,
}: Pick<Prepared, "analysis" | "sql">): readonly BatchMessage[] {
  const message = parseOf("", sql);
  const why = "replicated";
  const statement = new ReplicatedStatement({ name: "", sql, analysis, message, links: none, why });
  const bytes = encodeFrontend({ kind: "Execute", portal: "", rowsMax: 0 });
  const execute = { bytes, label: "", statement, executes: statement, why } as const;
  return [
    { ...internalMessage(message), statement },
    { ...internalMessage(bindOf("", "")), statement },
    execute,
  ];
}

/** Describes a statement under the internal name, so the client's statements are unaffected. */
export function parseAndDescribe(parse: Uint8Array): Uint8Array {
  const message = decodeFrontend(frameOf(parse));
  if (message.kind !== "Parse") throw new Error(`${message.kind} prepares nothing`);
  return Buffer.concat([
    closeInternal,
    encodeFrontend({ ...message, statement: INTERNAL_NAME }),
    describeOf(INTERNAL_NAME),
    syncMessage,
  ]);
}

/** The unnamed statement or portal is known not to exist. */
export const closeIfUnnamed = (target: NameTarget, name: string): Uint8Array | undefined =>
  name === "" ? closeOf(name, target) : undefined;

export function boundWith(raw: Uint8Array, first: number, values: Values): Uint8Array {
  const bind = decodeFrontend(frameOf(raw));
  return bind.kind === "Bind" ? encodeFrontend(bindWithValues(bind, first, values)) : raw;
}

export function hideAddedParams(frame: Uint8Array, first: number | undefined): Uint8Array {
  const description = decodeBackend(frameOf(frame));
  if (first === undefined || description.kind !== "ParameterDescription") return frame;
  return encodeBackend(hideAddedParameters(description, first));
}

/**
 * The first message type from `at` on that is not in `types`; undefined if that message is
 * incomplete.
 */
function nextTypeAfter(
  types: readonly number[],
  bytes: Uint8Array,
  at: number,
): number | undefined {
  for (let next = at; next + HEADER_SIZE <= bytes.length;) {
    const type = bytes[next] as number;
    const length = int32(bytes, next + 1);
    next += 1 + length;
    if (length < 4 || next > bytes.length) return undefined;
    if (!types.includes(type)) return type;
  }
  return undefined;
}
const { Parse, Bind, Describe, Execute, Close, Flush, Query, Sync } = FRONTEND;
const executing: readonly number[] = [Parse, Bind, Describe, Execute];
const batchable: readonly number[] = [...executing, Close];

/** Whether a Sync follows `at`, preceded only by Parse, Bind, Describe and Execute. */
export const hasSegmentAt = (bytes: Uint8Array, at: number): boolean =>
  bytes[at] !== Sync && nextTypeAfter(executing, bytes, at) === Sync;

/** Whether all messages from `at` on have been received, up to one that makes the session wait for the nodes. */
export function hasRequestAt(bytes: Uint8Array, at: number): boolean {
  const type = nextTypeAfter(batchable, bytes, at);
  return type === Sync || type === Flush || type === Query;
}

export const sameNodes = (a: readonly Replica[], b: readonly Replica[]): boolean =>
  a.length === b.length && a.every((each, i) => each === b[i]);

const none: readonly never[] = [];
