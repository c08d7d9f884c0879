/** Which custom settings stored code reads, and which it defines by assigning a value. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { mayBeCustom } from "../../core/sql/analysis/code/findings.ts";
import { type CodeEffects, callersOfNodes, effectsOfChanges } from "./code_effects.ts";
import type { CodeGraph, CodeNode, CodeUnit } from "./code_graph.ts";
import { SETTINGS_MAX, type SettingName } from "./code_properties.ts";
import { effectOfStatement } from "./statement_reach.ts";

const none: readonly never[] = [];

export class SettingFacts {
  readonly #graph: CodeGraph;
  /** Whether any code reads a custom setting. */
  readonly areRead: boolean;
  /** Whether a view or policy defines one. */
  readonly areDefinedByReads: boolean;
  /** The code that can tell an undefined setting from an empty one. */
  readonly #readers: ReadonlyMap<SettingName, readonly CodeNode[]>;
  /** What reaches that code. Derived on demand, since it may include every table. */
  readonly #readerCallers = new Map<SettingName, CodeEffects>();
  readonly #setterCallers: readonly (readonly [SettingName, CodeEffects])[];
  readonly #definitions = new WeakMap<StatementAnalysis, readonly SettingName[]>();

  constructor(graph: CodeGraph) {
    const setters = nodesByName(graph, ({ changedSettings, setClauses = none }) => [
      ...changedSettings,
      ...setClauses,
    ]);
    this.#graph = graph;
    this.areRead = nodesByName(graph, ({ readSettings }) => readSettings).size > 0;
    this.#readers = nodesByName(graph, ({ unguardedSettings }) => unguardedSettings);
    this.#setterCallers = [...setters]
      .slice(0, SETTINGS_MAX)
      .map(([name, nodes]) => [name, callersOfNodes(graph, nodes)]);
    this.areDefinedByReads = this.#setterCallers.some(([, { reads }]) => reads.worst !== undefined);
  }

  /** Whether any code can tell that this setting is defined. */
  isUnguarded(name: SettingName): boolean {
    const readers = this.#readers;
    return name === undefined ? readers.size > 0 : readers.has(name) || readers.has(undefined);
  }

  /** Whether the statement may reach such code. */
  isReadBy(analysis: StatementAnalysis, name: SettingName): boolean {
    if (!this.isUnguarded(name)) return false;
    const callers = this.#readerCallers.get(name) ?? this.#findReaderCallers(name);
    return effectOfStatement(callers, analysis) !== undefined;
  }

  #findReaderCallers(name: SettingName): CodeEffects {
    const nodes = [...this.#readers].flatMap(([read, nodes]) =>
      read === name || read === undefined || name === undefined ? nodes : none,
    );
    const callers = effectsOfChanges(this.#graph, nodes);
    this.#readerCallers.set(name, callers);
    return callers;
  }

  /** The settings that the statement may define through code. */
  definedBy(analysis: StatementAnalysis): readonly SettingName[] {
    if (this.#setterCallers.length === 0) return none;
    return this.#definitions.get(analysis) ?? this.#findDefined(analysis);
  }

  #findDefined(analysis: StatementAnalysis): readonly SettingName[] {
    const names = this.#setterCallers
      .filter(([, callers]) => effectOfStatement(callers, analysis) !== undefined)
      .map(([name]) => name);
    this.#definitions.set(analysis, names);
    return names;
  }
}

function nodesByName(
  graph: CodeGraph,
  namesIn: (properties: CodeUnit["properties"]) => readonly SettingName[],
): ReadonlyMap<SettingName, readonly CodeNode[]> {
  const uses = graph.units.flatMap(({ node, properties }) =>
    namesIn(properties)
      // Extensions compute the names of built-in settings, and of their own.
      .filter((name) => (name === undefined ? !graph.isInExtension(node) : mayBeCustom(name)))
      .map((name) => ({ name, node })),
  );
  const groups = [...Map.groupBy(uses, ({ name }) => name)];
  return new Map(groups.map(([name, group]) => [name, group.map(({ node }) => node)]));
}
