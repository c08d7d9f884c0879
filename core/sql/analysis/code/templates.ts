/**
 * The possible values of a computed string. A template is a string with placeholders for the parts
 * that are unknown before run time. They are Unicode noncharacters, which tokenize as letters.
 */

/** Stands for any text. */
export const TEXT = "\ufdd0";
/** Stands for an identifier, a part of one, or a number. */
export const NAME = "\ufdd1";

export const isComputed = (text: string): boolean => text.includes(TEXT) || text.includes(NAME);

/** One template per alternative; null is SQL's NULL. */
export type Templates = readonly (string | null)[];

export const unknownText: Templates = [TEXT];
export const unknownName: Templates = [NAME];

/** Covers the alternatives of a search function with dozens of optional conditions. */
const BUDGET_FACTOR = 128;
const BUDGET_EXTRA_MAX = 200_000;

/** Keeps the analysis linear in the size of the source. The unit is a character that is analyzed. */
export class Budget {
  #left: number;

  constructor(sourceLength: number) {
    this.#left = 2 * sourceLength + Math.min(BUDGET_FACTOR * sourceLength, BUDGET_EXTRA_MAX);
  }

  get isExhausted(): boolean {
    return this.#left < 0;
  }

  /** Returns whether the budget allows this work. */
  spend(cost: number): boolean {
    this.#left -= cost;
    return !this.isExhausted;
  }
}

/** Copying a character costs much less than analyzing it. */
const COPIES_PER_UNIT = 32;

/** The cost of copying. */
export const sizeOf = (templates: Templates): number =>
  templates.reduce((size, template) => size + (template?.length ?? 0) / COPIES_PER_UNIT + 1, 0);

export function union(values: readonly Templates[], budget: Budget): Templates {
  const all = values.flat();
  return budget.spend(sizeOf(all)) ? pruned(all) : unknownText;
}

/** As the operator `||`. */
export function concatenate(left: Templates, right: Templates, budget: Budget): Templates {
  // A single result shares its operands' memory, and is charged where it is used.
  const isSingle = left.length === 1 && right.length === 1;
  const size = sizeOf(left) * right.length + sizeOf(right) * left.length;
  if (!budget.spend(isSingle ? sizeOf(right) : size)) return unknownText;
  return pruned(left.flatMap((a) => right.map((b) => (a === null || b === null ? null : a + b))));
}

/** Up to this number, all combinations of branches are kept. */
const EXACT_MAX = 16;

/**
 * Each optional clause doubles the alternatives. A template that another one extends shows nothing
 * new and can be dropped. The shortest stays, since the next clause may then start the statement.
 */
function pruned(templates: Templates): Templates {
  if (templates.length === 1) return templates;
  const distinct = [...new Set(templates)];
  if (distinct.length <= EXACT_MAX) return distinct;
  const sorted = distinct.filter((template) => template !== null).sort();
  const shortest = sorted.reduce((a, b) => (b.length < a.length ? b : a));
  const kept = sorted.filter((text, at) => text === shortest || !sorted[at + 1]?.startsWith(text));
  return distinct.includes(null) ? [null, ...kept] : kept;
}
