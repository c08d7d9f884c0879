/**
 * An immutable model of one database on one server: its relations, functions and their references.
 * Routing, the query cache and isolation derive their facts from it.
 */
import { isComparableName, type RelationName } from "../../core/sql/syntax/parse_tree.ts";
import { nameKey } from "./catalog_filters.ts";
import { type CatalogRead, PAUSE } from "./catalog_read.ts";
import { type CodeGraph, graphOf } from "./code_graph.ts";
import {
  type AttachedCode,
  type BuiltinFunction,
  type CatalogObjects,
  type Oid,
  type Relation,
  readObjects,
} from "./objects.ts";
import { readFunctions, type StoredFunction, type StoredFunctions } from "./stored_functions.ts";

export type AnyFunction = StoredFunction | BuiltinFunction;

export const isStored = (each: AnyFunction): each is StoredFunction => "language" in each;

/** `previous` spares loading the functions that have not changed. */
export function* readModel(previous?: DatabaseModel): CatalogRead<DatabaseModel> {
  const objects = yield* readObjects();
  const functions = yield* readFunctions(objects, previous?.functions ?? new Map());
  // Each step may take tens of milliseconds with a large schema.
  yield PAUSE;
  return new DatabaseModel(objects, functions);
}

/** Memoizes a pure function of the model. */
export function derived<Facts extends object>(
  derive: (model: DatabaseModel) => Facts,
): (model: DatabaseModel) => Facts {
  const cache = new WeakMap<DatabaseModel, Facts>();
  return (model) => {
    const facts = cache.get(model) ?? derive(model);
    cache.set(model, facts);
    return facts;
  };
}

type Name = Pick<RelationName, "schema" | "name">;

const none: readonly never[] = [];
const keyOf = ({ schema, name }: Name): string =>
  schema === undefined ? nameKey(name) : `${nameKey(schema)}\0${nameKey(name)}`;

/** Lists each object under its name, and under its qualified name, since thousands of schemas may have the name. */
function byName<Each extends { readonly name: string }>(
  objects: readonly Each[],
  schemaOf: (each: Each) => string | undefined,
): ReadonlyMap<string, readonly Each[]> {
  const groups = Map.groupBy(objects, ({ name }) => nameKey(name));
  const qualified = (each: Each) => keyOf({ schema: schemaOf(each) ?? "", name: each.name });
  for (const [key, group] of Map.groupBy(objects, qualified)) groups.set(key, group);
  return groups;
}

/** Names are matched without search_path, so that the model is valid for all sessions. */
export class DatabaseModel {
  readonly objects: CatalogObjects;
  readonly functions: StoredFunctions;
  readonly #functionsByOid: ReadonlyMap<Oid, StoredFunction>;
  readonly #functionsByName: ReadonlyMap<string, readonly StoredFunction[]>;
  readonly #relationsByName: ReadonlyMap<string, readonly Relation[]>;
  readonly #relationCode: ReadonlyMap<Oid, readonly AttachedCode[]>;
  readonly #functionCode: ReadonlyMap<Oid, readonly AttachedCode[]>;
  readonly #inheritance: ReadonlyMap<Oid, CatalogObjects["inheritance"]>;
  #graph: CodeGraph | undefined;

  constructor(objects: CatalogObjects, functions: StoredFunctions) {
    this.objects = objects;
    this.functions = functions;
    this.#functionsByOid = new Map([...functions.values()].map((each) => [each.oid, each]));
    this.#functionsByName = byName([...functions.values()], ({ namespace }) =>
      objects.schemas.get(namespace),
    );
    this.#relationsByName = byName([...objects.relations.values()], ({ schema }) => schema);
    const ownedBy = (kinds: RegExp) =>
      Map.groupBy(
        objects.attached.filter(({ kind }) => kinds.test(kind)),
        ({ owner }) => owner,
      );
    this.#relationCode = ownedBy(/view|policy|rule|trigger|default|constraint/);
    this.#functionCode = ownedBy(/body|aggregate/);
    this.#inheritance = Map.groupBy(objects.inheritance, ([parent]) => parent);
  }

  /** Whether it was read without pg_proc, and so has only relations. */
  get lacksCode(): boolean {
    return this.objects.builtins.byOid.size === 0;
  }

  get graph(): CodeGraph {
    this.#graph ??= graphOf(this, this.#functionsByOid);
    return this.#graph;
  }

  /** The relations that the name may refer to. */
  relationsNamed(name: Name): readonly Relation[] {
    const found = this.#relationsByName.get(keyOf(name)) ?? none;
    return found.filter(
      (each) => mayMatch(name.name, each.name) && mayMatch(name.schema, each.schema),
    );
  }

  /** All overloads that the name may refer to. */
  functionsNamed({ schema, name }: Name): readonly AnyFunction[] {
    const { schemas, builtins } = this.objects;
    const stored = (this.#functionsByName.get(keyOf({ schema, name })) ?? none).filter(
      (each) => mayMatch(name, each.name) && mayMatch(schema, schemas.get(each.namespace)),
    );
    const mayBeBuiltin = schema === undefined || isSystemSchema(schema);
    return mayBeBuiltin ? [...(builtins.byName.get(name) ?? none), ...stored] : stored;
  }

  functionsOf({ functions }: Pick<AttachedCode, "functions">): readonly AnyFunction[] {
    const { builtins } = this.objects;
    return functions.flatMap(
      (oid) => this.#functionsByOid.get(oid) ?? builtins.byOid.get(oid) ?? [],
    );
  }

  relationsOf({ relations }: Pick<AttachedCode, "relations">): readonly Relation[] {
    return relations.flatMap((oid) => this.objects.relations.get(oid) ?? []);
  }

  codeOfRelation({ oid }: Relation): readonly AttachedCode[] {
    return this.#relationCode.get(oid) ?? none;
  }

  codeOfFunction({ oid }: StoredFunction): readonly AttachedCode[] {
    return this.#functionCode.get(oid) ?? none;
  }

  /** The view definition and policies that a read evaluates. A materialized view has its own rows. */
  codeOfRead(relation: Relation): readonly AttachedCode[] {
    return this.codeOfRelation(relation).filter(({ kind }) =>
      kind === "view" ? relation.kind === "v" : kind === "select_policy" && relation.hasRowSecurity,
    );
  }

  /** These relations and all that a read of them reads, through views, policies and inheritance. */
  readBy(roots: readonly Relation[]): readonly Relation[] {
    const found = new Set(roots);
    // The loop includes relations that are added meanwhile.
    for (const relation of found) {
      const children = (this.#inheritance.get(relation.oid) ?? none).map(([, child]) => child);
      for (const code of [...this.codeOfRead(relation), { relations: children }])
        for (const each of this.relationsOf(code)) found.add(each);
    }
    return [...found];
  }
}

export const isSystemSchema = (schema: string): boolean =>
  schema === "pg_catalog" || schema === "information_schema";

const asciiPrefix = (name: string): string => name.slice(0, 63).replace(/[^ -~].*/s, "");

/** A name in another encoding may be any name that is not ASCII and begins with the same ASCII characters. */
function mayMatch(written: string | undefined, stored = ""): boolean {
  if (written === undefined || written === stored) return true;
  if (nameKey(written) !== nameKey(stored)) return false;
  // The server folds more letters, and truncates later, in an encoding with single bytes.
  if (written.toLowerCase() === stored.toLowerCase()) return true;
  const mayBeTruncated = Buffer.byteLength(written) > 60;
  if (!mayBeTruncated && isComparableName(written) && isComparableName(stored)) return false;
  return asciiPrefix(written) === asciiPrefix(stored);
}
