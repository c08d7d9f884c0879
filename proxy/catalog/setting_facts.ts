/** Which custom settings stored code reads, and which it defines by assigning a value. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { mayBeCustom } from "../../core/sql/analysis/custom_settings.ts";
import { type CodeEffects, callersOfNodes } from "./code_effects.ts";
import type { CodeGraph, CodeUnit } from "./code_graph.ts";
import { SETTINGS_MAX, type SettingName } from "./code_properties.ts";
import { effectOfStatement } from "./statement_reach.ts";

/** A custom setting that a statement may define. */
export type Definition = {
  readonly name: SettingName;
  /** Whether the statement may read it first. */
  readonly isRead: boolean;
};

type Callers = {
  readonly name: SettingName;
  readonly setters: CodeEffects;
  readonly readers: CodeEffects;
};

const none: readonly never[] = [];

export class SettingFacts {
  /** Whether any code reads a custom setting. */
  readonly areRead: boolean;
  /** Those for which some code can tell an undefined setting from an empty one. */
  readonly unguarded: ReadonlySet<SettingName>;
  /** Whether a view or policy defines one. */
  readonly areDefinedByReads: boolean;
  readonly #callers: readonly Callers[];
  readonly #definitions = new WeakMap<StatementAnalysis, readonly Definition[]>();

  constructor(graph: CodeGraph) {
    // Extensions compute the names of built-in settings, and of their own.
    const namesOf = ({ node }: CodeUnit, names: readonly SettingName[]) =>
      names.filter((name) => (name === undefined ? !graph.isInExtension(node) : mayBeCustom(name)));
    const readBy = (unit: CodeUnit) => namesOf(unit, unit.properties.unguardedSettings);
    const setBy = (unit: CodeUnit) =>
      namesOf(unit, [...unit.properties.changedSettings, ...setClausesOf(unit)]);
    const callersOf = (namesIn: typeof readBy, name: SettingName) =>
      callersOfNodes(
        graph,
        graph.units.flatMap((unit) => (namesIn(unit).includes(name) ? unit.node : none)),
      );
    const { units } = graph;
    this.areRead = units.some((unit) => namesOf(unit, unit.properties.readSettings).length > 0);
    this.unguarded = new Set(units.flatMap(readBy));
    this.#callers = [...new Set(units.flatMap(setBy))].slice(0, SETTINGS_MAX).map((name) => ({
      name,
      setters: callersOf(setBy, name),
      readers: callersOf(readBy, name),
    }));
    this.areDefinedByReads = this.#callers.some(({ setters }) => setters.reads.worst !== undefined);
  }

  /** Those of the code that the statement may reach. */
  definitionsBy(analysis: StatementAnalysis): readonly Definition[] {
    if (this.#callers.length === 0) return none;
    return this.#definitions.get(analysis) ?? this.#findDefinitions(analysis);
  }

  #findDefinitions(analysis: StatementAnalysis): readonly Definition[] {
    const reaches = (code: CodeEffects) => effectOfStatement(code, analysis) !== undefined;
    const definitions = this.#callers
      .filter(({ setters }) => reaches(setters))
      .map(({ name, readers }) => ({ name, isRead: reaches(readers) }));
    this.#definitions.set(analysis, definitions);
    return definitions;
  }
}

const setClausesOf = ({ properties }: CodeUnit): readonly string[] => properties.setClauses ?? none;
