/** PGPOOL EXPLAIN ROUTE: where a statement would be routed and why, one row per target node. */

import { type ProxyReason, REASON_TEXTS, type RouteReason } from "../view/route_reasons.ts";
import { type Column, type Table, type TextType, tableOf } from "./table.ts";

/** The explanation of one routing decision. */
export type RouteExplanation = {
  /** The statement class, in SQL terms. */
  readonly class: string;
  /** Where this class of statement may be routed. */
  readonly allowedTarget: "primary" | "either" | "both" | "pgpool";
  readonly why: RouteReason | ProxyReason;
  /** The deciding setting or condition. Empty if the reason is self-explanatory. */
  readonly rule: string;
  /** Catalog lookups of tables and functions, with their results. */
  readonly lookedUp: readonly string[];
};

/** A node that would receive the statement. There is none when pgpool handles it internally. */
type RouteTarget = {
  readonly node: number;
  readonly role: string;
  /** Sent before the statement. */
  readonly precedingSql: string | undefined;
};

type Row = { readonly target: RouteTarget | undefined; readonly why: RouteExplanation };

const columns: readonly Column<Row>[] = [
  ["node_id", ({ target }) => target?.node ?? ""],
  ["role", ({ target }) => target?.role ?? "pgpool"],
  ["class", ({ why }) => why.class],
  ["may_go_to", ({ why }) => why.allowedTarget],
  ["reason", ({ why }) => why.why],
  ["rule", ({ why }) => why.rule],
  ["looked_up", ({ why }) => why.lookedUp.join("\n")],
  ["explanation", explanationOf],
];

export const ROUTE_COLUMNS: readonly string[] = columns.map(([name]) => name);

/** Declared as `text` for drivers that need column types. */
export const ROUTE_TYPE: TextType = { typeId: 25, formats: [] };

/** A row for each target, or one when there is none. */
export function routeTable(why: RouteExplanation, targets: readonly RouteTarget[]): Table {
  const all: readonly (RouteTarget | undefined)[] = targets.length === 0 ? [undefined] : targets;
  return tableOf(
    columns,
    all.map((target) => ({ target, why })),
  );
}

function explanationOf({ target, why }: Row): string {
  let text = REASON_TEXTS[why.why];
  if (target?.precedingSql !== undefined) text += ` Sent before it: ${target.precedingSql}`;

  return text;
}
