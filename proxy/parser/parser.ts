/**
 * Analyzes SQL statements. The WebAssembly parser takes at least 10 µs per statement, so it runs
 * once per normalized query. Results are cached by integer pattern (`TextPattern`), exact string
 * and `NormalizedQuery`; native replication rewrites are cached similarly. Keys are full strings,
 * since clients could craft hash collisions.
 */

import { factsOf, type ParseOutcome, type StatementFacts } from "../../core/sql/analysis/facts.ts";
import type { RewriteContext, Rewriting } from "../../core/sql/rewrite/rewrite.ts";
import { editsAlike, RewritingPattern } from "../../core/sql/rewrite/rewrite_pattern.ts";
import { planRewriting } from "../../core/sql/rewrite/rewrite_plan.ts";
import type { TableColumns } from "../../core/sql/rewrite/table_columns.ts";
import { bytePatternOf, matchesBytes } from "../../core/sql/syntax/byte_pattern.ts";
import { statementsOf } from "../../core/sql/syntax/parse_tree.ts";
import { condensedShapeOf, type Shape, shapeOf } from "../../core/sql/syntax/shape.ts";
import { lexesSlowly } from "../../core/sql/syntax/slow_lexing.ts";
import { PatternMemory } from "../../core/sql/syntax/text_pattern.ts";
import { TokenText, tokensOf } from "../../core/sql/syntax/tokens.ts";
import { isLongerThan } from "../../core/wire/encodings.ts";
import { TwoGenerations } from "../util/two_generations.ts";
import { compileGrammar, Grammar } from "./grammar.ts";

/** In characters. Longer queries use only `normalizeLongQuery` and are not rewritten. */
export const TEXT_LENGTH_MAX = 1024 * 1024;
/** Longest normalized query to parse, in characters: about 10 ms of CPU. */
const PARSE_LENGTH_MAX = 64 * 1024;
/** Longer queries are cached only in normalized form. */
const TEXT_REMEMBERED_MAX = 4096;

const CACHED_TEXTS_MAX = 8192;
const CACHED_SHAPES_MAX = 4096;
/** Per cache, counting two bytes per character and a fixed size per analysis. */
const CACHE_BYTES_MAX = 8 * 1024 * 1024;
const FACTS_BYTES = 500;

/**
 * Parse trees are short-lived, but the runtime lets hundreds of megabytes accumulate. Forced GC
 * keeps that under 100 MB and is faster.
 */
const PARSES_PER_COLLECTION = 4096;
const collectGarbage = (): void => {
  if (typeof Bun !== "undefined") Bun.gc(false);
};

type ParserOptions = {
  /** Where libpg-query.wasm is; by default in the installed package. */
  readonly wasmPath?: string;
};

/** The rewriting of a normalized query, with the table columns that it depends on. */
type KnownRewriting = {
  readonly fills: readonly (TableColumns | undefined)[];
  readonly pattern: RewritingPattern;
};
/** The same for texts that differ from this one only in integers. */
type RewrittenText = {
  readonly fills: KnownRewriting["fills"];
  readonly text: string;
  readonly rewriting: Rewriting | undefined;
};
/** Rewritings per normalized query, since databases may have different tables of the same name. */
const VARIANTS_MAX = 4;
/** The size of an edit in memory. */
const EDIT_BYTES = 300;

export class StatementParser {
  readonly #compiled: WebAssembly.Module;
  #grammar: Grammar | undefined;
  #reloading: Promise<void> | undefined;
  readonly #byPattern = new PatternMemory<StatementFacts>();
  readonly #bytePatterns = new WeakMap<StatementFacts, Uint8Array>();
  readonly #byText = newMemory(CACHED_TEXTS_MAX);
  readonly #byShape = newMemory(CACHED_SHAPES_MAX);
  readonly #rewritings = new TwoGenerations<readonly KnownRewriting[]>({
    countMax: CACHED_SHAPES_MAX,
    weightMax: CACHE_BYTES_MAX,
    weigh: (shape, variants) =>
      variants.reduce(
        (sum, { pattern }) => sum + FACTS_BYTES + EDIT_BYTES * pattern.editCount,
        2 * shape.length,
      ),
  });
  readonly #rewritten = new PatternMemory<RewrittenText>();
  readonly #seenOnce = new SeenOnce();
  #parses = 0;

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
  facts(sql: string, standardStrings = true): StatementFacts {
    if (standardStrings) {
      const known = this.#byPattern.get(sql) ?? this.#byText.get(sql);
      if (known !== undefined) return known;
    }
    return this.#factsBehindText(sql, standardStrings);
  }

  /**
   * For native replication, where an unanalyzed write would make nodes diverge. Parses even if the
   * normalized query is too long, at one or two seconds per megabyte.
   */
  wholeFacts(sql: string, standardStrings: boolean): StatementFacts {
    if (sql.length <= PARSE_LENGTH_MAX || isLongerThan(sql, TEXT_LENGTH_MAX))
      return this.facts(sql, standardStrings);
    if (!standardStrings && sql.includes("\\")) return factsOf(sql, notAnalysed);
    if (sql === this.#lastWhole?.sql) return this.#lastWhole.facts;
    const known = this.facts(sql);
    const outcome = known.isAnalysed ? undefined : this.#parse(sql, true, TEXT_LENGTH_MAX);
    if (outcome === undefined) return known;
    this.#lastWhole = { sql, facts: factsOf(sql, outcome) };
    return this.#lastWhole.facts;
  }
  /** A session analyzes a query several times before sending it. */
  #lastWhole: { readonly sql: string; readonly facts: StatementFacts } | undefined;

  /** Texts that match this pattern are routed like this one. Clients that send such texts share it. */
  patternOf(sql: string): Uint8Array | undefined {
    const facts = this.facts(sql);
    const known = this.#bytePatterns.get(facts);
    const bytes = Buffer.from(sql);
    if (known !== undefined && matchesBytes(known, bytes, 0, bytes.length)) return known;
    const { text, shareable } = shapeOf(sql);
    const made = bytePatternOf(sql, shareable ? hasShape(text) : () => false);
    if (made !== undefined) this.#bytePatterns.set(facts, made);
    return made;
  }

  /**
   * Analyzes the prefix of a query too long to buffer. Its kind is unknown, and more statements may
   * follow.
   */
  factsOfBeginning(beginning: string): StatementFacts {
    return factsOf(beginning, notAnalysed);
  }

  #factsBehindText(sql: string, standardStrings: boolean): StatementFacts {
    // The lexer does not handle backslash escapes in ordinary strings.
    if (!standardStrings && sql.includes("\\")) {
      return factsOf(sql, notAnalysed);
    }
    // The parser reads a C string, which ends here.
    if (sql.includes("\0")) return unreadable;
    if (isLongerThan(sql, TEXT_LENGTH_MAX)) return this.#factsOfLong(sql);
    const shape = shapeOf(sql);
    if (isLongerThan(shape.text, PARSE_LENGTH_MAX)) return this.#factsOfLong(sql);
    if (!shape.shareable) return this.#remember(sql, this.#factsOf(sql, shape));
    const known = this.#byShape.get(shape.text);
    if (known === undefined) {
      const facts = this.#factsOf(shape.text, shape);
      if (facts !== undefined) this.#byShape.set(shape.text, facts);
      return facts ?? unreadable;
    }
    if (sql.length <= TEXT_REMEMBERED_MAX) {
      this.#byPattern.learn(sql, known, hasShape(shape.text));
    }
    return this.#seenOnce.isBack(sql) ? this.#remember(sql, known) : known;
  }

  /** Without its literals and lists of parameters the text may be short. */
  #factsOfLong(sql: string): StatementFacts {
    const shape = condensedShapeOf(sql);
    if (shape === undefined) return factsOf(sql, notAnalysed);
    const { text, multiStatement } = shape;
    if (!shape.shareable || isLongerThan(text, PARSE_LENGTH_MAX)) {
      return factsOf(sql, { kind: "not_analysed", multiStatement });
    }
    const facts = this.#byShape.get(text) ?? this.#factsOf(text, shape);
    if (facts === undefined) return unreadable;
    this.#byShape.set(text, facts);
    return { ...facts, lastParameter: undefined };
  }

  #remember(sql: string, facts: StatementFacts | undefined): StatementFacts {
    if (facts !== undefined && sql.length <= TEXT_REMEMBERED_MAX) this.#byText.set(sql, facts);
    return facts ?? unreadable;
  }

  /** Undefined while the parser reloads; nothing may be cached then. */
  #factsOf(text: string, shape: Shape): StatementFacts | undefined {
    const outcome = this.#parse(text, shape.multiStatement);
    return outcome === undefined ? undefined : factsOf(text, outcome);
  }

  /**
   * Edits for native replication (core/sql/rewrite/rewrite.ts); undefined if none. They need
   * offsets, so the query is parsed unless its normalized form is cached. `context` must return the
   * same object for an unchanged table.
   */
  rewriting(sql: string, facts: StatementFacts, context: RewriteContext): Rewriting | undefined {
    const fills = facts.fills.map((table) => context.columnsOf(table));
    const isCurrent = (known: Pick<KnownRewriting, "fills">) =>
      known.fills.every((table, i) => table === fills[i]);
    const alike = this.#rewritten.get(sql);
    if (alike !== undefined && isCurrent(alike)) {
      return alike.rewriting && editsAlike(alike.rewriting, alike.text, sql);
    }
    const text = new TokenText(sql);
    const shape = shapeOf(sql);
    const variants = (shape.shareable ? this.#rewritings.get(shape.text) : undefined) ?? [];
    const known = variants.find(isCurrent);
    if (known?.pattern.tokenCount === text.tokens.length) {
      const rewriting = known.pattern.appliedTo(text);
      if (sql.length <= TEXT_REMEMBERED_MAX) {
        this.#rewritten.learn(sql, { fills, text: sql, rewriting }, hasShape(shape.text));
      }
      return rewriting;
    }
    const rewriting = this.#rewritingOf(text, context);
    if (rewriting === "unread") return undefined;
    // EXECUTE edits depend on names, and normalization drops repeated list items.
    const isGeneral =
      shape.shareable && facts.executed.length === 0 && rewriting?.general !== false;
    if (isGeneral && tokensOf(shape.text).length === text.tokens.length) {
      const pattern = new RewritingPattern(text, rewriting);
      const others = variants.filter((each) => each !== known).slice(0, VARIANTS_MAX - 1);
      this.#rewritings.set(shape.text, [{ fills, pattern }, ...others]);
    }
    return rewriting;
  }

  #rewritingOf(text: TokenText, context: RewriteContext): Rewriting | "unread" | undefined {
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
    if (++this.#parses % PARSES_PER_COLLECTION === 0) collectGarbage();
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
        collectGarbage();
      })
      // Out of memory. The next statement retries; until then uncached statements go to the
      // primary.
      .catch(() => undefined)
      .finally(() => {
        this.#reloading = undefined;
      });
  }

  /** The number of cached entries, and an estimate of the size of all caches. */
  get remembered(): { readonly texts: number; readonly shapes: number; readonly bytes: number } {
    const facts = this.#byText.weight + this.#byShape.weight + this.#seenOnce.bytes;
    const bytes = facts + this.#rewritings.weight;
    return { texts: this.#byText.size, shapes: this.#byShape.size, bytes };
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
class SeenOnce {
  readonly #slots: (string | undefined)[] = new Array(1024).fill(undefined);

  /** The size of these texts. */
  get bytes(): number {
    return this.#slots.reduce((sum, text) => sum + 2 * (text?.length ?? 0), 0);
  }

  isBack(text: string): boolean {
    const { length } = text;
    if (length > TEXT_REMEMBERED_MAX) return false;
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

const hasShape = (shape: string) => (other: string) => {
  const { text, shareable } = shapeOf(other);
  return shareable && text === shape;
};

const notAnalysed: ParseOutcome = { kind: "not_analysed", multiStatement: true };
const unreadable = factsOf("?", { kind: "error", message: "unreadable" });

function newMemory(countMax: number): TwoGenerations<StatementFacts> {
  return new TwoGenerations({
    countMax,
    weightMax: CACHE_BYTES_MAX,
    weigh: (text) => 2 * text.length + FACTS_BYTES,
  });
}
