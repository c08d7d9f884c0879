/** Elements that several views use. */

import { type Child, h } from "./dom.ts";

/** A CSS class that sets a color. */
export type Tone = "accent" | "good" | "warn" | "bad" | "idle";

/** A stacked bar. It is decorative: its numbers are always shown beside it. */
export function meter(total: number, ...parts: readonly (readonly [Tone, number])[]): HTMLElement {
  const segments = parts.map(([tone, value]) => {
    const segment = h("span", { class: tone });
    // The content security policy forbids the style attribute, but allows the CSSOM.
    segment.style.width = `${total > 0 ? (100 * value) / total : 0}%`;
    return segment;
  });
  return h("div", { class: "meter", "aria-hidden": "true" }, ...segments);
}

export const badge = (tone: Tone, text: string): HTMLElement =>
  h("span", { class: `badge ${tone}` }, text);

export const note = (...children: readonly Child[]): HTMLElement =>
  h("div", { class: "note" }, ...children);

export const emptyState = (title: string, ...hint: readonly Child[]): HTMLElement =>
  h("div", { class: "empty" }, h("strong", {}, title), h("div", {}, ...hint));

export type Column<Row> = {
  readonly title: string;
  readonly kind?: "number" | "sql" | "wide" | "action";
  readonly cell: (row: Row) => Child | readonly Child[];
  readonly sort?: { readonly isActive: boolean; readonly select: () => void };
};

/** On a narrow screen, each row becomes a card whose cells show their `data-label`. */
export function table<Row>(columns: readonly Column<Row>[], rows: readonly Row[]): HTMLElement {
  const headers = columns.map(({ title, kind, sort }) =>
    h(
      "th",
      { scope: "col", class: kind, "aria-sort": sort?.isActive && "descending" },
      sort ? h("button", { type: "button", "data-key": title, click: sort.select }, title) : title,
    ),
  );
  const cellsOf = (row: Row) =>
    columns.map(({ title, kind, cell }) =>
      h("td", { class: kind, "data-label": title }, ...[cell(row)].flat()),
    );
  return h(
    "table",
    {},
    h("thead", {}, h("tr", {}, ...headers)),
    h("tbody", {}, ...rows.map((row) => h("tr", {}, ...cellsOf(row)))),
  );
}
