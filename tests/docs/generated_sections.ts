/**
 * Generates parts of the manual from the source, so that they are always current. Each part is
 * between two comments on its page. `npm run docs` writes them, and generated_sections.test.ts
 * fails when one is outdated.
 */
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import { MODE_SWITCHES, RENAMED } from "../../core/config/legacy.ts";
import type { NumberParam, ParamDef, Unit } from "../../core/config/parameters/param.ts";
import { chapters, type ParamName } from "../../core/config/parameters/params.ts";
import { defaultText } from "../../core/config/sample.ts";
import { isUnimplemented } from "../../core/config/unimplemented.ts";
import { REASON_TEXTS } from "../../core/routing/reasons.ts";

import { actions, getEndpoints, sessionsQuery } from "../../pcp/http/schema.ts";
import { ENTRY_ACTIONS } from "../../watchdog/election/election_step.ts";
import { TRANSITIONS, type TransitionRow } from "../../watchdog/election/transitions.ts";
import { MEMBER_TRANSITIONS } from "../../watchdog/etcd/step.ts";
import type { StateName } from "../../watchdog/protocol/states.ts";

const root = join(import.meta.dirname, "../..");

type Section = { readonly page: string; readonly name: string; readonly text: () => string };

export const sections: readonly Section[] = [
  { page: "docs/parameters.md", name: "parameters", text: parameters },
  { page: "docs/parameters.md", name: "old names", text: oldNames },
  { page: "docs/http.md", name: "api", text: api },
  { page: "docs/routing.md", name: "reasons", text: reasons },
  { page: "docs/developing/watchdog.md", name: "states", text: () => states(TRANSITIONS) },
  {
    page: "docs/developing/watchdog.md",
    name: "states in etcd",
    text: () => states(MEMBER_TRANSITIONS),
  },
];

/** The current page, and the page with a new section. */
export function regenerated({ page, name, text }: Section): {
  readonly is: string;
  readonly ought: string;
} {
  const is = readFileSync(join(root, page), "utf8");
  const [begin, end] = [`<!-- begin: ${name}, made by npm run docs -->`, `<!-- end: ${name} -->`];
  const from = is.indexOf(begin);
  const to = is.indexOf(end);
  if (from < 0 || to < from) throw new Error(`${page} has no place for "${name}"`);
  return { is, ought: `${is.slice(0, from)}${begin}\n\n${text().trimEnd()}\n\n${is.slice(to)}` };
}

function parameters(): string {
  const tables = chapters.map(({ title, rows }) => {
    const lines = Object.entries<ParamDef>(rows).map(([name, row]) =>
      parameter(name as ParamName, row),
    );
    return `## ${title}\n\n${table(["parameter", "default", "values", "changes at", ""], lines)}\n`;
  });
  return tables.join("\n");
}

function parameter(name: ParamName, row: ParamDef): readonly string[] {
  const numbered = row.perNode === undefined ? "" : `\`${name}N\``;
  const names = row.perNode === undefined || row.indexFree === true ? [`\`${name}\``] : [];
  const warnings = [
    ...(row.since?.startsWith("0.") ? ["Not in Pgpool-II."] : []),
    ...(isUnimplemented(name) ? ["Has no effect yet."] : []),
  ];
  return [
    [...names, ...(numbered === "" ? [] : [numbered])].join(", "),
    defaultText(row) === "''" ? "" : `\`${defaultText(row)}\``,
    valuesOf(row),
    row.context,
    [`${row.brief}.`, ...warnings].join(" "),
  ];
}

function valuesOf(row: ParamDef): string {
  switch (row.type) {
    case "bool":
      return "on, off";
    case "int":
    case "long":
    case "real":
      return row.unit === undefined ? rangeOf(row) : quantityOf(row.unit);
    case "enum":
      return (row.listed ?? row.values).join(", ");
    case "list":
      return listOf(row);
    case "string":
      return "";
  }
}

const quantityOf = (unit: Unit): string =>
  unit === "B" || unit === "kB" ? `size (${unit})` : `time (${unit})`;

function rangeOf({ min, max, written }: NumberParam): string {
  if (written === "octal") return "octal";
  return max === undefined ? `from ${min}` : `${min} to ${max}`;
}

function listOf(row: Extract<ParamDef, { readonly type: "list" }>): string {
  const items = row.values?.join(", ") ?? (row.regex === true ? "patterns" : "list");
  return `${items}, separated by \`${row.separator}\``;
}

function oldNames(): string {
  const renamed = Object.entries(RENAMED).map(([old, { to, since }]) => [
    `\`${old}\``,
    `\`${to}\``,
    since,
  ]);
  const switches = MODE_SWITCHES.map((name) => [`\`${name}\``, "`backend_clustering_mode`", "4.2"]);
  return table(["old name", "name", "since Pgpool-II"], [...renamed, ...switches]);
}

function reasons(): string {
  const rows = Object.entries(REASON_TEXTS).map(([word, sentence]) => [`\`${word}\``, sentence]);
  return table(["reason", ""], rows);
}

/** The entry actions of a state are effects of each transition to it. */
function states(rows: readonly TransitionRow<StateName>[]): string {
  const effects = ([state, , next, response]: TransitionRow<StateName>) => {
    const requested =
      next === "stays" || rows !== TRANSITIONS ? undefined : ENTRY_ACTIONS[next]?.request;
    return [
      ...(response === undefined ? [] : [`answers ${response.toUpperCase()}`]),
      ...(state === "LEADER" && next !== "stays" ? ["gives up the virtual address"] : []),
      ...(next === "LEADER" && rows !== TRANSITIONS ? ["brings up the virtual address"] : []),
      ...(requested === undefined
        ? []
        : [`says ${requested.message.replaceAll("_", " ").toUpperCase()}`]),
    ].join(", ");
  };
  const lines = rows.map((row) => [row[0], row[1], row[2], effects(row)]);
  return table(["state", "event", "next state", "effects"], lines);
}

function api(): string {
  const rows = (verb: string, all: { readonly [name: string]: Described }) =>
    Object.entries(all).map(([name, { brief, input }]) => [
      `\`${verb} /api/${name}\``,
      fieldsOf(input),
      `${brief}`,
    ]);
  const screen = {
    overview: { brief: "one screen: servers, clients, times, events", input: z.strictObject({}) },
    sessions: { brief: "clients, with what they run and where", input: sessionsQuery },
  };
  const all = [...rows("GET", { ...screen, ...getEndpoints }), ...rows("POST", actions)];
  return table(["request", "with", ""], all);
}

type Described = { readonly brief: string; readonly input: z.ZodType };

/** Optional ones stand in brackets. */
function fieldsOf(input: z.ZodType): string {
  const { properties = {}, required = [] } = z.toJSONSchema(input, { io: "input" });
  const names = Object.keys(properties);
  return names.map((name) => (required.includes(name) ? name : `[${name}]`)).join(", ");
}

function table(head: readonly string[], rows: readonly (readonly string[])[]): string {
  const line = (cells: readonly string[]) =>
    `| ${cells.map((cell) => cell.replaceAll("|", "\\|")).join(" | ")} |`;
  return [line(head), `|${"---|".repeat(head.length)}`, ...rows.map(line)].join("\n");
}

if (import.meta.main) {
  for (const section of sections) {
    const { is, ought } = regenerated(section);
    if (is !== ought) writeFileSync(join(root, section.page), ought);
  }
}
