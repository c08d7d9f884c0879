/**
 * Functions that are known to access no table and change no setting. IMMUTABLE alone is not trusted,
 * because PostgreSQL does not enforce it.
 */
import { type AnyFunction, type DatabaseModel, isStored } from "./database_model.ts";

/** Their IMMUTABLE functions are trusted in any language. */
const immutableExtensions = [
  "citext",
  "earthdistance",
  "postgis",
  "postgis_raster",
  "postgis_sfcgal",
];

/** Their C functions are trusted with any volatility. */
const tableFreeExtensions = [
  ...["hstore", "insert_username", "ltree", "moddatetime", "pg_trgm", "pgcrypto", "tcn"],
  ...["unaccent", "uuid-ossp"],
];

/** Built-in trigger functions, and functions that are common in triggers. */
export const tableFreeBuiltins = [
  ...[
    "suppress_redundant_updates_trigger",
    "tsvector_update_trigger",
    "tsvector_update_trigger_column",
  ],
  ...["current_database", "inet_client_addr", "inet_client_port", "setweight"],
  ...["statement_timestamp", "transaction_timestamp"],
];

/** IMMUTABLE functions of PostGIS read this table, so a write to it affects any result. */
export const SPATIAL_REF_SYS = "spatial_ref_sys";

/** Ignores the support functions of an aggregate. */
export function isTrustedImmutable(each: AnyFunction): boolean {
  if (each.volatility !== "i") return false;
  if (!isStored(each)) return true;
  const isTrusted = each.isCompiled || immutableExtensions.includes(each.extension ?? "");
  return isTrusted && !each.isSecurityDefiner;
}

export const supportFunctionsOf = (
  model: DatabaseModel,
  each: AnyFunction,
): readonly AnyFunction[] =>
  isStored(each) && each.isAggregate
    ? model.codeOfFunction(each).flatMap((code) => model.functionsOf(code))
    : [];

/** The result depends only on the arguments. */
export const isPure = (model: DatabaseModel, each: AnyFunction): boolean =>
  isTrustedImmutable(each) && supportFunctionsOf(model, each).every(isTrustedImmutable);

/**
 * The result may also be random or depend on settings. set_limit() of pg_trgm changes a setting, and
 * ST_AsGeoJSON() has a STABLE overload.
 */
export function isTableFree(model: DatabaseModel, each: AnyFunction): boolean {
  if (isPure(model, each)) return true;
  if (!isStored(each)) return tableFreeBuiltins.includes(each.name);
  const { name, extension, isCompiled } = each;
  if (!isCompiled || name === "set_limit") return false;
  return extension === "postgis"
    ? name === "st_asgeojson"
    : tableFreeExtensions.includes(extension ?? "");
}
