/** Decides from `CompiledDependencies` whether a server process may have outdated or foreign types. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { CodeTokens } from "../../core/sql/syntax/code_tokens.ts";
import { effectsOfChanges } from "./code_effects.ts";
import type {
  Candidate,
  CompiledDependencies,
  FunctionGroup,
  Position,
} from "./compiled_dependencies.ts";
import { type DatabaseModel, derived } from "./database_model.ts";
import { effectOfStatement, isDoBlock, usesCatalog } from "./statement_reach.ts";

/** Why connections that were open at `before` must be replaced; undefined if they need not be. */
export function causeOfReplacement(
  before: CompiledDependencies,
  after: CompiledDependencies,
): string | undefined {
  if (before.extensions.some((each) => !after.extensions.includes(each)))
    return "An extension was updated or dropped.";
  for (const [key, { type, users }] of after.declarations.types) {
    const now = after.candidates.get(key) ?? [];
    const isOutdated = before.declarations.types.has(key)
      ? hasChanged(before.candidates.get(key) ?? [], now, isAmbiguous(after, key))
      : isNewerThanUser(now, users);
    if (!isOutdated) continue;
    const name = [type.schema, type.name, type.column].filter(Boolean).join(".");
    return `The type of ${name} has changed, and function ${users[0]?.label} declares a variable with it.`;
  }
  // Connections have not recorded for which search_path they compiled it.
  const versionOf = ({ oids, position }: FunctionGroup) => [oids, position].join();
  const known = new Set(AmbiguousTypes.of(before)?.functions.map(versionOf));
  const added = AmbiguousTypes.of(after)?.functions.find((each) => !known.has(versionOf(each)));
  return added && `The variable types of function ${added.label} depend on search_path.`;
}

/** Adding or dropping a schema with the same types, as for a tenant, is not a change. */
function hasChanged(
  before: readonly Candidate[],
  after: readonly Candidate[],
  isAmbiguous: boolean,
): boolean {
  const bySchema = new Map(after.map(({ schema, identity }) => [schema, identity]));
  const identities = new Set(bySchema.values());
  const isGone = ({ schema, identity }: Candidate) =>
    bySchema.has(schema) ? bySchema.get(schema) !== identity : !identities.has(identity);
  if (before.some(isGone)) return true;
  // Connections have not recorded for which search_path they compiled a type that used to agree.
  const structures = new Set(before.map(({ structure }) => structure));
  return isAmbiguous && after.some(({ structure }) => !structures.has(structure));
}

/** A migration may create a function, which compiles it, and alter the type before the next read. */
function isNewerThanUser(
  candidates: readonly Candidate[],
  users: readonly FunctionGroup[],
): boolean {
  return users.some((user) => {
    const own = candidates.filter(({ schema }) => user.schemas.includes(schema));
    // Copies for several tenants are created one after the other.
    const isNewer = ({ position }: Candidate) => isAfter(position, user.position);
    return own.length > 0 ? own.every(isNewer) : candidates.some(isNewer);
  });
}

/** Transaction IDs wrap around at 32 bits. */
const isAfter = (a: Position, b: Position): boolean => ((a[0] - b[0]) | 0 || a[1] - b[1]) > 0;

/** The functions in which the name has different types for different values of search_path. */
function ambiguousUsers(
  { declarations, candidates }: CompiledDependencies,
  key: string,
): readonly FunctionGroup[] {
  const found = candidates.get(key) ?? [];
  if (found.every(({ structure }) => structure === found[0]?.structure)) return [];
  // A schema with its own copy of the function does not use that of another.
  return (declarations.types.get(key)?.users ?? []).filter((user) => {
    const schemas = new Set(user.schemas);
    return !user.setsSearchPath && found.some(({ schema }) => !schemas.has(schema));
  });
}

const isAmbiguous = (dependencies: CompiledDependencies, key: string): boolean =>
  ambiguousUsers(dependencies, key).length > 0;

const KEYS_MAX = 10_000;

/** The variables whose types depend on the search_path of a function's first call. */
export class AmbiguousTypes {
  readonly functions: readonly FunctionGroup[];
  /** For each name, the structure in each schema. */
  readonly #structures: readonly ReadonlyMap<string, string>[];
  readonly #keys = new Map<string, string | undefined>();
  /** What reaches the functions; undefined if the model lacks one. */
  readonly #callersIn = derived(({ graph }) => {
    const oids = this.functions.flatMap((each) => each.oids);
    const known = new Set(graph.functions.map(({ oid }) => oid));
    const nodes = oids.map((oid) => `function:${oid}` as const);
    return {
      effects: oids.every((oid) => known.has(oid)) ? effectsOfChanges(graph, nodes) : undefined,
    };
  });

  /** Undefined if there are none. */
  static of(dependencies: CompiledDependencies): AmbiguousTypes | undefined {
    const keys = [...dependencies.candidates.keys()].filter((key) =>
      isAmbiguous(dependencies, key),
    );
    return keys.length === 0 ? undefined : new AmbiguousTypes(dependencies, keys.sort());
  }

  private constructor(dependencies: CompiledDependencies, keys: readonly string[]) {
    this.functions = [...new Set(keys.flatMap((key) => ambiguousUsers(dependencies, key)))];
    this.#structures = keys.map(
      (key) =>
        new Map(dependencies.candidates.get(key)?.map((each) => [each.schema, each.structure])),
    );
  }

  /** Whether the statement may run one of the functions. */
  mayReach(model: DatabaseModel | undefined, analysis: StatementAnalysis): boolean {
    if (!usesCatalog(analysis)) return false;
    const effects = model && this.#callersIn(model).effects;
    return !effects || isDoBlock(analysis) || effectOfStatement(effects, analysis) !== undefined;
  }

  /** Equal for sessions that get the same types. `searchPath` is undefined for the default. */
  keyOf(searchPath: string | undefined, role: string): string {
    const resolved = searchPath === undefined ? undefined : this.#resolve(searchPath);
    return resolved ?? JSON.stringify([searchPath, role]);
  }

  /** Undefined if it depends on the role. */
  #resolve(searchPath: string): string | undefined {
    if (this.#keys.has(searchPath)) return this.#keys.get(searchPath);
    const tokens = new CodeTokens(searchPath);
    const schemas = Array.from({ length: tokens.length }, (_, at) => tokens.name(at) ?? "");
    const key = searchPath.includes("$user")
      ? undefined
      : this.#structures
          .map((each) => each.get(schemas.find((name) => each.has(name)) ?? ""))
          .join();
    if (this.#keys.size >= KEYS_MAX) this.#keys.clear();
    this.#keys.set(searchPath, key);
    return key;
  }
}
