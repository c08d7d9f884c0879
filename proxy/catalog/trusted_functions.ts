/**
 * The functions of extensions that are known to leave no session state and write no table. IMMUTABLE
 * alone is not trusted, because PostgreSQL does not enforce it.
 */

/** As in pg_proc: immutable, stable or volatile. */
export type Volatility = "i" | "s" | "v";

export type Trust =
  /** The result depends only on the arguments. */
  | "pure"
  /** It accesses no table, but the result may be random or depend on settings. */
  | "table_free"
  /** It may read tables. */
  | "read_only";

type Declared = {
  readonly name: string;
  readonly extension: string | null;
  readonly volatility: Volatility;
  readonly isCompiled: boolean;
  readonly isSecurityDefiner: boolean;
};

/** Their IMMUTABLE functions are pure in any language. */
const immutableExtensions = [
  "citext",
  "earthdistance",
  "postgis",
  "postgis_raster",
  "postgis_sfcgal",
];

/** Their C functions are table-free with any volatility, except set_limit(), which changes a setting. */
const tableFreeExtensions = [
  ...["hstore", "insert_username", "ltree", "moddatetime", "pg_trgm", "pgcrypto", "tcn"],
  ...["pg_uuidv7", "unaccent", "uuid-ossp"],
];

export const isTableFree = (name: string, extension: string | null): boolean =>
  tableFreeExtensions.includes(extension ?? "") && name !== "set_limit";

/** The ordinary functions of PostGIS that are not IMMUTABLE. Many are VOLATILE only by default. */
const postgisFunctions = new Map(
  Object.entries<readonly (readonly [RegExp, Trust])[]>({
    postgis: [
      [/^(?:pgis_\w+fn|st_symmetricdifference)$/, "pure"],
      [/^st_(?:asgeojson|clusterkmeans|generatepoints)$/, "table_free"],
      [/^(?:find_srid|st_estimatedextent)$/, "read_only"],
    ],
    postgis_raster: [
      [/^st_(?:intersection|rotation|setbandnodatavalue|setvalue|summary)$/, "table_free"],
    ],
    postgis_topology: [
      [
        /^(?:equals|geometry|geometrytype|intersects|st_(?:geometrytype|simplify|srid))$/,
        "read_only",
      ],
    ],
  }),
);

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

/** Also corrects the volatility, which decides whether a standby may run the function. */
export function trustOf(declared: Declared): {
  readonly trust: Trust | undefined;
  readonly volatility: Volatility;
} {
  const { name, volatility, isCompiled } = declared;
  const extension = declared.extension ?? "";
  if (declared.isSecurityDefiner) return { trust: undefined, volatility };
  if (volatility === "i" && (isCompiled || immutableExtensions.includes(extension)))
    return { trust: "pure", volatility };
  const [, trust] = postgisFunctions.get(extension)?.find(([names]) => names.test(name)) ?? [];
  if (trust !== undefined) return { trust, volatility: trust === "pure" ? "i" : "s" };
  return {
    trust: isCompiled && isTableFree(name, extension) ? "table_free" : undefined,
    volatility,
  };
}
