/** Decides from `CompiledDependencies` whether a server process may have outdated or foreign types. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { CodeTokens } from "../../core/sql/syntax/code_tokens.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { effectsOfChanges } from "./code_effects.ts";
import type {
  Candidate,
  CompiledDependencies,
  FunctionGroup,
  Position,
} from "./compiled_dependencies.ts";
import { type DatabaseModel, derived } from "./database_model.ts";
import { effectOfStatement } from "./statement_reach.ts";

/** Why connections that were open at `before` must be replaced; undefined if they need not be. */
export function causeOfReplacement(
  before: CompiledDependencies,
  after: CompiledDependencies,
): string | undefined {
  if (before.extensions.some((each) => !after.extensions.includes(each)))
    return "An extension was updated or dropped.";
  if (
    !new Set(before.collations).isSubsetOf(new Set(after.collations)) &&
    before.declarations.hasFunctions
  )
    return "A collation was dropped.";
  for (const [key, { type, users }] of after.declarations.types) {
    const now = after.candidates.get(key) ?? [];
    const old = before.declarations.types.get(key);
    const isOutdated = old
      ? hasChanged(before.candidates.get(key) ?? [], now, droppedSchemas(old.users, users))
      : isNewerThanUser(now, users);
    if (!isOutdated) continue;
    const name = [type.schema, type.name, type.column].filter(Boolean).join(".");
    return `The type of ${name} has changed, and function ${users[0]?.label} declares a variable with it.`;
  }
  return undefined;
}

const schemasOf = (users: readonly FunctionGroup[]): Set<string> =>
  new Set(users.flatMap(({ schemas }) => schemas));

/** The schemas that no longer have such a function. */
function droppedSchemas(
  before: readonly FunctionGroup[],
  after: readonly FunctionGroup[],
): ReadonlySet<string> {
  return before === after ? new Set() : schemasOf(before).difference(schemasOf(after));
}

/** Adding a tenant's schema is not a change, nor is dropping one with its copy of the function. */
function hasChanged(
  before: readonly Candidate[],
  after: readonly Candidate[],
  dropped: ReadonlySet<string>,
): boolean {
  const bySchema = new Map(after.map(({ schema, identity }) => [schema, identity]));
  const identities = new Set(bySchema.values());
  return before.some(({ schema, identity }) =>
    bySchema.has(schema)
      ? bySchema.get(schema) !== identity
      : !identities.has(identity) && !dropped.has(schema),
  );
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

/** A declared name that a search_path can resolve to another type than in the function's own schema. */
type AmbiguousName = {
  readonly users: readonly FunctionGroup[];
  /** The structure by schema; "" where it is the one that the functions expect. */
  readonly structures: ReadonlyMap<string, string>;
};

function ambiguousNameOf(
  candidates: readonly Candidate[],
  allUsers: readonly FunctionGroup[],
): AmbiguousName | undefined {
  if (candidates.every(({ structure }) => structure === candidates[0]?.structure)) return undefined;
  const users = allUsers.filter(({ setsSearchPath }) => !setsSearchPath);
  // A schema with its own copy of the function does not use that of another.
  const schemas = schemasOf(allUsers);
  const own = new Set(
    candidates.filter(({ schema }) => schemas.has(schema)).map(({ structure }) => structure),
  );
  if (users.length === 0 || candidates.every(({ structure }) => own.has(structure)))
    return undefined;
  const structures = new Map(
    candidates.map(({ schema, structure }) => [schema, own.has(structure) ? "" : structure]),
  );
  return { users, structures };
}

const KEYS_MAX = 10_000;

/** The variables whose types depend on the search_path of a function's first call. */
export class AmbiguousTypes {
  readonly #names: readonly AmbiguousName[];
  readonly #keys = new GenerationalCache<string>({ countMax: KEYS_MAX });
  readonly #callersIn = derived(({ graph }) => {
    const oids = new Set(this.#names.flatMap(({ users }) => users.flatMap(({ oids }) => oids)));
    return effectsOfChanges(
      graph,
      [...oids].map((oid) => `function:${oid}` as const),
    );
  });

  /** Undefined if there are none. */
  static of({ candidates, declarations }: CompiledDependencies): AmbiguousTypes | undefined {
    const names = [...candidates].flatMap(
      ([key, found]) => ambiguousNameOf(found, declarations.types.get(key)?.users ?? []) ?? [],
    );
    return names.length === 0 ? undefined : new AmbiguousTypes(names);
  }

  private constructor(names: readonly AmbiguousName[]) {
    this.#names = names;
  }

  /** Whether the statement may run one of the functions. Until the first scan, any call counts. */
  mayReach(model: DatabaseModel | undefined, analysis: StatementAnalysis): boolean {
    if (model === undefined) return analysis.userFunctions.length > 0;
    return effectOfStatement(this.#callersIn(model), analysis) !== undefined;
  }

  /** Equal for paths that yield the same types. */
  keyOf(searchPath: string): string {
    let key = this.#keys.get(searchPath);
    if (key === undefined) {
      const tokens = new CodeTokens(searchPath);
      const schemas = Array.from({ length: tokens.length }, (_, at) => tokens.name(at) ?? "");
      key = this.#names
        .map(({ structures }) => structures.get(schemas.find((each) => structures.has(each)) ?? ""))
        .join();
      this.#keys.set(searchPath, key);
    }
    return key;
  }
}
