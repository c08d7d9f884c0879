/** The possible values of PL/pgSQL variables at one point of a function. */
import { type Budget, NAME, type Templates, union, unknownName, unknownText } from "./templates.ts";

const triggerVariables: ReadonlyMap<string, Templates> = new Map([
  ...["tg_table_name", "tg_relname", "tg_relid", "tg_name", "tg_op"].map(
    (name) => [name, unknownName] as const,
  ),
  // The prefix rules out pg_temp: a session with a trigger there has temporary objects already.
  ["tg_table_schema", [`_${NAME}`]],
]);

export class Variables {
  /** For each open branch, the values that it has assigned to each variable, the current one last. */
  readonly #branches: Map<string, Templates[]>[] = [new Map()];
  readonly #scalars: ReadonlySet<string>;
  readonly #untracked: ReadonlySet<string>;
  readonly #budget: Budget;

  /** `untracked` variables may also have any other value. */
  constructor(scalars: ReadonlySet<string>, untracked: ReadonlySet<string>, budget: Budget) {
    this.#scalars = scalars;
    this.#untracked = untracked;
    this.#budget = budget;
  }

  get(name: string): Templates {
    if (this.#scalars.has(name)) return unknownName;
    const value = this.#assigned(name);
    if (!this.#budget.spend(value.length)) return unknownText;
    return this.#untracked.has(name) ? union([value, unknownText], this.#budget) : value;
  }

  #assigned(name: string): Templates {
    if (!this.#budget.spend(this.#branches.length)) return unknownText;
    const values = this.#branches.findLast((branch) => branch.has(name))?.get(name);
    return values?.at(-1) ?? triggerVariables.get(name) ?? unknownText;
  }

  /** `isDerived`: the value was computed from the previous one, which was only a step towards it. */
  set(name: string, value: Templates, isDerived: boolean): void {
    const branch = this.#branches.at(-1);
    const values = branch?.get(name) ?? [];
    if (isDerived) values.pop();
    values.push(value);
    branch?.set(name, values);
  }

  openBranch(): void {
    this.#branches.push(new Map());
  }

  /** The branch may have been skipped, or left after any assignment by EXIT or an exception. */
  closeBranch(): void {
    if (this.#branches.length === 1) return;
    for (const [name, values] of this.#branches.pop() ?? [])
      this.set(name, union([this.#assigned(name), ...values], this.#budget), true);
  }
}
