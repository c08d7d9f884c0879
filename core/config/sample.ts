/** Generates pgpool.conf.sample from the parameter definitions. */

import { formatWithUnit } from "./number.ts";
import type { NumberParam, ParamDef } from "./parameters/param.ts";
import { chapters } from "./parameters/params.ts";

/** Example values for parameters whose default is empty. */
const EXAMPLES: { readonly [name: string]: string } = {
  backend_hostname: "'localhost'",
  backend_port: "5432",
  backend_weight: "1",
  backend_data_directory: "'/var/lib/postgresql/data'",
  backend_application_name: "'server0'",
  wd_port: "9000",
  pgpool_port: "9999",
  wd_listen_port: "9000",
  heartbeat_hostname: "'localhost'",
  heartbeat_port: "9694",
};

const HEADER = `# pgpool.conf
#
# Each line has the form "name = value". Put values with spaces or punctuation in single quotes.
# Comments start with #. The commented-out settings show the defaults, or an example if there is
# no default. If a parameter is set twice, the last value is used.
#
# Size units are B, kB, MB, GB and TB; time units are us, ms, s, min, h and d. Each description
# gives the default unit.
#
# Per-node parameters end in the node ID, as in backend_hostname0 and backend_port0.
#
# Validate changes with "pgpool check" and apply them with "pgpool reload". Parameters marked
# "restart" require a restart. Clients can change those marked "session" with PGPOOL SET.

# Only the next two settings differ from the defaults.

# Standby reads see every acknowledged commit.
# Without it, reads can be stale, as in Pgpool-II.
read_consistency = global

# Reads with a leading comment are load balanced, except with /*NO LOAD BALANCE*/.
allow_sql_comments = on
`;

/** Leaves every parameter at its default except those in the header. */
export function sampleText(): string {
  const parts = chapters.map(({ title, rows }) => {
    const body = Object.entries(rows).map(([name, row]) => entry(name, row));
    return `\n# ${"-".repeat(title.length)}\n# ${title}\n# ${"-".repeat(title.length)}\n\n${body.join("\n")}`;
  });
  return HEADER + parts.join("");
}

function entry(name: string, row: ParamDef): string {
  const index = row.perNode !== undefined && row.indexFree !== true ? "0" : "";
  return `${describe(row)}\n#${name}${index} = ${EXAMPLES[name] ?? defaultText(row)}\n`;
}

const UNIT_NAMES = {
  B: "bytes",
  kB: "kilobytes",
  ms: "milliseconds",
  s: "seconds",
  min: "minutes",
};

function describe(row: ParamDef): string {
  const marks: string[] = [];
  if ("unit" in row && row.unit !== undefined) marks.push(UNIT_NAMES[row.unit]);
  if (row.indexFree === true) marks.push("also per node");
  if (row.context !== "reload") marks.push(row.context);
  const words = row.type === "enum" ? `\n#   ${(row.listed ?? row.values).join(", ")}` : "";
  return `# ${row.brief}${marks.length > 0 ? ` (${marks.join(", ")})` : ""}${words}`;
}

/** The default value, as written in a file. */
export function defaultText(row: ParamDef): string {
  switch (row.type) {
    case "bool":
      return row.initial ? "on" : "off";
    case "int":
    case "long":
    case "real":
      return numberText(row);
    case "enum":
      return row.initial;
    case "string":
    case "list":
      return `'${row.initial}'`;
  }
}

function numberText(row: NumberParam): string {
  if (row.written === "octal") return `0${row.initial.toString(8)}`;
  if (row.type === "real" && row.unit === undefined) return row.initial.toFixed(1);
  return row.unit === undefined ? String(row.initial) : formatWithUnit(row.initial, row.unit);
}
