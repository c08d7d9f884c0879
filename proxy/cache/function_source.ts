/** Reads the source of functions from pg_proc and analyzes it. */
import { analyzeCode, type CodeAnalysis } from "../../core/sql/analysis/code_analysis.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { EQUALS } from "./catalog_names.ts";

/** Without the name, which would look like a call. */
const definition = "pg_catalog.regexp_replace(pg_catalog.pg_get_functiondef(p.oid), '^[^(]*', '')";

/** The source of the row `p`. An SQL-standard body has no prosrc. */
export const sourceSql = `CASE WHEN p.prosrc ${EQUALS} '' THEN ${definition} ELSE p.prosrc END`;

/** Lookups repeat after any DDL, but the source rarely changes. An entry is never stale. */
const analyses = new GenerationalCache<CodeAnalysis>({
  countMax: 4000,
  weightMax: 8_000_000,
  weigh: (hex) => hex.length,
});

/** `hex` is the result of `inHex`, which works with any client encoding. */
export function analyzeSource(hex: string): CodeAnalysis {
  const cached = analyses.get(hex);
  if (cached !== undefined) return cached;
  const analysis = analyzeCode(Buffer.from(hex, "hex").toString());
  analyses.set(hex, analysis);
  return analysis;
}
