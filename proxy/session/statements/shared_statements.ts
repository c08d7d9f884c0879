/**
 * Prepared statements in transaction pooling. Each combination of SQL and parameter types gets one
 * server-side name, whatever clients call it, so it is parsed once per connection and reused across
 * clients.
 */

import { encodeText } from "../../../core/wire/text.ts";
import { closeOf } from "../protocol/internal_messages.ts";
import { latin1Text } from "../protocol/messages.ts";
import type { NodeLink } from "../protocol/pending_response.ts";
import type { Columns, Description } from "./columns.ts";

export class SharedStatement {
  readonly name: string;
  /** Close followed by Parse, which works whether or not the statement exists. */
  readonly messages: Uint8Array;
  /** The settings that can change the meaning of the SQL. */
  readonly settings: string;
  /** Undefined until described. */
  description: Description | undefined;
  /**
   * The first ParameterDescription received. The statement is cached only on connections where it
   * has these types.
   */
  parameters: Uint8Array | undefined;

  /** `parse` is the client's message. */
  constructor(name: string, parse: Uint8Array, settings: string) {
    this.name = name;
    this.settings = settings;
    this.messages = this.messagesOf(parse);
  }

  /** Like `messages`, for another Parse of the same statement. */
  messagesOf(parse: Uint8Array): Uint8Array {
    return Buffer.concat([closeOf(this.name), renamed(parse, 5, this.name)]);
  }
}

/** The shared statements as one session uses them. */
export interface StatementSharing {
  /** Returns the shared statement for this Parse message, whatever name the client has given. */
  of(parse: Uint8Array): SharedStatement;
  /**
   * The cache entry if this node's connection has the statement. `columns` is undefined until
   * described.
   */
  find(link: NodeLink, statement: SharedStatement): { readonly columns: Columns } | undefined;
  /**
   * Call before parsing the statement there again. Returns an evicted statement, which must be
   * closed.
   */
  reprepare(link: NodeLink, statement: SharedStatement): SharedStatement | undefined;
  /**
   * Call for each Parse response, in `reprepare` order. Returns whether the SQL means the same for
   * other clients.
   */
  parsed(link: NodeLink, statement: SharedStatement, hasFailed: boolean): boolean;
  /** The server has sent the columns of the statement. */
  describe(link: NodeLink, statement: SharedStatement, columns: Columns): void;
  /** The statement may not exist there any more. */
  invalidate(link: NodeLink, statement: SharedStatement): void;
}

/** At this size the cache is cleared, and statements get new names. */
const STATEMENTS_MAX = 10_000;

/** The shared statements of one user and database. */
export class SharedStatements {
  readonly #byText = new Map<string, SharedStatement>();
  #count = 0;

  of(parse: Uint8Array, settings: string): SharedStatement {
    const text = latin1Text(parse, parse.indexOf(0, 5) + 1, parse.length);
    const key = `${settings}\0${text}`;
    let statement = this.#byText.get(key);
    if (statement === undefined) {
      if (this.#byText.size >= STATEMENTS_MAX) this.#byText.clear();
      statement = new SharedStatement(`pgpool_${++this.#count}`, parse, settings);
      this.#byText.set(key, statement);
    }
    return statement;
  }
}

/** Limited because PostgreSQL keeps a plan for each statement. */
const PER_CONNECTION_MAX = 200;

type CacheEntry = {
  /** Undefined when the statement of this name may have changed or may not exist. */
  found: { readonly columns: Columns } | undefined;
  pendingParses: number;
};

export class StatementCache {
  /** In the order in which they were prepared. */
  readonly #all = new Map<SharedStatement, CacheEntry>();

  get size(): number {
    return this.#all.size;
  }

  find(statement: SharedStatement): { readonly columns: Columns } | undefined {
    return this.#all.get(statement)?.found;
  }

  reprepare(statement: SharedStatement): SharedStatement | undefined {
    const pendingParses = (this.#all.get(statement)?.pendingParses ?? 0) + 1;
    this.#all.delete(statement);
    this.#all.set(statement, { found: undefined, pendingParses });
    if (this.#all.size <= PER_CONNECTION_MAX) return undefined;
    const [oldest] = this.#all.keys();
    if (oldest !== undefined) this.#all.delete(oldest);
    return oldest;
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
    if (entry?.found !== undefined) entry.found = { columns };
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
