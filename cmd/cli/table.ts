/** Formats rows as a psql-style table. */

/** No trailing newline. */
export function formatTable(table: {
  readonly columns: readonly string[];
  readonly rows: readonly (readonly (string | null)[])[];
}): string {
  const { columns, rows } = table;
  const widths = columns.map((name, at) =>
    Math.max(name.length, ...rows.map((row) => (row[at] ?? "").length)),
  );
  const head = columns.map((name, at) => center(name, widths[at] ?? 0));
  const line = (cells: readonly string[]): string => ` ${cells.join(" | ")}`.trimEnd();
  return [
    line(head),
    widths.map((width) => "-".repeat(width + 2)).join("+"),
    ...rows.map((row) => line(columns.map((_, at) => (row[at] ?? "").padEnd(widths[at] ?? 0)))),
  ].join("\n");
}

function center(text: string, width: number): string {
  return text.padStart(Math.floor((width + text.length) / 2)).padEnd(width);
}
