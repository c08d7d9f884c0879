/**
 * Analyzes SQL statements. The WebAssembly parser takes at least 10 µs per statement, so it runs
 * once per normalized query. Results are cached by exact string and by
 * `NormalizedQuery`; native replication rewrites are cached similarly. Keys are full strings,
 * since clients could craft hash collisions.
 */

import type { NotPreparable } from "../../core/base/prepare_outcomes.ts";
import {
  analyzeSql,
  type ParseOutcome,
  type StatementAnalysis,
} from "../../core/sql/analysis/analyze.ts";
import { withWriteTarget } from "../../core/sql/analysis/long_writes.ts";
import { analyzePreparable, type Preparable } from "../../core/sql/analysis/preparable.ts";
import type { RewriteContext, Rewriting } from "../../core/sql/rewrite/rewrite.ts";
import { RewritingPattern } from "../../core/sql/rewrite/rewrite_pattern.ts";
import { planRewriting } from "../../core/sql/rewrite/rewrite_plan.ts";
import type { TableColumns } from "../../core/sql/rewrite/table_columns.ts";
import { bytePatternOf, matchesBytes } from "../../core/sql/syntax/byte_pattern.ts";
import {
  type NormalizedQuery,
  normalizeLongQuery,
  normalizeQuery,
  normalizeUpTo,
} from "../../core/sql/syntax/normalize.ts";
import { outlineOf } from "../../core/sql/syntax/outline.ts";
import { statementsOf } from "../../core/sql/syntax/parse_tree.ts";
import { lexesSlowly } from "../../core/sql/syntax/slow_lexing.ts";
import { TokenizedSql, tokensOf } from "../../core/sql/syntax/tokens.ts";
import { isLongerThan } from "../../core/wire/encodings.ts";
import { countGarbage } from "../transport/garbage.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { compileGrammar, Grammar } from "./grammar.ts";
import { QueryIds } from "./query_ids.ts";

/** In characters. Longer queries use only `normalizeLongQuery` and are not rewritten. */
export const TEXT_LENGTH_MAX = 1024 * 1024;
/** Longest normalized query to parse, in characters: up to about 60 ms of CPU. */
const PARSE_LENGTH_MAX = 64 * 1024;
/** The same before `isLongerThan` has discounted the escapes of other encodings. */
const ESCAPED_LENGTH_MAX = 2 * PARSE_LENGTH_MAX;
/** Routing needs the catalog entries of all tables and functions in the caches at once. */
const NAMES_MAX = 2000;
/** Longer queries are cached only in normalized form. */
const CACHED_LENGTH_MAX = 4096;

const CACHED_TEXTS_MAX = 8192;
const CACHED_NORMALIZED_MAX = 4096;
/** Per cache, counting two bytes per character and a fixed size per analysis. */
const CACHE_BYTES_MAX = 8 * 1024 * 1024;
const ANALYSIS_BYTES = 500;

/**
 * Approximate bytes of garbage per character of a new text, and in addition if it is parsed. Unless
 * it is counted, the runtime lets hundreds of megabytes accumulate.
 */
const TEXT_GARBAGE = 8;
const PARSE_GARBAGE = 32;

/** For `work`: the fixed cost of a parse, and how many characters are normalized for the cost of parsing one. */
const PARSE_OVERHEAD = 50;
const NORMALIZED_PER_PARSED = 16;

type ParserOptions = {
  /** Where libpg-query.wasm is; by default in the installed package. */
  readonly wasmPath?: string;
};

/** The rewriting of a normalized query, with the table columns that it depends on. */
type CachedRewriting = {
  readonly fills: readonly (TableColumns | undefined)[];
  readonly pattern: RewritingPattern;
};
/** Rewritings per normalized query, since databases may have different tables of the same name. */
const VARIANTS_MAX = 4;
/** The size of an edit in memory. */
const EDIT_BYTES = 300;

export class StatementParser {
  readonly queryIds = new QueryIds();
  readonly #compiled: WebAssembly.Module;
  #grammar: Grammar | undefined;
  #reloading: Promise<void> | undefined;
  /** A session analyzes a query several times before sending it. */
  #last: { readonly sql: string; readonly analysis: StatementAnalysis } | undefined;
  readonly #bytePatterns = new WeakMap<StatementAnalysis, Uint8Array>();
  readonly #byText = newCache(CACHED_TEXTS_MAX);
  readonly #byNormalized = newCache(CACHED_NORMALIZED_MAX);
  readonly #rewritings = new GenerationalCache<readonly CachedRewriting[]>({
    countMax: CACHED_NORMALIZED_MAX,
    weightMax: CACHE_BYTES_MAX,
    weigh: (normalized, variants) =>
      variants.reduce(
        (sum, { pattern }) => sum + ANALYSIS_BYTES + EDIT_BYTES * pattern.editCount,
        2 * normalized.length,
      ),
  });
  readonly #admission = new AdmissionFilter();
  #parses = 0;
  #work = 0;

  private constructor(compiled: WebAssembly.Module, grammar: Grammar) {
    this.#compiled = compiled;
    this.#grammar = grammar;
  }

  /** Loads the parser, which takes some tens of milliseconds. */
  static async load(options: ParserOptions = {}): Promise<StatementParser> {
    const compiled = await compileGrammar(options.wasmPath);
    return new StatementParser(compiled, await Grammar.instantiate(compiled));
  }

  /**
   * Never throws: a syntax error yields "unparsable", which routes to the primary.
   * `standardStrings` is the session's standard_conforming_strings.
   */
  analysis(sql: string, standardStrings = true): StatementAnalysis {
    if (standardStrings) {
      const cached = this.#last?.sql === sql ? this.#last.analysis : this.#byText.get(sql);
      if (cached !== undefined) return cached;
    }
    return this.#analyzeUncached(sql, standardStrings);
  }

  /**
   * For native replication, where an unanalyzed write would make nodes diverge. Parses even if the
   * normalized query is too long, at one or two seconds per megabyte.
   */
  fullAnalysis(sql: string, standardStrings: boolean): StatementAnalysis {
    if (sql.length <= PARSE_LENGTH_MAX) return this.analysis(sql, standardStrings);
    if (!standardStrings && sql.includes("\\")) return analyzeSql(sql, notAnalysed);
    if (sql === this.#lastFull?.sql) return this.#lastFull.analysis;
    const cached = this.analysis(sql);
    if (isLongerThan(sql, TEXT_LENGTH_MAX)) {
      this.#lastFull = { sql, analysis: withWriteTarget(cached, sql) };
      // The text has no size limit, so it must not stay.
      queueMicrotask(() => {
        this.#lastFull = undefined;
      });
      return this.#lastFull.analysis;
    }
    const outcome = cached.isAnalysed ? undefined : this.#parse(sql, true, TEXT_LENGTH_MAX);
    if (outcome === undefined) return cached;
    this.#lastFull = { sql, analysis: analyzeSql(sql, outcome) };
    return this.#lastFull.analysis;
  }
  /** Like `#last`, for `fullAnalysis`. */
  #lastFull: { readonly sql: string; readonly analysis: StatementAnalysis } | undefined;

  /** Texts that match this pattern are routed like this one. Clients that send such texts share it. */
  patternOf(sql: string): Uint8Array | undefined {
    const analysis = this.analysis(sql);
    const cached = this.#bytePatterns.get(analysis);
    const bytes = Buffer.from(sql);
    if (cached !== undefined && matchesBytes(cached, bytes, 0, bytes.length)) return cached;
    const { text, shareable } = normalizeQuery(sql);
    const created = bytePatternOf(sql, shareable ? normalizesTo(text) : () => false);
    if (created !== undefined) this.#bytePatterns.set(analysis, created);
    return created;
  }

  /**
   * Analyzes the prefix of a query too long to buffer. Its kind is unknown, and more statements may
   * follow.
   */
  analyzePrefix(prefix: string): StatementAnalysis {
    return analyzeSql(prefix, notAnalysed);
  }

  /** Not cached. "check_failed" means that the parser is reloading, so a retry may succeed. */
  preparable(sql: string, declaredTypes: readonly number[]): Preparable | NotPreparable {
    const outcome = this.#parse(sql, false);
    return outcome === undefined ? "check_failed" : analyzePreparable(sql, outcome, declaredTypes);
  }

  #analyzeUncached(sql: string, standardStrings: boolean): StatementAnalysis {
    // The lexer does not handle backslash escapes in ordinary strings.
    if (!standardStrings && sql.includes("\\")) {
      return analyzeSql(sql, notAnalysed);
    }
    // The parser reads a C string, which ends here.
    if (sql.includes("\0")) return unreadable;
    this.#work += sql.length / NORMALIZED_PER_PARSED;
    if (isLongerThan(sql, TEXT_LENGTH_MAX)) return this.#analyzeLong(sql);
    countGarbage(TEXT_GARBAGE * sql.length);
    const normalized = normalizeUpTo(sql, ESCAPED_LENGTH_MAX);
    if (normalized === undefined || isLongerThan(normalized.text, PARSE_LENGTH_MAX))
      return this.#analyzeLong(sql);
    if (!normalized.shareable) return this.#cache(sql, this.#analyze(sql, normalized));
    const cached = this.#byNormalized.get(normalized.text);
    if (cached === undefined) {
      const analysis = this.#analyze(normalized.text, normalized);
      if (analysis !== undefined) this.#byNormalized.set(normalized.text, analysis);
      return analysis ?? unreadable;
    }
    if (sql.length <= CACHED_LENGTH_MAX) this.#last = { sql, analysis: cached };
    return this.#admission.admit(sql) ? this.#cache(sql, cached) : cached;
  }

  /** Without its literals and lists of parameters the text may be short. */
  #analyzeLong(sql: string): StatementAnalysis {
    const normalized = normalizeLongQuery(sql, ESCAPED_LENGTH_MAX);
    if (!normalized?.shareable || isLongerThan(normalized.text, PARSE_LENGTH_MAX))
      return analyzeOutline(sql);
    const { text } = normalized;
    const analysis = this.#byNormalized.get(text) ?? this.#analyze(text, normalized);
    if (analysis === undefined) return unreadable;
    this.#byNormalized.set(text, analysis);
    return { ...analysis, lastParameter: undefined };
  }

  #cache(sql: string, analysis: StatementAnalysis | undefined): StatementAnalysis {
    if (analysis !== undefined && sql.length <= CACHED_LENGTH_MAX) this.#byText.set(sql, analysis);
    return analysis ?? unreadable;
  }

  /** Undefined while the parser reloads; nothing may be cached then. */
  #analyze(text: string, normalized: NormalizedQuery): StatementAnalysis | undefined {
    const outcome = this.#parse(text, normalized.multiStatement);
    if (outcome === undefined) return undefined;
    const analysis = analyzeSql(text, outcome);
    if (analysis.readTables.length + analysis.calledFunctions.length > NAMES_MAX)
      return analyzeSql(text, notAnalysed);
    this.queryIds.add(analysis, text);
    return analysis;
  }

  /**
   * Edits for native replication (core/sql/rewrite/rewrite.ts); undefined if none. They need
   * offsets, so the query is parsed unless its normalized form is cached. `context` must return the
   * same object for an unchanged table.
   */
  rewriting(
    sql: string,
    analysis: StatementAnalysis,
    context: RewriteContext,
  ): Rewriting | undefined {
    const fills = analysis.fills.map((table) => context.columnsOf(table));
    const isCurrent = (cached: CachedRewriting) =>
      cached.fills.every((table, i) => table === fills[i]);
    const text = new TokenizedSql(sql);
    const normalized = normalizeQuery(sql);
    const variants =
      (normalized.shareable ? this.#rewritings.get(normalized.text) : undefined) ?? [];
    const cached = variants.find(isCurrent);
    if (cached?.pattern.tokenCount === text.tokens.length) return cached.pattern.appliedTo(text);
    const rewriting = this.#rewritingOf(text, context);
    if (rewriting === "unread") return undefined;
    // EXECUTE edits depend on names, and normalization drops repeated list items.
    const isReusable =
      normalized.shareable && analysis.executed.length === 0 && rewriting?.reusable !== false;
    if (isReusable && tokensOf(normalized.text).length === text.tokens.length) {
      const pattern = new RewritingPattern(text, rewriting);
      const others = variants.filter((each) => each !== cached).slice(0, VARIANTS_MAX - 1);
      this.#rewritings.set(normalized.text, [{ fills, pattern }, ...others]);
    }
    return rewriting;
  }

  #rewritingOf(text: TokenizedSql, context: RewriteContext): Rewriting | "unread" | undefined {
    const outcome = this.#parse(text.sql, false, TEXT_LENGTH_MAX);
    if (outcome?.kind !== "tree") return "unread";
    return planRewriting(text, statementsOf(outcome.tree), context);
  }

  #parse(
    text: string,
    multiStatement: boolean,
    lengthMax = PARSE_LENGTH_MAX,
  ): ParseOutcome | undefined {
    if (text === "") return { kind: "error", message: "empty" };
    if (isLongerThan(text, lengthMax) || lexesSlowly(text))
      return { kind: "not_analysed", multiStatement };
    if (this.#grammar === undefined) {
      this.#reload();
      return undefined;
    }
    this.#parses++;
    this.#work += text.length + PARSE_OVERHEAD;
    countGarbage(PARSE_GARBAGE * text.length);
    try {
      return this.#grammar.parse(text);
    } catch {
      // An expression that is nested too deeply exhausts the parser's stack, and leaves it in an unknown
      // state. The text counts as unparsable, and so do others until a new instance is loaded.
      this.#reload();
      return { kind: "error", message: "too complex" };
    }
  }

  #reload(): void {
    this.#grammar = undefined;
    this.#reloading ??= Grammar.instantiate(this.#compiled)
      .then((grammar) => {
        this.#grammar = grammar;
        // The old instance uses tens of megabytes.
        if (typeof Bun !== "undefined") Bun.gc(false);
      })
      // Out of memory. The next statement retries; until then uncached statements go to the
      // primary.
      .catch(() => undefined)
      .finally(() => {
        this.#reloading = undefined;
      });
  }

  /** The number of cached entries, and an estimate of the size of all caches. */
  get cacheStats(): {
    readonly texts: number;
    readonly normalizedQueries: number;
    readonly bytes: number;
  } {
    const analysis = this.#byText.weight + this.#byNormalized.weight + this.#admission.bytes;
    const bytes = analysis + this.#rewritings.weight;
    return { texts: this.#byText.size, normalizedQueries: this.#byNormalized.size, bytes };
  }

  /** The CPU time used so far, in parsed characters. One takes up to a microsecond. */
  get work(): number {
    return this.#work;
  }

  /** How many statements were parsed. */
  get parses(): number {
    return this.#parses;
  }

  /** Resolves when the parser is loaded again; undefined when it is not being loaded. */
  get reloading(): Promise<void> | undefined {
    return this.#reloading;
  }
}

/**
 * Admits a query to the exact-string cache only when seen twice, so that one-off constants do not
 * evict useful entries.
 */
class AdmissionFilter {
  readonly #slots: (string | undefined)[] = new Array(1024).fill(undefined);

  /** The size of these texts. */
  get bytes(): number {
    return this.#slots.reduce((sum, text) => sum + 2 * (text?.length ?? 0), 0);
  }

  admit(text: string): boolean {
    const { length } = text;
    if (length > CACHED_LENGTH_MAX) return false;
    // A simple hash is sufficient: two texts in one slot only delay each other.
    let slot = length;
    for (let at = length - 1; at >= 0 && at >= length - 12; at--) {
      slot = (slot * 31 + text.charCodeAt(at)) & 0x3ff;
    }
    if (this.#slots[slot] === text) return true;
    this.#slots[slot] = text;
    return false;
  }
}

const normalizesTo = (normalized: string) => (other: string) => {
  const { text, shareable } = normalizeQuery(other);
  return shareable && text === normalized;
};

function analyzeOutline(sql: string): StatementAnalysis {
  const outline = outlineOf(sql);
  const outcome = { kind: "not_analysed", multiStatement: outline.statementCount > 1 } as const;
  const hasOnlyQueries = outline.hasOnlyQueries && outline.hasAllNames;
  return analyzeSql(sql, hasOnlyQueries ? { ...outcome, queries: outline } : outcome);
}

const notAnalysed: ParseOutcome = { kind: "not_analysed", multiStatement: true };
const unreadable = analyzeSql("?", { kind: "error", message: "unreadable" });

function newCache(countMax: number): GenerationalCache<StatementAnalysis> {
  return new GenerationalCache({
    countMax,
    weightMax: CACHE_BYTES_MAX,
    weigh: (text) => 2 * text.length + ANALYSIS_BYTES,
  });
}
