/**
 * Prepared statements in transaction pooling. Clients share a connection's copy of a statement,
 * whatever they call it. The same SQL has two server-side names: an initial statement, which each
 * client's Parse replaces and first execution uses, and a lasting one for later executions.
 */

import { createHash } from "node:crypto";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { areEqual } from "../../../core/wire/compare.ts";
import { encodeText } from "../../../core/wire/text.ts";
import { closeOf } from "../protocol/internal_messages.ts";
import { latin1Text } from "../protocol/messages.ts";
import type { NodeLink } from "../protocol/pending_response.ts";
import type { Columns, Description } from "./columns.ts";
import type { StatementUsage } from "./statement_usage.ts";

/** Has no SQL text, which only its clients store, so that the text is freed with them. */
export class SharedStatement {
  readonly name: string;
  /** `automatic`: created by `auto_prepare`, so no client refers to it. */
  readonly kind: "initial" | "lasting" | "automatic" = "initial";
  /** The settings that can change the meaning of the SQL. */
  readonly settings: string;
  /**
   * The first ParameterDescription received. The statement is cached only on connections where it
   * has these types.
   */
  parameters: Uint8Array | undefined;
  /** For an initial statement: where its last client continued. */
  lasting: LastingStatement | undefined;
  #version = 0;

  constructor(name: string, settings: string) {
    this.name = name;
    this.settings = settings;
  }

  /** A copy has the version at which it was prepared. */
  get version(): number {
    return this.#version;
  }

  /** Outdates the existing copies for clients that start to use the statement from now on. */
  expire(): void {
    this.#version++;
  }

  /** Close followed by the client's `parse`, which works whether or not the statement exists. */
  messagesOf(parse: Uint8Array): Uint8Array {
    return Buffer.concat([closeOf(this.name), renamed(parse, 5, this.name)]);
  }
}

/** Bounds changes that no description shows, such as a new function overload. */
const PLAN_LIFETIME_MS = 60_000;

/** A statement whose copies outlive the Parse of a client, and so keep their plans. */
export class LastingStatement extends SharedStatement {
  override readonly kind: SharedStatement["kind"] = "lasting";
  #description: Description | undefined;
  #describedAt = 0;

  /** Expires the copies unless a new Parse has shown that they are still current. */
  validate(found: Description, now: number): void {
    const known = this.#description;
    const isSame =
      known?.generation === found.generation && areEqual(known.response, found.response);
    if (isSame && now - this.#describedAt < PLAN_LIFETIME_MS) return;
    this.#description = found;
    this.#describedAt = now;
    this.expire();
  }
}

/** A statement that a connection has. */
export type CachedStatement = {
  /** Undefined until the statement is described there. */
  columns: Columns;
};

/** Whether the server caches a plan for the statement. */
export const hasPlan = ({ statement: { kind } }: StatementAnalysis): boolean =>
  kind === "select" || kind === "write";

/** A client's unnamed Parse. */
export type UnnamedParse = {
  readonly sql: string;
  readonly analysis: StatementAnalysis;
  readonly message: Uint8Array;
};

/** The shared statements as one session uses them. */
export interface StatementSharing {
  /** Returns the shared statement for this Parse message, whatever name the client has given. */
  of(parse: Uint8Array): SharedStatement;
  /**
   * Returns the lasting statement for a Parse with these result columns. Its copies expire unless
   * `description` validates them.
   */
  lastingOf(
    parse: Uint8Array,
    columns: Columns,
    description: Description | undefined,
  ): LastingStatement;
  /** Counts a repeated Parse. `shared` is undefined if the server uses the client's name. */
  recordReparse?(link: NodeLink, sql: string, shared: SharedStatement | undefined): void;
  /** The cache entry if this node's connection has the statement. */
  find(link: NodeLink, statement: SharedStatement): CachedStatement | undefined;
  /** The usage of this connection's copy, even if its Parse is pending or cannot be shared. */
  usageOf(link: NodeLink, statement: SharedStatement): StatementUsage | undefined;
  /** Call before parsing the statement there again. Returns the evicted statements to close. */
  reprepare(link: NodeLink, statement: SharedStatement): readonly SharedStatement[];
  /**
   * Call for each Parse response, in `reprepare` order. Returns whether the SQL means the same for
   * other clients.
   */
  parsed(link: NodeLink, statement: SharedStatement, hasFailed: boolean): boolean;
  /** The server has sent the columns of the statement. */
  describe(link: NodeLink, statement: SharedStatement, columns: Columns): void;
  /** Whether `auto_prepare` is on. */
  readonly autoPrepares?: boolean;
  /** Rewrites a repeated request to use a prepared statement, and sets `link.rewriter`. */
  autoPrepare?(
    link: NodeLink,
    parse: UnnamedParse,
    request: Uint8Array,
    generation: number,
  ): Uint8Array | undefined;
  /** The statement may not exist there any more. */
  invalidate(link: NodeLink, statement: SharedStatement): void;
}

/** At this size a map is cleared, and statements get new names. */
const STATEMENTS_MAX = 10_000;

/** The shared statements of one user and database. */
export class SharedStatements {
  readonly #initial = new Map<string, SharedStatement>();
  readonly #lasting = new Map<string, LastingStatement>();
  #count = 0;

  of(parse: Uint8Array, settings: string): SharedStatement {
    return intern(
      this.#initial,
      keyOf(settings, parse),
      () => new SharedStatement(this.#nextName(), settings),
    );
  }

  /** Clients with other result columns get another statement, since PostgreSQL fixes them. */
  lastingOf(parse: Uint8Array, settings: string, columns: Columns): LastingStatement {
    const result = columns?.map((each) => `${each.typeId} ${each.typeModifier} ${each.name}`);
    return intern(
      this.#lasting,
      keyOf(`${settings}\0${JSON.stringify(result)}`, parse),
      () => new LastingStatement(this.#nextName(), settings),
    );
  }

  #nextName(): string {
    return `pgpool_${++this.#count}`;
  }
}

/** Longer keys are replaced by their SHA-256 digest, for which clients cannot craft collisions. */
const KEY_LENGTH_MAX = 256;

/** Covers the SQL and parameter types of a Parse. Only a digest has no zero byte. */
function keyOf(context: string, parse: Uint8Array): string {
  const sqlAt = parse.indexOf(0, 5) + 1;
  if (context.length + parse.length - sqlAt <= KEY_LENGTH_MAX)
    return `${context}\0${latin1Text(parse, sqlAt, parse.length)}`;
  // UTF-8 would lose the escapes of invalid bytes.
  const hash = createHash("sha256").update(`${context.length} ${context}`, "utf16le");
  return hash.update(parse.subarray(sqlAt)).digest("base64");
}

function intern<S>(statements: Map<string, S>, key: string, create: () => S): S {
  let statement = statements.get(key);
  if (statement === undefined) {
    if (statements.size >= STATEMENTS_MAX) statements.clear();
    statement = create();
    statements.set(key, statement);
  }
  return statement;
}

type CacheEntry = {
  /** Undefined when the statement of this name may have changed or may not exist. */
  found: CachedStatement | undefined;
  readonly usage: StatementUsage;
  pendingParses: number;
  lastUse: number;
};

/** The shared statements of one server connection, with LRU eviction. */
export class StatementCache {
  readonly #all = new Map<SharedStatement, CacheEntry>();
  /** Orders the uses. Reordering the map instead would allocate on each Bind. */
  #useCount = 0;

  /** The number of statements that the server should have. */
  get size(): number {
    return this.#all.size;
  }

  /** Counts as a use. */
  find(statement: SharedStatement): CachedStatement | undefined {
    const entry = this.#all.get(statement);
    if (entry !== undefined) entry.lastUse = ++this.#useCount;
    return entry?.found;
  }

  usageOf(statement: SharedStatement): StatementUsage | undefined {
    return this.#all.get(statement)?.usage;
  }

  reprepare(statement: SharedStatement, limit: number): readonly SharedStatement[] {
    const pendingParses = (this.#all.get(statement)?.pendingParses ?? 0) + 1;
    const usage = { version: statement.version, binds: 0 };
    this.#all.set(statement, { found: undefined, usage, pendingParses, lastUse: ++this.#useCount });
    const evicted: SharedStatement[] = [];
    while (this.#all.size > limit) {
      const victim = this.#victimFor(statement);
      if (victim === undefined) break;
      this.#all.delete(victim);
      evicted.push(victim);
    }
    return evicted;
  }

  hasRoomFor(statement: SharedStatement, limit: number): boolean {
    return (
      this.#all.size < limit || this.#all.has(statement) || this.#victimFor(statement) !== undefined
    );
  }

  /**
   * An initial statement with a lasting copy goes first, so that the limit holds as many plans as
   * possible. An automatic statement never evicts a named one, which the session may rely on.
   */
  #victimFor(added: SharedStatement): SharedStatement | undefined {
    let victim: SharedStatement | undefined;
    let lowest = Number.POSITIVE_INFINITY;
    this.#all.forEach(({ lastUse }, statement) => {
      if (statement === added) return;
      if (added.kind === "automatic" && statement.kind !== "automatic") return;
      const isRedundant = statement.lasting !== undefined && this.#all.has(statement.lasting);
      const rank = isRedundant ? lastUse - this.#useCount : lastUse;
      if (rank >= lowest) return;
      victim = statement;
      lowest = rank;
    });
    return victim;
  }

  /** Only the last Parse shows whether the statement exists. It may have been closed since. */
  parsed(statement: SharedStatement, isCached: boolean): void {
    const entry = this.#all.get(statement);
    if (entry === undefined) return;
    entry.pendingParses--;
    entry.found = isCached && entry.pendingParses === 0 ? { columns: undefined } : undefined;
  }

  describe(statement: SharedStatement, columns: Columns): void {
    const entry = this.#all.get(statement);
    if (entry?.found !== undefined) entry.found.columns = columns;
  }

  invalidate(statement: SharedStatement): void {
    const entry = this.#all.get(statement);
    if (entry !== undefined) entry.found = undefined;
  }

  clear(): void {
    this.#all.clear();
  }
}

/** Returns the error with the client's name of the statement; undefined when the error does not name it. */
export function withClientName(
  name: string,
  { name: serverName }: SharedStatement,
  error: Uint8Array,
): Uint8Array | undefined {
  const bytes = Buffer.from(error.buffer, error.byteOffset, error.length);
  const at = bytes.indexOf(`"${serverName}"`);
  if (at < 0) return undefined;
  const end = at + 1 + serverName.length;
  const rewritten = Buffer.concat([
    bytes.subarray(0, at + 1),
    encodeText(name),
    bytes.subarray(end),
  ]);
  rewritten.writeInt32BE(rewritten.length - 1, 1);
  return rewritten;
}

/** Returns the message with another name at `at`. The end of the message may not have arrived yet. */
export function renamed(message: Uint8Array, at: number, name: string): Uint8Array {
  const rest = message.subarray(message.indexOf(0, at));
  const bytes = Buffer.allocUnsafe(at + name.length + rest.length);
  bytes.set(message.subarray(0, at));
  bytes.write(name, at, "latin1");
  bytes.set(rest, at + name.length);
  const growth = bytes.length - message.length;
  bytes.writeInt32BE(bytes.readInt32BE(1) + growth, 1);
  return bytes;
}
