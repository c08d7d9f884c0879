/**
 * The statements of one pool. Named statements, unnamed ones and simple queries differ only in how
 * they reach an entry.
 */

import { createHash } from "node:crypto";
import type { NodeId } from "../../../core/base/state.ts";
import { mayDependOnParseTime } from "../../../core/sql/syntax/parse_time.ts";
import { areEqual, areEqualAt } from "../../../core/wire/compare.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { latin1Text } from "../../protocol/messages.ts";
import { keyOfBytes } from "../../protocol/request_keys.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";
import { type Columns, columnsIn, parametersIn } from "./columns.ts";
import { PlanApproval } from "./plan_approval.ts";
import { renamed, SharedStatement, type StatementUsage } from "./shared_statements.ts";
import { SlowdownDetector } from "./slowdown_detector.ts";

/** A statement Describe response, and what it fixes for the statement's lifetime. */
export type StatementType = {
  readonly response: Uint8Array;
  readonly columns: Columns;
  /** Equal for equal parameter types and result columns. */
  readonly signature: string;
};

/** The signatures of a statement and of its guard, as described in one transaction. */
type Inference = {
  readonly version: number;
  readonly signature: string;
  readonly guardSignature: string | undefined;
};

/** One SQL text with its declared parameter types, under settings that give it one meaning. */
export class StatementEntry {
  /** Its copies outlive the Parse of a client, and so keep their plans. */
  readonly shared: SharedStatement;
  /**
   * Takes a client's Parse and first execution unless the plan is approved. Many clients prepare a
   * statement to run it once, and must get a custom plan without discarding that of the others.
   */
  readonly first: SharedStatement;
  /** A Parse of the unnamed statement. Undefined if it is so long that only its clients store it. */
  readonly parse: Uint8Array | undefined;
  readonly approval = new PlanApproval();
  readonly slowdown = new SlowdownDetector();
  /** Undefined until analyzed. */
  reliesOnConstantFolding: boolean | undefined;
  #sql: string | undefined;
  #type: StatementType | undefined;
  /** What the copies of `shared` were last validated against. */
  #validated: Uint8Array | undefined;
  #generation = -1;
  #mayDependOnParseTime: boolean | undefined;
  /** By node id, since OIDs can differ. */
  #inferences: (Inference | undefined)[] | undefined;
  /** By node id. */
  #fingerprints: (string | undefined)[] | undefined;

  constructor(nextName: () => string, settings: string, parse: Uint8Array | undefined) {
    this.shared = new SharedStatement(nextName(), settings);
    this.first = new SharedStatement(nextName(), settings, this.shared);
    this.parse = parse;
  }

  /** Returns an equal string that all clients share. */
  intern(sql: string): string {
    if (this.parse !== undefined && this.#sql !== sql) this.#sql = sql;
    return this.#sql ?? sql;
  }

  /** Clients that get the same response share the result. */
  typeOf(response: Uint8Array): StatementType {
    if (this.#type !== undefined && areEqual(this.#type.response, response)) return this.#type;
    const columns = columnsIn(response);
    const parameters = parametersIn(response);
    const signature = latin1Text(parameters, 0, parameters.length) + (columns ?? "");
    this.#type = { response: new Uint8Array(response), columns, signature };
    return this.#type;
  }

  recordInference(node: NodeId, signature: string, guardSignature: string | undefined): void {
    this.#inferences ??= [];
    this.#inferences[node] = { version: this.shared.version, signature, guardSignature };
  }

  /** Whether a new Parse would have the copy's signature, as long as a Describe of the guard succeeds. */
  wouldInfer(node: NodeId, copy: StatementUsage, guard: StatementUsage | undefined): boolean {
    const known = this.#inferences?.[node];
    return (
      known?.version === copy.version &&
      known.signature === copy.signature &&
      known.guardSignature === guard?.signature
    );
  }

  /** Expires the copies if DDL has run, since it can change what a name refers to. */
  onGeneration(generation: number): void {
    if (generation !== this.#generation) this.shared.expire();
    this.#generation = generation;
  }

  /** Expires the copies if the server's settings have changed: a client's Binds use unchecked connections. */
  onGuardedParse(node: NodeId, fingerprint: string): void {
    this.#fingerprints ??= [];
    if (fingerprint !== this.#fingerprints[node]) this.shared.expire();
    this.#fingerprints[node] = fingerprint;
  }

  /**
   * Expires the copies unless a new Parse has shown the same source tables as the last one, and
   * must have given the literals the same values.
   */
  validate(sql: string, response: Uint8Array | undefined): void {
    this.#mayDependOnParseTime ??= mayDependOnParseTime(sql);
    const known = this.#validated;
    this.#validated = response;
    const isSame = response !== undefined && (known === undefined || areEqual(known, response));
    if (!isSame || this.#mayDependOnParseTime) this.shared.expire();
  }
}

/** In bytes. Longer statements are neither stored nor prepared automatically. */
export const STORED_SIZE_MAX = 32 * 1024;
const TABLE_BYTES_MAX = 32 * 1024 * 1024;
const ENTRY_BYTES = 1024;
/** Until this many executions, an unnamed statement costs only a counter. */
const REPEATS_MIN = 3;
const COUNTERS_MAX = 8192;

export class StatementTable {
  /** By hash, or by digest if that is taken or the text is not stored. */
  readonly #entries = new GenerationalCache<StatementEntry, number | string>({
    countMax: Number.POSITIVE_INFINITY,
    weightMax: TABLE_BYTES_MAX,
    weigh: (_, { parse }) => ENTRY_BYTES + 3 * (parse?.length ?? 0),
  });
  /** Executions by hash. A collision only adds an entry early. */
  readonly #counters = new Map<number, number>();
  #count = 0;

  /** Finds or adds the entry for a Parse message, whatever name it has. */
  of(parse: Uint8Array, settings: string): StatementEntry {
    const sqlAt = parse.indexOf(0, HEADER_SIZE) + 1;
    const hash = parse.length > STORED_SIZE_MAX ? undefined : hashOf(parse, sqlAt, settings);
    const found = hash === undefined ? undefined : this.#entries.get(hash);
    if (found !== undefined && isEntryOf(found, parse, sqlAt, settings)) return found;
    if (hash !== undefined && found === undefined) return this.#add(hash, parse, settings);
    const digest = digestOf(parse, sqlAt, settings);
    return this.#entries.get(digest) ?? this.#add(digest, parse, settings);
  }

  /** Like `of` for an unnamed Parse, but undefined until it has repeated. */
  repeated(parse: Uint8Array, settings: string): StatementEntry | undefined {
    const sqlAt = HEADER_SIZE + 1;
    const hash = hashOf(parse, sqlAt, settings);
    const found = this.#entries.get(hash);
    if (found !== undefined)
      return isEntryOf(found, parse, sqlAt, settings) ? found : this.of(parse, settings);
    if (this.#counters.size >= COUNTERS_MAX) this.#counters.clear();
    const count = (this.#counters.get(hash) ?? 0) + 1;
    this.#counters.set(hash, count % REPEATS_MIN);
    return count === REPEATS_MIN ? this.#add(hash, parse, settings) : undefined;
  }

  #add(key: number | string, parse: Uint8Array, settings: string): StatementEntry {
    const isStored = parse.length <= STORED_SIZE_MAX;
    const stored = isStored ? new Uint8Array(renamed(parse, HEADER_SIZE, "")) : undefined;
    const entry = new StatementEntry(() => `pgpool_${++this.#count}`, settings, stored);
    this.#entries.set(key, entry);
    return entry;
  }
}

function hashOf(parse: Uint8Array, sqlAt: number, settings: string): number {
  let hash = keyOfBytes(parse, sqlAt, parse.length);
  for (let at = 0; at < settings.length; at++)
    hash = (Math.imul(hash, 31) + settings.charCodeAt(at)) | 0;
  return hash;
}

function isEntryOf(entry: StatementEntry, parse: Uint8Array, sqlAt: number, settings: string) {
  const size = parse.length - sqlAt;
  return (
    entry.parse?.length === HEADER_SIZE + 1 + size &&
    entry.shared.settings === settings &&
    areEqualAt(parse, sqlAt, entry.parse, HEADER_SIZE + 1, size)
  );
}

/** Clients cannot craft collisions of SHA-256. */
function digestOf(parse: Uint8Array, sqlAt: number, settings: string): string {
  // UTF-8 would lose the escapes of invalid bytes.
  const hash = createHash("sha256").update(`${settings.length} ${settings}`, "utf16le");
  return hash.update(parse.subarray(sqlAt)).digest("base64");
}
