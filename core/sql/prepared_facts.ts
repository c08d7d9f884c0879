/** The prepared statements that a text makes, executes and removes. */
import { decodeText } from "../wire/text.ts";
import { type Changes, changesWhenRun } from "./cache_facts.ts";
import { changedTables, noTables } from "./changed_tables.ts";
import {
  anyField,
  type RawStatement,
  type RelationName,
  type TaggedNode,
  tagged,
  textField,
} from "./parse_tree.ts";
import { writtenBy } from "./replicated_facts.ts";

const none: readonly never[] = [];

/** A PREPARE in the text. `sql` is the statement, with which it can be prepared on another node. */
export type PreparedFacts = {
  readonly name: string;
  readonly sql: string;
  /** As `StatementFacts.changedTables`, of each EXECUTE. */
  readonly changedTables: readonly string[];
  /** Both as in `StatementFacts`, for each EXECUTE. */
  readonly fills: readonly RelationName[];
  readonly inserts: readonly RelationName[];
  /** As `CacheFacts.changes`, of each EXECUTE. */
  readonly changes: Changes;
  /** The number of statements that have been answered when it has run. */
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

const noNames = { deallocates: none, deallocatesAfter: none, executesFirst: none };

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
    const isExecute = each.tag === "ExecuteStmt";
    const executed = isExecute ? textField(each.node, "name") : executedBy(each)?.name;
    if (changesNames(each)) changed.add(textField(each.node, "name"));
    if (each.tag === "DeallocateStmt") {
      deallocates.push(textField(each.node, "name"));
      deallocatesAfter.push(Math.min(index + 1, all.length - 1));
    } else if (executed !== undefined && !changed.has(executed) && !changed.has("")) {
      executesFirst.push(executed);
    }
  }
  return { deallocates, deallocatesAfter, executesFirst };
}

export function preparesOf(sql: string, all: readonly RawStatement[]): readonly PreparedFacts[] {
  if (!all.some((raw) => raw.tag === "PrepareStmt")) return none;
  // Offsets of the parser count bytes of UTF-8, not characters.
  const bytes = new TextEncoder().encode(sql);
  let [byte, index] = [0, 0];
  const advanceTo = (offset: number): number => {
    index += decodeText(bytes.subarray(byte, offset)).length;
    byte = offset;
    return index;
  };
  return all.flatMap((raw, place) => {
    if (raw.tag !== "PrepareStmt") return [];
    const end = raw.length === 0 ? bytes.length : raw.offset + raw.length;
    // The text itself is cut, as `bytes` has U+FFFD for what is not UTF-8.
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
      after: place + 1,
    };
  });
}

type NameChanges = {
  readonly prepares: readonly PreparedFacts[];
  readonly deallocates: readonly string[];
  readonly deallocatesAfter: readonly number[];
};

/** What a text has prepared and not deallocated again, when `completed` of its statements were answered. */
export function leftPrepared(
  { prepares, deallocates, deallocatesAfter }: NameChanges,
  completed = Number.POSITIVE_INFINITY,
): readonly PreparedFacts[] {
  if (prepares.length === 0) return prepares;
  const isRemoved = ({ name, after }: PreparedFacts) =>
    deallocatesAfter.some(
      (later, i) =>
        later >= after && later <= completed && [name, ""].includes(deallocates[i] ?? ""),
    );
  return prepares.filter((each) => each.after <= completed && !isRemoved(each));
}
