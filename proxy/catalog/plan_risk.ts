/**
 * Finds the settings that cached plans can embed. A plan contains the results of IMMUTABLE functions
 * and the values of date and time literals, and either can depend on a setting.
 */
import type { IsolationCause, IsolationReason } from "../../core/reports/isolation/isolation.ts";
import { type Causes, type CodeGraph, type CodeNode, type CodeUnit, nodeOf } from "./code_graph.ts";
import type { SettingName } from "./code_properties.ts";
import { type SettingClasses, settingClass, settingClassOf } from "./setting_classes.ts";
import type { StoredFunction } from "./stored_functions.ts";

export type PlanRisk = {
  /** Clients share plans only if their settings of these classes are equal. */
  readonly settings: SettingClasses;
  /** Clients never share plans, since pgpool cannot see all changes of such a setting. */
  readonly isPerClient: boolean;
  readonly cause: IsolationCause | undefined;
  /** Defined if plans must not cross roles. The privilege for an inlined call is checked only in planning. */
  readonly roleCause?: IsolationCause | undefined;
};

const noRisk: PlanRisk = { settings: settingClass.none, isPerClient: false, cause: undefined };
const allEdges = { extensionCalls: true, computedTables: true };

/** Built-in functions whose result can depend on TimeZone or DateStyle. */
const dateFunctions = /^(?:to_char|to_date|to_timestamp|date_trunc|date_part|extract)$/;

export function planRiskOf(graph: CodeGraph): PlanRisk {
  const own = graph.functions.filter(({ extension }) => !extension);
  const restricted = own.find(({ isRestricted }) => isRestricted);
  const roleCause =
    restricted && ({ reason: "restricted_function", function: restricted.label } as const);
  return { ...settingRiskOf(graph, own), roleCause };
}

function settingRiskOf(graph: CodeGraph, own: readonly StoredFunction[]): PlanRisk {
  const foldable = own.filter(({ isFoldable }) => isFoldable);
  const embedding = (matches: (name: SettingName) => boolean, candidates = foldable) => {
    const readers = callersOf(graph, ({ properties }) => properties.readSettings.some(matches));
    return causeIn(candidates, readers, "immutable_reads_setting");
  };

  // Changes of settings without a class, such as application_name, are not tracked.
  const ofTenant = embedding(
    (name) => isIn(name, settingClass.tenant) || !isIn(name, settingClass.all),
  );
  if (ofTenant !== undefined) return perClient(ofTenant);
  // An application's code may be packaged as an extension. Others read only their own settings.
  const extensions = new Set(graph.functions.map(({ extension }) => extension));
  const inExtension = embedding(
    (name) => name?.includes(".") === true && !extensions.has(name.slice(0, name.indexOf("."))),
    graph.functions.filter(({ extension, isFoldable }) => extension && isFoldable),
  );
  if (inExtension !== undefined) return perClient(inExtension);

  const changed = new Set(
    [
      ...graph.units.flatMap(({ properties }) => properties.changedSettings),
      ...own.flatMap(({ setClauses }) => setClauses),
    ].filter((name) => name !== undefined && settingClassOf(name) !== settingClass.none),
  );
  const ofBuiltin = embedding((name) => changed.has(name));
  if (ofBuiltin !== undefined) return perClient(ofBuiltin);
  const ofOther = embedding((name) => isIn(name, settingClass.other));
  if (ofOther !== undefined)
    return { ...noRisk, settings: settingClass.format | settingClass.other, cause: ofOther };

  // Built-in functions such as to_char() read the format settings without naming them.
  const literal = own.find(({ hasDateLiteral }) => hasDateLiteral);
  const formatting = literal ?? foldable[0];
  if (formatting === undefined) return noRisk;
  const reason = literal ? "date_literal" : "format_setting";
  return {
    ...noRisk,
    settings: settingClass.format,
    cause: { reason, function: formatting.label },
  };
}

/**
 * The functions whose plans or results may embed a date setting that other code changes, which no
 * inspection would notice.
 */
export function dateDependentFunctions(
  graph: CodeGraph,
): readonly (readonly [CodeNode, IsolationCause])[] {
  const own = graph.functions.filter(({ extension }) => !extension);
  const changing = (matches: (name: SettingName) => boolean) =>
    graph.units.find(
      ({ node, properties }) =>
        !graph.isInExtension(node) && properties.changedSettings.some(matches),
    );
  const isFormat = (name: SettingName) => name !== undefined && isIn(name, settingClass.format);
  const exposed = own.filter(({ hasDateLiteral, isFoldable }) => hasDateLiteral || isFoldable);
  const withCause = (functions: readonly StoredFunction[], reason: IsolationReason) =>
    functions.map((each) => [nodeOf(each), { reason, function: each.label }] as const);

  const byName = changing(isFormat);
  if (byName !== undefined)
    return exposed.map((each) => [nodeOf(each), { reason: "parser_setting", ...byName.location }]);

  // A SET clause affects only the functions that its function calls.
  const withClause = own.filter(({ setClauses }) => setClauses.some(isFormat));
  const unfixed = exposed.filter((each) => !withClause.includes(each));
  const unfixedNodes = new Set(unfixed.map(nodeOf));
  const callers =
    withClause.length > 0 ? callersOf(graph, ({ node }) => unfixedNodes.has(node)) : new Map();
  const ofClause = causeIn(withClause, callers, "parser_setting");
  if (ofClause !== undefined) return unfixed.map((each) => [nodeOf(each), ofClause]);

  if (changing((name) => name === undefined) === undefined) return [];
  const usingDates = new Set(
    own.filter(({ code }) => [...code.calls].some((name) => dateFunctions.test(name))).map(nodeOf),
  );
  const dateCallers = callersOf(graph, ({ node }) => usingDates.has(node));
  const folded = own.filter((each) => each.isFoldable && dateCallers.has(nodeOf(each)));
  return [
    ...withCause(folded, "immutable_reads_setting"),
    ...withCause(
      own.filter(({ hasDateLiteral }) => hasDateLiteral),
      "date_literal",
    ),
  ];
}

const isIn = (name: SettingName, classes: SettingClasses): boolean =>
  (settingClassOf(name) & classes) !== 0;

const perClient = (cause: IsolationCause): PlanRisk => ({
  settings: settingClass.all,
  isPerClient: true,
  cause,
});

const callersOf = (graph: CodeGraph, matches: (unit: CodeUnit) => boolean): Causes =>
  graph.dependentsOf(
    graph.units.filter(matches).map(({ node }) => [node, { reason: "immutable_reads_setting" }]),
    allEdges,
  );

function causeIn(
  candidates: readonly StoredFunction[],
  reached: Causes,
  reason: IsolationReason,
): IsolationCause | undefined {
  const found = candidates.find((each) => reached.has(nodeOf(each)));
  return found && { reason, function: found.label };
}
