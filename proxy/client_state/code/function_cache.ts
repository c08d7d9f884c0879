/**
 * Caches function metadata per database and server: the setting names in their source, and which
 * are stateless. Calls to those skip the inspection, which takes milliseconds. Valid while the code
 * version is unchanged.
 */
import type { CodeSummary } from "./code_summary.ts";
import { type FunctionEffect, StatefulCode, worseOf } from "./stateful_code.ts";
import type { StoredFunction } from "./stored_functions.ts";

/** The version is polled because functions can be replaced directly on the server. */
const REFRESH_INTERVAL_MS = 10_000;
/** Until a refresh succeeds, one call per interval triggers it. */
const RETRY_INTERVAL_MS = 1000;
/** Without a refresh, all calls count as stateful after this time. */
const TTL_MS = 60_000;
const EFFECTS_MAX = 10_000;

/** Catalog lookups. Each resolves to undefined on failure. */
export interface FunctionReader {
  summary(): Promise<CodeSummary | undefined>;
  functions(names: readonly string[]): Promise<readonly StoredFunction[] | undefined>;
}

export class FunctionCache {
  readonly #clock: () => number;
  /** Custom settings that the functions may set. */
  settings: readonly string[] = [];
  /** Undefined until the current version is loaded. */
  statefulCode: StatefulCode | undefined;
  /** Whether any view or policy may change session state. Does not expire. */
  isInReads = false;
  planRisks: CodeSummary["planRisks"] | undefined;
  #effects = new Map<string, FunctionEffect>();
  /** Cache misses to load. */
  readonly #missing = new Set<string>();
  /** The value of `codeVersionSql` for which the summary was read, or is being read. */
  #version: string | undefined;
  #reading: Promise<void> | undefined;
  #checkAt = Number.NEGATIVE_INFINITY;
  #refreshAt = Number.NEGATIVE_INFINITY;
  #validUntil = Number.NEGATIVE_INFINITY;
  /** Incremented on invalidation. */
  generation = 0;

  constructor(clock: () => number) {
    this.#clock = clock;
  }

  /** Whether the next inspection must include the version. */
  get needsVersion(): boolean {
    return this.#clock() >= this.#checkAt;
  }

  /** `unread`: no version yet, or loading failed. */
  get state(): "unread" | "reading" | "read" {
    if (this.#version === undefined) return "unread";
    return this.#reading === undefined ? "read" : "reading";
  }

  get isValid(): boolean {
    return this.#clock() < this.#validUntil;
  }

  invalidate(): void {
    this.generation++;
    this.#checkAt = this.#validUntil = Number.NEGATIVE_INFINITY;
  }

  /** Whether `version` reveals DDL that no invalidation has announced. */
  isExternalChange(version: string | undefined): boolean {
    if (version === undefined || this.#version === undefined) return false;
    return version !== this.#version && this.#validUntil !== Number.NEGATIVE_INFINITY;
  }

  /** The worst effect of these functions. The next `loadEffects` loads unknown ones. */
  effectOf(names: readonly string[]): FunctionEffect {
    let worst: FunctionEffect = this.isValid ? "nothing" : "stateful";
    for (const name of names) {
      const effect = this.#effects.get(name);
      // Other names would have to be converted from the client's encoding.
      if (effect === undefined && /^[ -~]+$/.test(name) && this.#missing.size < EFFECTS_MAX)
        this.#missing.add(name);
      worst = worseOf(worst, effect ?? "stateful");
    }
    return worst;
  }

  /** Whether the caller must trigger an inspection to refresh the version. */
  claimRefresh(): boolean {
    const now = this.#clock();
    if (now < this.#refreshAt) return false;
    this.#refreshAt = now + RETRY_INTERVAL_MS;
    return true;
  }

  /**
   * Records the `version` from a query started at `generation`; undefined if the user lacks the
   * privilege. Resolves when its summary is loaded. Concurrent callers share one load.
   */
  async updateVersion(
    version: string | undefined,
    generation: number,
    reader: FunctionReader,
  ): Promise<void> {
    if (version !== undefined && version !== this.#version) {
      this.#version = version;
      this.#effects = new Map();
      this.statefulCode = undefined;
      this.#reading = this.#read(version, reader);
    }
    await this.#reading;
    if (generation !== this.generation) return;
    const now = this.#clock();
    const hasVersion = version !== undefined && this.#version !== undefined;
    this.#checkAt = this.#refreshAt = now + (hasVersion ? REFRESH_INTERVAL_MS : TTL_MS);
    if (hasVersion) this.#validUntil = now + TTL_MS;
  }

  async #read(version: string, reader: FunctionReader): Promise<void> {
    const summary = await reader.summary();
    const functions = summary && (await reader.functions(summary.functions));
    if (this.#version !== version) return;
    this.#reading = undefined;
    this.settings = summary?.settings ?? this.settings;
    if (summary === undefined || functions === undefined) {
      this.#version = undefined;
      return;
    }
    this.statefulCode = new StatefulCode(summary, functions);
    this.isInReads = this.statefulCode.isInReads;
    this.planRisks = summary.planRisks;
  }

  /** Reads the effects of the functions that were called. */
  async loadEffects(reader: FunctionReader): Promise<void> {
    const { statefulCode } = this;
    if (this.#missing.size === 0 || !this.isValid || statefulCode === undefined) return;
    if (this.#effects.size >= EFFECTS_MAX) this.#effects = new Map();
    // A new version replaces the map, which discards this stale result.
    const effects = this.#effects;
    const names = [...this.#missing];
    this.#missing.clear();
    // An unknown name stays stateful, since the function may be created at any time.
    for (const name of names) effects.set(name, "stateful");
    const read = await reader.functions(names);
    if (read === undefined) this.#version = undefined; // forces a full reload
    for (const [name, effect] of statefulCode.effectsOf(read ?? [])) effects.set(name, effect);
  }
}
