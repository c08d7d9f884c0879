/** The effect on session state of calling each function, and of reading or writing each relation. */

import { isCustomName } from "../../core/base/setting_names.ts";
import type { IsolationCause } from "../../core/reports/isolation/isolation.ts";
import { pinningFunctions, writingFunctions } from "../../core/sql/analysis/builtin_functions.ts";
import {
  keyOfState,
  namedDblink,
  opensDblink,
  type UntrackedState,
} from "../../core/sql/analysis/code/untracked_state.ts";
import { nameKey } from "./catalog_filters.ts";

import { type Causes, type CodeGraph, type CodeNode, nodeOf } from "./code_graph.ts";
import { builtinNode } from "./code_nodes.ts";
import { type CodeProperties, type OwnEffect, SETTINGS_MAX } from "./code_properties.ts";
import { isPresumed } from "./memory_state.ts";
import type { StoredFunction } from "./stored_functions.ts";

/** The query that must follow a statement: a probe, or a full inspection. */
export type CodeEffect = {
  readonly kind: "probe" | "inspection";
  readonly cause: IsolationCause;
  /** The code can neither acquire an advisory lock nor change a built-in setting, so a short probe suffices. */
  readonly isShort?: true;
};

const allEdges = { extensionCalls: true, computedTables: true, computedCalls: true };

type MaybeEffect = CodeEffect | undefined;

const costOf = (effect: MaybeEffect): number =>
  effect === undefined ? 0 : effect.isShort ? 1 : effect.kind === "probe" ? 2 : 3;

export const worseOf = (a: MaybeEffect, b: MaybeEffect): MaybeEffect =>
  costOf(b) > costOf(a) ? b : a;

/** Effects by name. Lookups allocate nothing. */
export class EffectTable {
  readonly #byName = new Map<string, CodeEffect>();
  /** The worst effect, for statements whose names are unknown. */
  worst: MaybeEffect;

  add(name: string, effect: CodeEffect): void {
    this.#byName.set(name, effect);
    this.worst = worseOf(this.worst, effect);
  }

  of(name: string): MaybeEffect {
    return this.worst && this.#byName.get(nameKey(name));
  }
}

export class CodeEffects {
  readonly calls = new EffectTable();
  readonly reads = new EffectTable();
  readonly writes = new EffectTable();
  /** By `StatementAnalysis.mentions`. */
  readonly mentions = new EffectTable();

  constructor(effects: ReadonlyMap<CodeNode, CodeEffect>) {
    const tables = {
      call: this.calls,
      read: this.reads,
      write: this.writes,
      mention: this.mentions,
    };
    for (const [node, effect] of effects) {
      const [, access, name = ""] = /^(call|read|write|mention):([ -~]*)$/.exec(node) ?? [];
      if (access !== undefined) tables[access as keyof typeof tables].add(name, effect);
    }
  }
}

export function effectsOf(graph: CodeGraph): CodeEffects {
  const effects = new Map<CodeNode, CodeEffect>();
  const needsFullProbe = reaching(
    graph,
    (own, { mayLock }) => mayLock || own.needsFullInspection,
    true,
  );
  for (const [node, cause] of reaching(graph, () => true, true))
    effects.set(node, {
      kind: "probe",
      cause,
      ...(!needsFullProbe.has(node) && { isShort: true }),
    });
  // A computed table name rarely is that of the one stateful table, so it costs only a probe.
  for (const [node, cause] of reaching(graph, (own) => own.needsFullInspection, false))
    effects.set(node, { kind: "inspection", cause });
  return new CodeEffects(effects);
}

/** `cause` is the stored code that creates the state, if the client's SQL does not. */
export type StateSource = { readonly state: UntrackedState; readonly cause?: IsolationCause };

/**
 * A computed function or table may reach any code, but counts only for the user's own settings. Otherwise an installed
 * extension, or a function that seeds test data, would pin its callers with no remedy.
 */
export const isSettingName = ({ reason }: UntrackedState): boolean =>
  reason === "computed_setting_name" ||
  reason === "non_ascii_setting_name" ||
  reason === "too_many_settings";

/** The untracked state that each node may create. It pins the client. */
export function untrackedStateOf(graph: CodeGraph): ReadonlyMap<CodeNode, readonly StateSource[]> {
  const names = new Set(graph.units.flatMap(({ properties }) => properties.sessionSettings));
  const excess = new Set([...names].filter(isCustomName).slice(SETTINGS_MAX));
  const internal = internalFunctions(graph);
  const origins = graph.units.flatMap(({ node, properties, location }) => {
    if (internal.has(node)) return [];
    const untracked = properties.sessionSettings
      .filter((name): name is string => excess.has(name ?? ""))
      .map((setting): UntrackedState => ({ reason: "too_many_settings", setting }));
    return [...properties.untrackedState, ...untracked].map((state) => ({ node, state, location }));
  });
  for (const node of dblinkOpeners(graph)) origins.push({ node, state: namedDblink, location: {} });

  const sources = new Map<CodeNode, readonly StateSource[]>();
  for (const group of Map.groupBy(origins, ({ state }) => keyOfState(state)).values()) {
    const targetsOf = (found: typeof origins) =>
      found.map(({ node, location }) => [node, { reason: "session_object", ...location }] as const);
    const own = group.filter(
      ({ node, state }) => isSettingName(state) && !graph.isInExtension(node),
    );
    const reaching = new Map([
      ...graph.dependentsOf(targetsOf(own), { ...allEdges, needsEvidence: true }),
      ...graph.dependentsOf(targetsOf(group), { extensionCalls: true, computedTables: false }),
    ]);
    for (const { state } of group.slice(0, 1))
      for (const [node, cause] of reaching)
        sources.set(node, [...(sources.get(node) ?? []), { state, cause }]);
  }
  return sources;
}

/** The C functions that may keep state in memory, but that their own extension calls, as from a trigger. */
function internalFunctions({ functions }: CodeGraph): ReadonlySet<CodeNode> {
  const isInternal = ({ name, extension }: StoredFunction) =>
    functions.some((each) => each.extension === extension && each.code.calls.has(name));
  const presumed = functions.filter((each) => each.untrackedState.length > 0 && isPresumed(each));
  return new Set(presumed.filter(isInternal).map(nodeOf));
}

/** Parse trees refer to these by an OID that differs between databases. */
const dblinkOpeners = ({ functions }: CodeGraph): readonly CodeNode[] =>
  functions.filter(({ name }) => opensDblink(name)).map(nodeOf);

export const unscanned: CodeEffect = { kind: "probe", cause: { reason: "code_not_scanned" } };

/** A probe for everything that reaches one of the changed nodes. */
export function effectsOfChanges(graph: CodeGraph, changed: readonly CodeNode[]): CodeEffects {
  const affected = graph.dependentsOf(
    graph.withHomonyms(changed).map((node) => [node, unscanned.cause]),
    allEdges,
  );
  return new CodeEffects(new Map([...affected.keys()].map((node) => [node, unscanned])));
}

/** Everything that names one of these nodes, directly or through other code. */
export function callersOfNodes(graph: CodeGraph, nodes: readonly CodeNode[]): CodeEffects {
  const callers = graph.dependentsOf(
    nodes.map((node) => [node, unscanned.cause]),
    { extensionCalls: true, computedTables: false },
  );
  return new CodeEffects(new Map([...callers.keys()].map((node) => [node, unscanned])));
}

const opaqueBuiltins = [...writingFunctions, ...pinningFunctions].map(
  (name) => [builtinNode(name), { reason: "opaque_code", function: `pg_catalog.${name}` }] as const,
);

/** The nodes that reach code with such an effect. */
function reaching(
  graph: CodeGraph,
  matches: (effect: OwnEffect, properties: CodeProperties) => boolean,
  computedTables: boolean,
): Causes {
  const targets = (isVisible: boolean) =>
    graph.units.flatMap(({ node, properties, location }) =>
      properties.effect?.isVisible === isVisible && matches(properties.effect, properties)
        ? [[node, { reason: properties.effect.reason, ...location }] as const]
        : [],
    );
  // Only visible effects count in extensions, or views such as pg_stat_statements would be stateful.
  const openers = dblinkOpeners(graph).map((node) => [node, { reason: "session_object" }] as const);
  const visible = graph.dependentsOf([...targets(true), ...openers], {
    extensionCalls: true,
    computedTables,
  });
  return graph.dependentsOf([...visible, ...targets(false), ...opaqueBuiltins], {
    extensionCalls: false,
    computedTables,
  });
}
