/** The result of analyzing code, while it is being collected. */
import type { FunctionName, RelationName } from "../../syntax/parse_tree.ts";
import { type Access, keyOfReference, type Reference } from "./references.ts";
import { keyOfState, type UntrackedState } from "./untracked_state.ts";

/** `likely`: the source shows the effect. `possible`: it cannot be ruled out. */
export type Likelihood = "no" | "possible" | "likely";

/**
 * What can vary in dynamic SQL. `names`: only table names, column names and quoted values.
 * `fragment`: a part of a statement, such as a condition or a function name. `statement`: anything.
 */
export type DynamicSql = "none" | "names" | "fragment" | "statement";

const dynamicSqlOrder: readonly DynamicSql[] = ["none", "names", "fragment", "statement"];

/** A setting's name in lowercase, or undefined if it is computed or stands for all settings. */
export type Setting = string | undefined;

export const mayBeCustom = (name: Setting): boolean => name?.includes(".") !== false;

/** Whether it is a valid custom name that is the same in any encoding. */
export const isPlainCustomName = (name: Setting): name is string =>
  /^[a-z_][\w$]*(?:\.[a-z_][\w$]*)+$/.test(name ?? "");

export class Findings {
  /** Changes a setting beyond the transaction. */
  sessionSetting: Likelihood = "no";
  /** Changes a setting locally that statements prepared in the transaction retain. */
  parserSetting: Likelihood = "no";
  /** Leaves other state, such as a temporary table, an advisory lock or LISTEN. */
  sessionObject: Likelihood = "no";
  /** The worst case. Unless it is `statement`, the other fields report only what is visible. */
  dynamicSql: DynamicSql = "none";

  /** Unqualified names. These sets may also contain keywords, columns and variables. */
  readonly calls = new Set<string>();
  readonly readTables = new Set<string>();
  readonly writtenTables = new Set<string>();
  /** The first word of each statement. */
  readonly commands = new Set<string>();
  /** As written, with their schemas. Keywords are not calls here. */
  readonly qualifiedCalls = new Map<string, FunctionName>();
  readonly qualifiedWrites = new Map<string, RelationName>();
  /** The same names as the first three sets, by `keyOfReference`. */
  readonly references = new Map<string, Reference>();
  /** The visible uses of a computed name, which can stand for any object. */
  readonly computedAccesses = new Set<Access>();
  /** Has ON CONFLICT DO UPDATE. */
  hasUpsert = false;
  /** PostgreSQL may know a table or function by another name than the reported one. */
  hasInexactName = false;
  /** Has `a.f`, which may be a call of `f(a)`. */
  selectsField = false;

  /** Includes `role` for current_user and the like. */
  readonly readSettings = new Set<Setting>();
  /** The custom settings among them for which it can tell an undefined one from an empty one. */
  readonly unguardedSettings = new Set<Setting>();
  /** Both local and session changes. */
  readonly changedSettings = new Set<Setting>();
  /** The changes that outlive the transaction. */
  readonly sessionSettings = new Set<Setting>();
  /** By `keyOfState`. */
  readonly untrackedState = new Map<string, UntrackedState>();
  /** May switch the session to another role. */
  setsRole = false;
  /** Has a string whose value as a date or time depends on settings or on the clock. */
  hasDateLiteral = false;
  /** Whether such a literal depends on the clock, as 'now' does. */
  hasRelativeTime = false;

  /** Creates a permanent object, or alters or drops any object. This leaves no session state. */
  runsDdl = false;
  /** Creates or alters a permanent object that determines what statements read or write. */
  definesObject = false;
  createsTrigger = false;
  createsTemporary = false;

  suspect(effect: "sessionSetting" | "parserSetting" | "sessionObject"): void {
    if (this[effect] === "no") this[effect] = "possible";
  }

  addUntracked(state: UntrackedState | undefined): void {
    if (state !== undefined) this.untrackedState.set(keyOfState(state), state);
  }

  addReference(reference: Reference): void {
    this.references.set(keyOfReference(reference), reference);
  }

  addDynamicSql(kind: DynamicSql): void {
    if (dynamicSqlOrder.indexOf(kind) > dynamicSqlOrder.indexOf(this.dynamicSql))
      this.dynamicSql = kind;
  }
}
