/**
 * Types of the parameter definitions in params_*.ts, which drive loading, SHOW, reload, the sample
 * file and the manual.
 */

/** When a change takes effect: on restart, on reload, or also through PGPOOL SET. */
export type Context = "restart" | "reload" | "session";

/** The kind of index in `name0`, `name1`, … */
export type IndexKind = "backend" | "watchdog" | "heartbeat";

/** The base unit, also assumed for a number without a unit. */
export type Unit = "B" | "kB" | "ms" | "s" | "min";

type Common = {
  readonly context: Context;
  /** One line for the sample file and SHOW. */
  readonly brief: string;
  /**
   * The first version of Pgpool-II with the parameter, when later than 4.1. `0.1` and up are versions of
   * pgpool.
   */
  readonly since?: string;
  /** Shown as `*****`. */
  readonly secret?: true;
  readonly perNode?: IndexKind;
  /** The parameter may also be set without an index, as the default for all nodes. */
  readonly indexFree?: true;
};

type BoolParam = Common & { readonly type: "bool"; readonly initial: boolean };
/** In Pgpool-II a `long` can be as large as 2^63-1. Here values above 2^53-1 are refused. */
export type NumberParam = Common & {
  readonly type: "int" | "long" | "real";
  readonly initial: number;
  readonly min: number;
  /** Defaults to the maximum of a C `int` or `long`. */
  readonly max?: number;
  readonly unit?: Unit;
  /** 0 is written and shown as `auto`. */
  readonly auto?: true;
  /** The value is octal in the file. */
  readonly written?: "octal";
  /** PGPOOL SHOW prints four octal digits. */
  readonly shown?: "octal";
};
type StringParam = Common & { readonly type: "string"; readonly initial: string };
export type EnumParam = Common & {
  readonly type: "enum";
  readonly initial: string;
  readonly values: readonly string[];
  /** The values in error hints and in the sample file, when these are not `values`. */
  readonly listed?: readonly string[];
  /** Other spellings of values. */
  readonly aliases?: { readonly [spelling: string]: string };
};
/** Items are trimmed, and empty items are dropped. */
export type ListParam = Common & {
  readonly type: "list";
  readonly initial: string;
  readonly separator: "," | ";";
  /** Items are case-insensitive POSIX regular expressions, anchored at both ends. */
  readonly regex?: true;
  /** The only items allowed. */
  readonly values?: readonly string[];
};

export type ParamDef = BoolParam | NumberParam | StringParam | EnumParam | ListParam;
export type ParamDefs = { readonly [name: string]: ParamDef };

/** Any parameter value. */
export type Value = boolean | number | string | readonly string[];

/** The value type of a parameter definition. */
export type ValueOf<R extends ParamDef> = R extends BoolParam
  ? boolean
  : R extends NumberParam
    ? number
    : R extends { readonly type: "enum"; readonly values: readonly (infer V)[] }
      ? V
      : R extends { readonly type: "list"; readonly values: readonly (infer V)[] }
        ? readonly V[]
        : R extends ListParam
          ? readonly string[]
          : string;

export const INT_MAX = 2_147_483_647;

/** Highest index of `name0`, `name1`, … */
export const INDEX_MAX: { readonly [K in IndexKind]: number } = {
  backend: 127,
  watchdog: 127,
  heartbeat: 255,
};
