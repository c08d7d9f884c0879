/**
 * Looks up a request's statement by its raw bytes, without decoding. A Query or Parse means the
 * same for every client, so the engine shares one cache. Statement names in a Bind are per client,
 * and so is their cache.
 */
import { hash } from "node:crypto";
import { emptyMap, writableMap } from "../../../../core/base/shared_empty.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { isAscii } from "../../../../core/wire/encodings.ts";
import { hasPlan } from "../../../protocol/effects.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { requestKey } from "../../../protocol/request_keys.ts";
import type { StatementRequest } from "../../../protocol/statement_request.ts";
import { isBoundAsText } from "../../statements/parameters.ts";
import type { Prepared } from "../../statements/statements.ts";
import { CachedBegin } from "./cached_begin.ts";
import { BindRenamer, RequestPattern } from "./request_pattern.ts";

/** Maximum size of a cached request, in bytes. ORMs list every column of every joined table. */
export const CACHED_REQUEST_SIZE_MAX = 32 * 1024;
/**
 * Maximum patterns per key. In a query with a line comment, for example, string literals change the
 * pattern but not the key.
 */
const SAME_KEY_MAX = 4;
/** Bytes per entry, excluding the query string. */
const ENTRY_OVERHEAD = 500;

/** The messages of the extended protocol that run one statement, and that statement. */
export type StatementBatch = { readonly request: StatementRequest; readonly statement: Prepared };

/** A request pattern. Has no client-specific data unless it starts with a Bind. */
export class FastPathRequest extends RequestPattern {
  readonly analysis: StatementAnalysis;
  /** Copied from the analysis to save a memory load on the fast path. */
  readonly isRead: boolean;
  /** Whether it has the SQL of a statement with a plan. */
  readonly mayAutoPrepare: boolean;
  /** Requests with the same key share their routes. */
  routeKey: FastPathRequest = this;
  /** Whether the Query's literals are function arguments, which may name prepared statements. */
  readonly mayNameStatements: boolean;
  /** The statement that the Bind names; undefined for a Query, and for a request with a Parse. */
  readonly named: Prepared | undefined;
  /** Set if the statement has a generated name on the servers. */
  readonly renaming: BindRenamer | undefined;
  /** For `named`: the fast-path epoch of the last check, and the nodes that had the statement. */
  epoch = -1;
  checkedOn: NodeLink | undefined;
  #boundary: CachedBegin | undefined;
  /** The positions in the first such request; undefined for a Query. */
  readonly messages: StatementRequest | undefined;
  /** The Parse message, if the request has one. */
  readonly parse: Uint8Array | undefined;
  /** Empty for a Query, whose text differs from request to request. */
  readonly sql: string = "";
  /** The client_encoding of the Parse; undefined if it is pure ASCII. */
  readonly #encoding: string | undefined;

  /** `form`: the pattern of the text of a Query, or the messages of the extended protocol. */
  constructor(
    bytes: Uint8Array,
    analysis: StatementAnalysis,
    form: Uint8Array | StatementBatch,
    encoding: string,
  ) {
    super(bytes, form instanceof Uint8Array ? form : form.request);
    this.analysis = analysis;
    this.isRead = analysis.isStatelessRead;
    this.mayAutoPrepare = bytes[0] !== FRONTEND.Bind && hasPlan(analysis);
    this.mayNameStatements = form instanceof Uint8Array && analysis.userFunctions.length > 0;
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
      this.renaming = new BindRenamer(bytes, request, statement.serverName);
  }

  /**
   * For matching bytes that begin or end a transaction on two nodes. Returns undefined if a server
   * must validate them.
   */
  beginOf(bytes: Uint8Array): CachedBegin | undefined {
    if (this.#boundary?.matches(bytes) !== true) this.#boundary = new CachedBegin(this, bytes);
    return this.#boundary.isValid ? this.#boundary : undefined;
  }

  matchesEncoding(encoding: string): boolean {
    return this.#encoding === undefined || this.#encoding === encoding;
  }
}

const none: readonly FastPathRequest[] = [];

export class FastPathCache {
  /**
   * The newest entry per `requestKey` is stored separately: collisions are rare, and a list costs
   * an extra load.
   */
  readonly #newest = new Map<number, FastPathRequest>();
  #older: Map<number, readonly FastPathRequest[]> = emptyMap;
  readonly #sizeMax: number;
  #size = 0;

  /** The cache is cleared when it exceeds about `sizeMax` bytes. */
  constructor(sizeMax: number) {
    this.#sizeMax = sizeMax;
  }

  find(bytes: Uint8Array): FastPathRequest | undefined {
    if (bytes.length > CACHED_REQUEST_SIZE_MAX) return undefined;
    const key = requestKey(bytes);
    const newest = this.#newest.get(key);
    if (newest === undefined || newest.matches(bytes)) return newest;
    const older = this.#older.get(key) ?? none;
    for (let at = 0; at < older.length; at++) if (older[at]?.matches(bytes)) return older[at];
    return undefined;
  }

  /** Whether adding this key would evict an entry. */
  protected isFull(key: number): boolean {
    return this.#older.get(key)?.length === SAME_KEY_MAX - 1;
  }

  /** Whether the request fits without clearing the cache. */
  hasRoom(cached: FastPathRequest, bytes: Uint8Array): boolean {
    return this.#size + sizeOf(cached, bytes) <= this.#sizeMax;
  }

  protected clear(): void {
    this.#newest.clear();
    this.#older = emptyMap;
    this.#size = 0;
  }

  /** Adds an entry built from `bytes`, replacing any other that matches them. */
  add(cached: FastPathRequest, bytes: Uint8Array): void {
    if (!this.hasRoom(cached, bytes)) this.clear();
    this.#size += sizeOf(cached, bytes);
    const key = requestKey(bytes);
    const before = this.#newest.get(key);
    this.#newest.set(key, cached);
    if (before === undefined) return;
    const others = [before, ...(this.#older.get(key) ?? none)].filter(
      (each) => !each.matches(bytes),
    );
    this.#older = writableMap(this.#older).set(key, others.slice(0, SAME_KEY_MAX - 1));
  }
}

const sizeOf = ({ sql }: FastPathRequest, bytes: Uint8Array): number =>
  ENTRY_OVERHEAD + 2 * (bytes.length + sql.length);

const SHARED_SIZE_MAX = 8 * 1024 * 1024;
const MISSED_COUNT_MAX = 4096;
/** Numbers that get no placeholder in a pattern. Most rarely repeat. */
const fixedNumber = /\d{10}|\d\.\d/;
const FIXED_NUMBER_MISSES_MIN = 64;

/** The requests that all clients of an engine share. */
export class SharedFastPathCache extends FastPathCache {
  /** Cache misses per key. */
  readonly #misses = new Map<number, number>();
  /** The first request with each `routingSignature`. */
  readonly #routeKeys = new Map<string, FastPathRequest>();

  constructor() {
    super(SHARED_SIZE_MAX);
  }

  /**
   * Whether to cache a request after a miss. Building a pattern costs more than routing and can
   * fail, so it is tried only on the 2nd, 4th, 8th… miss of a key.
   */
  shouldAdd(bytes: Uint8Array, sql: string): boolean {
    const key = requestKey(bytes);
    if (this.isFull(key)) return false;
    if (this.#misses.size >= MISSED_COUNT_MAX) this.#misses.clear();
    const count = (this.#misses.get(key) ?? 0) + 1;
    this.#misses.set(key, count);
    if (count === 1 || (count & (count - 1)) !== 0) return false;
    return count >= FIXED_NUMBER_MISSES_MIN || !fixedNumber.test(sql);
  }

  override add(cached: FastPathRequest, bytes: Uint8Array): void {
    super.add(cached, bytes);
    this.#misses.delete(requestKey(bytes));
    const signature = routingSignature(cached, bytes);
    if (signature === undefined) return;
    cached.routeKey = this.#routeKeys.get(signature) ?? cached;
    this.#routeKeys.set(signature, cached.routeKey);
  }

  protected override clear(): void {
    super.clear();
    this.#routeKeys.clear();
  }
}

/**
 * Equal for statements that differ only in columns, conditions and the like, which routing ignores.
 * Undefined if each client must first send the request on the general path.
 */
function routingSignature(
  { analysis, parse, sql }: FastPathRequest,
  bytes: Uint8Array,
): string | undefined {
  if (!analysis.isStateless || analysis.statement.kind === "transaction") return undefined;
  // The encoding and the parameter types are checked per client.
  if (parse && !(isAscii(sql) && isBoundAsText(bytes, 0, parse.length))) return undefined;
  // `cache` does not affect the route.
  const inputs = { ...analysis, cache: undefined, lastParameter: undefined };
  return hash("sha256", JSON.stringify([parse === undefined, inputs]), "base64");
}
