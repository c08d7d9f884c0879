/** Finds the prepared statements that a query creates, executes and deallocates. */
import { asDecoded } from "../../wire/encodings.ts";
import { decodeText } from "../../wire/text.ts";
import {
  anyField,
  doBlockCode,
  type RawStatement,
  type RelationName,
  type TaggedNode,
  tagged,
  textField,
} from "../syntax/parse_tree.ts";
import { type Changes, changesWhenRun } from "./cache_analysis.ts";
import { changedTables, noTables } from "./changed_tables.ts";
import { writtenBy } from "./replication_analysis.ts";
import { userFunctionsIn } from "./session_effects.ts";

const none: readonly never[] = [];

/** One PREPARE. `sql` is used to prepare it on another node. */
export type PrepareAnalysis = {
  readonly name: string;
  readonly sql: string;
  /** As `StatementAnalysis.changedTables`, of each EXECUTE. */
  readonly changedTables: readonly string[];
  /** Both as in `StatementAnalysis`, for each EXECUTE. */
  readonly fills: readonly RelationName[];
  readonly inserts: readonly RelationName[];
  /** As `CacheAnalysis.changes`, of each EXECUTE. */
  readonly changes: Changes;
  /** The number of completed statements once it has run. */
  readonly after: number;
};

/** The prepared statement that EXPLAIN or CREATE TABLE AS executes; `creates` in the latter. */
export type Executed = { readonly name: string; readonly creates: boolean };

export function executedBy({ tag, node }: TaggedNode): Executed | undefined {
  if (tag !== "ExplainStmt" && tag !== "CreateTableAsStmt") return undefined;
  const inner = tagged(anyField(node, "query"));
  if (inner?.tag === "CreateTableAsStmt") return executedBy(inner);
  if (inner?.tag !== "ExecuteStmt") return undefined;
  return { name: textField(inner.node, "name"), creates: tag === "CreateTableAsStmt" };
}

const noNames = {
  deallocates: none,
  deallocatesAfter: none,
  executesFirst: none,
  changesFirst: none,
};

const changesNames = ({ tag }: RawStatement): boolean =>
  tag === "DeallocateStmt" || tag === "PrepareStmt";

/** The names of prepared statements that several statements use, if one of them is DEALLOCATE or PREPARE. */
export function namesOf(all: readonly RawStatement[]) {
  if (all.length === 1 || !all.some(changesNames)) return noNames;
  const deallocates: string[] = [];
  const deallocatesAfter: number[] = [];
  const executesFirst: string[] = [];
  const changed = new Set<string>();
  for (const [index, each] of all.entries()) {
    if (changesNames(each)) changed.add(textField(each.node, "name"));
    if (each.tag === "DeallocateStmt") {
      deallocates.push(textField(each.node, "name"));
      deallocatesAfter.push(Math.min(index + 1, all.length - 1));
    } else if (each.tag !== "PrepareStmt" && !changed.has("")) {
      for (const name of namesExecutedBy(each)) if (!changed.has(name)) executesFirst.push(name);
    }
  }
  return { deallocates, deallocatesAfter, executesFirst, changesFirst: changedFirst(all) };
}

function changedFirst(all: readonly RawStatement[]): readonly string[] {
  const names: string[] = [];
  for (const each of all) {
    if (changesNames(each)) names.push(textField(each.node, "name"));
    // The functions of a PREPARE count, as a later statement may execute it.
    if (userFunctionsIn(each).length > 0) break;
  }
  return names;
}

/** A DO block that has the word EXECUTE may execute a statement, so each of its words may be a name. */
function namesExecutedBy(raw: RawStatement): Iterable<string> {
  if (raw.tag === "ExecuteStmt") return [textField(raw.node, "name")];
  const executed = executedBy(raw);
  if (executed !== undefined) return [executed.name];
  const code = raw.tag === "DoStmt" ? doBlockCode(raw.node).join(" ") : "";
  return /\bexecute\b/i.test(code) ? namesIn(code) : none;
}

export function preparesOf(sql: string, all: readonly RawStatement[]): readonly PrepareAnalysis[] {
  if (!all.some((raw) => raw.tag === "PrepareStmt")) return none;
  // Offsets of the parser count bytes of UTF-8, not characters.
  const bytes = new TextEncoder().encode(sql);
  let [byte, index] = [0, 0];
  const advanceTo = (offset: number): number => {
    index += decodeText(bytes.subarray(byte, offset)).length;
    byte = offset;
    return index;
  };
  return all.flatMap((raw, position) => {
    if (raw.tag !== "PrepareStmt") return [];
    const end = raw.length === 0 ? bytes.length : raw.offset + raw.length;
    // Slice the string, since `bytes` has U+FFFD for invalid UTF-8.
    const text = sql.slice(advanceTo(raw.offset), advanceTo(end));
    const query = tagged(anyField(raw.node, "query"));
    const changed = query === undefined ? noTables : changedTables([query]);
    const changes = changesWhenRun(anyField(raw.node, "query"));
    const name = textField(raw.node, "name");
    return {
      name,
      sql: text,
      changedTables: changed,
      ...writtenBy(query),
      changes,
      after: position + 1,
    };
  });
}

type NameChanges = {
  readonly prepares: readonly PrepareAnalysis[];
  readonly deallocates: readonly string[];
  readonly deallocatesAfter: readonly number[];
};

/** Statements prepared and not deallocated after the first `completed` statements. */
export function stillPrepared(
  { prepares, deallocates, deallocatesAfter }: NameChanges,
  completed = Number.POSITIVE_INFINITY,
): readonly PrepareAnalysis[] {
  if (prepares.length === 0) return prepares;
  const isRemoved = ({ name, after }: PrepareAnalysis) =>
    deallocatesAfter.some(
      (later, i) =>
        later >= after && later <= completed && [name, ""].includes(deallocates[i] ?? ""),
    );
  return prepares.filter((each) => each.after <= completed && !isRemoved(each));
}

/** A word, or an escape sequence in a string, which is not part of the next word. */
const wordPattern = /\\.|[\w$\x80-\uffff]+/gs;
/** A longer word, in characters, is not a name. PostgreSQL's names have at most 63 bytes. */
const NAME_LENGTH_MAX = 64;

/** An unquoted name matches in any case. A quoted name can have any characters. */
export function namesIn(sql: string): ReadonlySet<string> {
  const names = new Set<string>();
  const add = (written: string) => {
    const name = asDecoded(written);
    if (name !== "" && name.length <= NAME_LENGTH_MAX) names.add(name);
  };
  for (const [word] of sql.matchAll(wordPattern)) {
    add(word);
    add(word.toLowerCase());
  }
  // Takes every text between two quotes, as pgpool does not know which quotes begin a name.
  for (const quote of ['"', "'"]) {
    for (const piece of sql.replaceAll(quote + quote, "\0").split(quote)) {
      add(piece.replaceAll("\0", quote));
    }
  }
  return names;
}
