/**
 * Finds the statement of a request by the request's bytes, without decoding a text. A Query or a request with a Parse
 * is the same statement for each client, so an engine has one table of these. The name in a Bind means another
 * statement for each client, so each has a table of its own for those.
 */
import { emptyMap, ownMap } from "../../../../core/base/shared_empty.ts";
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { isAscii } from "../../../../core/wire/encodings.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import { requestKey } from "../../protocol/request_keys.ts";
import type { StatementRequest } from "../../protocol/statement_request.ts";
import type { Prepared } from "../../statements/statements.ts";
import { Boundary } from "./boundary.ts";
import { Renaming, RequestPattern } from "./request_pattern.ts";

/** The longest request that can be known, in bytes. */
export const KNOWN_SIZE_MAX = 4096;
/** The most patterns with one key. The strings of a text with a comment, for example, give it another pattern but no other key. */
const SAME_KEY_MAX = 4;
/** The bytes that the objects of a known request take beside its text. */
const OBJECTS_SIZE = 500;

/** The messages of the extended protocol that run one statement, and that statement. */
export type Unit = { readonly request: StatementRequest; readonly statement: Prepared };

/** The requests that match one pattern. It has nothing that belongs to one client, unless it begins with a Bind. */
export class KnownRequest extends RequestPattern {
  readonly facts: StatementFacts;
  /** A copy of `facts.isPlainRead`, so that a relayed request need not load the facts. */
  readonly isRead: boolean;
  /** Whether the strings of such a Query are arguments of functions, which may execute prepared statements by them. */
  readonly mayNameStatements: boolean;
  /** The statement that the Bind names; undefined for a Query, and for a request with a Parse. */
  readonly named: Prepared | undefined;
  /** Undefined unless servers have the statement under a name of pgpool. */
  readonly renaming: Renaming | undefined;
  /** For `named`: the period of the relay in which the statement was last checked, and the nodes that had it. */
  period = -1;
  checkedOn: readonly NodeLink[] | undefined;
  #boundary: Boundary | undefined;
  /** The positions in the first such request; undefined for a Query. */
  readonly messages: StatementRequest | undefined;
  /** The Parse message, if the request has one. */
  readonly parse: Uint8Array | undefined;
  /** Empty for a Query, whose text differs from request to request. */
  readonly sql: string = "";
  /** The client_encoding in which the Parse was read; undefined when all of them give the same text. */
  readonly #encoding: string | undefined;

  /** `form`: the pattern of the text of a Query, or the messages of the extended protocol. */
  constructor(bytes: Uint8Array, facts: StatementFacts, form: Uint8Array | Unit, encoding: string) {
    super(bytes, form instanceof Uint8Array ? form : form.request);
    this.facts = facts;
    this.isRead = facts.isPlainRead;
    this.mayNameStatements = form instanceof Uint8Array && facts.runs.length > 0;
    if (form instanceof Uint8Array) return;
    const { request, statement } = form;
    this.messages = request;
    this.sql = statement.sql;
    if (request.parse !== undefined) {
      this.parse = statement.message;
      if (!isAscii(statement.sql)) this.#encoding = encoding;
      return;
    }
    this.named = statement;
    if (statement.shared !== undefined)
      this.renaming = new Renaming(bytes, request, statement.nameThere);
  }

  /** These bytes match, and begin or end a transaction on two nodes. Returns undefined when a server must judge them. */
  boundaryOf(bytes: Uint8Array): Boundary | undefined {
    if (this.#boundary?.isFor(bytes) !== true) this.#boundary = new Boundary(this, bytes);
    return this.#boundary.isValid ? this.#boundary : undefined;
  }

  /** Whether the bytes are this statement for a client with this encoding. */
  isMeantIn(encoding: string): boolean {
    return this.#encoding === undefined || this.#encoding === encoding;
  }
}

const none: readonly KnownRequest[] = [];

export class KnownRequests {
  /** The newest request of each `requestKey`, and the older ones. Few keys have any, and a list takes time to load. */
  readonly #newest = new Map<number, KnownRequest>();
  #older: Map<number, readonly KnownRequest[]> = emptyMap;
  readonly #sizeMax: number;
  #size = 0;

  /** All requests are forgotten when they take more than about `sizeMax` bytes. */
  constructor(sizeMax: number) {
    this.#sizeMax = sizeMax;
  }

  find(bytes: Uint8Array): KnownRequest | undefined {
    if (bytes.length > KNOWN_SIZE_MAX) return undefined;
    const key = requestKey(bytes);
    const newest = this.#newest.get(key);
    if (newest === undefined || newest.matches(bytes)) return newest;
    const older = this.#older.get(key) ?? none;
    for (let at = 0; at < older.length; at++) if (older[at]?.matches(bytes)) return older[at];
    return undefined;
  }

  /** Whether a further request with this key would replace another one. */
  protected isFull(key: number): boolean {
    return this.#older.get(key)?.length === SAME_KEY_MAX - 1;
  }

  /** Whether the request can be added without forgetting all others. */
  hasRoom(known: KnownRequest, bytes: Uint8Array): boolean {
    return this.#size + sizeOf(known, bytes) <= this.#sizeMax;
  }

  /** `known` was made of these bytes. It replaces a request that they match too. */
  add(known: KnownRequest, bytes: Uint8Array): void {
    if (!this.hasRoom(known, bytes)) {
      this.#newest.clear();
      this.#older = emptyMap;
      this.#size = 0;
    }
    this.#size += sizeOf(known, bytes);
    const key = requestKey(bytes);
    const before = this.#newest.get(key);
    this.#newest.set(key, known);
    if (before === undefined) return;
    const others = [before, ...(this.#older.get(key) ?? none)].filter(
      (each) => !each.matches(bytes),
    );
    this.#older = ownMap(this.#older).set(key, others.slice(0, SAME_KEY_MAX - 1));
  }
}

const sizeOf = ({ sql }: KnownRequest, bytes: Uint8Array): number =>
  OBJECTS_SIZE + 2 * (bytes.length + sql.length);

const COMMON_SIZE_MAX = 8 * 1024 * 1024;
const MISSED_COUNT_MAX = 4096;
/** A pattern has no placeholder for such a number. Most are values that come only a few times. */
const fixedNumber = /\d{10}|\d\.\d/;
const FIXED_NUMBER_MISSES_MIN = 64;

/** The requests that all clients of an engine share. */
export class CommonRequests extends KnownRequests {
  /** How often a request of each key was not found. */
  readonly #misses = new Map<number, number>();

  constructor() {
    super(COMMON_SIZE_MAX);
  }

  /**
   * Whether a request that `find` has not found should be added. Making a pattern takes longer than routing a request,
   * and fails for some texts. So this is true only for the second, fourth, eighth… request of a key.
   */
  wants(bytes: Uint8Array, sql: string): boolean {
    const key = requestKey(bytes);
    if (this.isFull(key)) return false;
    if (this.#misses.size >= MISSED_COUNT_MAX) this.#misses.clear();
    const count = (this.#misses.get(key) ?? 0) + 1;
    this.#misses.set(key, count);
    if (count === 1 || (count & (count - 1)) !== 0) return false;
    return count >= FIXED_NUMBER_MISSES_MIN || !fixedNumber.test(sql);
  }

  override add(known: KnownRequest, bytes: Uint8Array): void {
    super.add(known, bytes);
    this.#misses.delete(requestKey(bytes));
  }
}
