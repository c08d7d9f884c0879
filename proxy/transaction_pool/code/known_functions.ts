/**
 * Caches function metadata per database and server: the setting names in their source, and which
 * are stateless. Calls to those skip the inspection, which takes milliseconds. Valid while the code
 * version is unchanged.
 */
import type { CodeSummary } from "./code_summary.ts";
import { type FunctionEffect, worseOf } from "./function_effects.ts";
import { noSetters, type Setters } from "./setting_calls.ts";

/** The version is polled because functions can be replaced directly on the server. */
const RENEWED_AFTER_MS = 10_000;
/** Until a refresh succeeds, one call per interval triggers it. */
const RETRIED_AFTER_MS = 1000;
/** Without a refresh, all calls count as stateful after this time. */
const BELIEVED_MS = 60_000;
const EFFECTS_MAX = 10_000;

/** Catalog lookups. Each resolves to undefined on failure. */
export interface FunctionReader {
  summary(): Promise<CodeSummary | undefined>;
  effectsOf(names: readonly string[]): Promise<ReadonlyMap<string, FunctionEffect> | undefined>;
  settersAmong(names: readonly string[]): Promise<Setters | undefined>;
}

export class KnownFunctions {
  readonly #clock: () => number;
  /** Custom settings that the functions may set. */
  settings: readonly string[] = [];
  /** Whether views, defaults, operators and the like may change session state. */
  mayUnnamedLeave = true;
  /** The same for the triggers, rules, defaults and constraints that a write reaches. */
  mayWritesLeave = true;
  /** Whether views or policies probably change session state. Does not expire. */
  isInReads = false;
  wronglyImmutable: CodeSummary["wronglyImmutable"];
  #effects = new Map<string, FunctionEffect>();
  /** Cache misses to load. */
  readonly #wanted = new Set<string>();
  /** The value of `codeVersionSql` for which the summary was read, or is being read. */
  #version: string | undefined;
  #reading: Promise<void> | undefined;
  #askAt = Number.NEGATIVE_INFINITY;
  #renewAt = Number.NEGATIVE_INFINITY;
  #until = Number.NEGATIVE_INFINITY;
  /** Incremented on invalidation. */
  generation = 0;

  constructor(clock: () => number) {
    this.#clock = clock;
  }

  /** Whether the next inspection must include the version. */
  get needsVersion(): boolean {
    return this.#clock() >= this.#askAt;
  }

  /** `unread`: no version yet, or loading failed. */
  get state(): "unread" | "reading" | "read" {
    if (this.#version === undefined) return "unread";
    return this.#reading === undefined ? "read" : "reading";
  }

  get isBelieved(): boolean {
    return this.#clock() < this.#until;
  }

  doubt(): void {
    this.generation++;
    this.#askAt = this.#until = Number.NEGATIVE_INFINITY;
  }

  /** The worst effect of these functions. The next `loadEffects` loads unknown ones. */
  effectOf(names: readonly string[]): FunctionEffect {
    let worst: FunctionEffect = this.isBelieved ? "nothing" : "leaves";
    for (const name of names) {
      const effect = this.#effects.get(name);
      // Other names would have to be converted from the client's encoding.
      if (effect === undefined && /^[ -~]+$/.test(name) && this.#wanted.size < EFFECTS_MAX)
        this.#wanted.add(name);
      worst = worseOf(worst, effect ?? "leaves");
    }
    return worst;
  }

  /** Whether the caller must trigger an inspection to refresh the version. */
  takeRenewal(): boolean {
    const now = this.#clock();
    if (now < this.#renewAt) return false;
    this.#renewAt = now + RETRIED_AFTER_MS;
    return true;
  }

  /**
   * Records the `version` from a query started at `generation`; undefined if the user lacks the
   * privilege. Resolves when its summary is loaded. Concurrent callers share one load.
   */
  async learnVersion(
    version: string | undefined,
    generation: number,
    reader: FunctionReader,
  ): Promise<void> {
    if (version !== undefined && version !== this.#version) {
      this.#version = version;
      this.#effects = new Map();
      this.mayUnnamedLeave = this.mayWritesLeave = true;
      this.#reading = this.#read(version, reader);
    }
    await this.#reading;
    if (generation !== this.generation) return;
    const now = this.#clock();
    const isTold = version !== undefined && this.#version !== undefined;
    this.#askAt = this.#renewAt = now + (isTold ? RENEWED_AFTER_MS : BELIEVED_MS);
    if (isTold) this.#until = now + BELIEVED_MS;
  }

  async #read(version: string, reader: FunctionReader): Promise<void> {
    const summary = await reader.summary();
    const effects = summary && (await reader.effectsOf(functionsOf(summary)));
    const leaves = (name: string) => effects?.get(name) === "leaves";
    const suspects = summary?.ofRelations.filter(leaves) ?? [];
    const setters = suspects.length === 0 ? noSetters : await reader.settersAmong(suspects);
    if (this.#version !== version) return;
    this.#reading = undefined;
    this.settings = summary?.settings ?? this.settings;
    if (summary === undefined || effects === undefined || setters === undefined) {
      this.#version = undefined;
      return;
    }
    const { isInViews, ofTriggers, unnamed } = summary;
    this.mayUnnamedLeave = isInViews || unnamed.some(leaves);
    const byTriggers =
      ofTriggers !== undefined && (this.mayUnnamedLeave || ofTriggers.some(leaves));
    this.mayWritesLeave = byTriggers || setters.inWrites;
    this.isInReads = summary.lastsInViews || setters.inReads;
    this.wronglyImmutable = summary.wronglyImmutable;
  }

  /** Reads the effects of the functions that were called. */
  async learnEffects(reader: FunctionReader): Promise<void> {
    if (this.#wanted.size === 0 || !this.isBelieved) return;
    if (this.#effects.size >= EFFECTS_MAX) this.#effects = new Map();
    // A new version replaces the map, which discards this stale result.
    const effects = this.#effects;
    const names = [...this.#wanted];
    this.#wanted.clear();
    for (const name of names) effects.set(name, "leaves");
    const read = await reader.effectsOf(names);
    if (read === undefined) this.#version = undefined; // forces a full reload
    for (const [name, effect] of read ?? []) effects.set(name, effect);
  }
}

const functionsOf = ({ unnamed, ofTriggers = [], ofRelations }: CodeSummary): string[] => [
  ...new Set([...unnamed, ...ofTriggers, ...ofRelations]),
];
