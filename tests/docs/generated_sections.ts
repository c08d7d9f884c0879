/**
 * Generates parts of the manual from the source, so that they are always current. Each part is
 * between two comments on its page. `npm run docs` writes them, and generated_sections.test.ts
 * fails when one is outdated.
 */

import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import { prepareOutcomes } from "../../core/base/prepare_outcomes.ts";
import { MODE_SWITCHES, RENAMED } from "../../core/config/legacy.ts";
import type { NumberParam, ParamDef, Unit } from "../../core/config/parameters/param.ts";
import { chapters, type ParamName } from "../../core/config/parameters/params.ts";
import { defaultText } from "../../core/config/sample.ts";
import { isUnimplemented } from "../../core/config/unimplemented.ts";
import { isolationReasons } from "../../core/reports/isolation/reasons.ts";
import { executeAdmin, type PoolShowName } from "../../core/reports/show/response.ts";
import { REASON_TEXTS } from "../../core/reports/view/route_reasons.ts";

import { type Endpoints, endpointsByMethod } from "../../pcp/http/schema.ts";
import { ENTRY_ACTIONS } from "../../watchdog/election/election_step.ts";
import { TRANSITIONS, type TransitionRow } from "../../watchdog/election/transitions.ts";
import { MEMBER_TRANSITIONS } from "../../watchdog/etcd/step.ts";
import type { StateName } from "../../watchdog/protocol/states.ts";
import { view } from "../core/reports/views.ts";
import { commandReference } from "./command_reference.ts";
import { code, table } from "./markdown.ts";
import { sampleMetrics } from "./sample_metrics.ts";

const root = join(import.meta.dirname, "../..");

type Section = { readonly page: string; readonly name: string; readonly text: () => string };

export const sections: readonly Section[] = [
  { page: "docs/reference/parameters.md", name: "parameters", text: parameters },
  { page: "docs/reference/parameters.md", name: "old names", text: oldNames },
  { page: "docs/reference/http_api.md", name: "api", text: api },
  { page: "docs/reference/diagnostics.md", name: "reasons", text: reasons },
  { page: "docs/reference/commands.md", name: "commands", text: commandReference },
  { page: "docs/reference/show.md", name: "show", text: showCommands },
  { page: "docs/reference/diagnostics.md", name: "isolation reasons", text: isolationCauses },
  { page: "docs/reference/diagnostics.md", name: "prepare reasons", text: prepareReasons },
  { page: "docs/reference/metrics.md", name: "metrics", text: metrics },
  { page: "docs/reference/metrics.md", name: "exporter metrics", text: exporterMetrics },
  { page: "docs/developing/watchdog.md", name: "states", text: () => states(TRANSITIONS) },
  {
    page: "docs/developing/watchdog.md",
    name: "states in etcd",
    text: () => states(MEMBER_TRANSITIONS),
  },
];

/** The current page, and the page with a new section. */
export function regenerated({ page, name, text }: Section): {
  readonly actual: string;
  readonly expected: string;
} {
  const actual = readFileSync(join(root, page), "utf8");
  const [begin, end] = [`<!-- begin: ${name}, made by npm run docs -->`, `<!-- end: ${name} -->`];
  const from = actual.indexOf(begin);
  const to = actual.indexOf(end);
  if (from < 0 || to < from) throw new Error(`${page} has no markers for "${name}"`);
  return {
    actual,
    expected: `${actual.slice(0, from)}${begin}\n\n${text().trimEnd()}\n\n${actual.slice(to)}`,
  };
}

function parameters(): string {
  const tables = chapters.map(({ title, rows }) => {
    const lines = Object.entries<ParamDef>(rows).map(([name, row]) =>
      parameter(name as ParamName, row),
    );
    return `## ${title}\n\n${table(["parameter", "default", "values", "context", "description"], lines)}\n`;
  });
  return tables.join("\n");
}

function parameter(name: ParamName, row: ParamDef): readonly string[] {
  const numbered = row.perNode === undefined ? "" : `\`${name}N\``;
  const names = row.perNode === undefined || row.indexFree === true ? [`\`${name}\``] : [];
  const isOurs = row.since?.startsWith("0.") === true;
  return [
    [...names, ...(numbered === "" ? [] : [numbered])].join(", ") + (isOurs ? "†" : ""),
    ["", "''"].includes(defaultText(row)) ? "" : `\`${defaultText(row)}\``,
    valuesOf(row),
    row.context,
    `${row.brief}.${isUnimplemented(name) ? " Has no effect yet." : ""}`,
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
      return (row.listed ?? row.values).map((value) => value || "empty").join(", ");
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
  const plain = row.regex === true ? "patterns" : "list";
  const items = row.values === undefined ? plain : `list of ${row.values.join(", ")}`;
  return row.separator === "," ? items : `${items}, separated by ${code(row.separator)}`;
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
  return table(["reason", "explanation"], rows);
}

function prepareReasons(): string {
  const { prepared: _, ...texts } = prepareOutcomes;
  const rows = Object.entries(texts).map(([reason, text]) => [code(reason), text]);
  return table(["reason", "explanation"], rows);
}

const SHOW_DESCRIPTIONS: Readonly<Record<PoolShowName, string>> = {
  pool_nodes: "Node status, role and replication delay",
  pool_server_pools:
    "Pools in transaction and statement pooling, or session pooling with pool limits",
  pool_clients: "Clients in transaction and statement pooling, or session pooling with pool limits",
  pool_processes: "Client slots, then clients that hold a pooled connection",
  pool_pools: "Server connections of each client slot (session pooling)",
  pool_backend_stats: "Statements and errors per node",
  pool_route_stats: "Statements per node and [route reason](diagnostics.md#route-reasons)",
  pool_statements: "[Statement statistics](../monitoring.md#statement-statistics), by total time",
  pool_isolation: "[Isolation work](diagnostics.md#isolation-work) per pool",
  pool_isolation_causes: "Isolation work per function, trigger or statement",
  pool_holders: "[Who held the connections](diagnostics.md#pool-holders) of full pools",
  pool_locks: "[The head of each lock chain](diagnostics.md#lock-waits)",
  pool_workload: "A JSON summary for `pgpool doctor`; its format may change",
  pool_health_check_stats: "Health check results",
  pool_cache: "Query cache hits and size",
  pool_cache_stats: "Query cache insertions, evictions and invalidations",
  pool_login_delays: "Logins delayed after authentication failures",
  pool_status: "Current configuration",
  pool_version: "Version",
};

function showCommands(): string {
  const rows = Object.entries(SHOW_DESCRIPTIONS).map(([name, description]) => {
    const response = executeAdmin({ kind: "pool_show", name: name as PoolShowName }, view);
    if (response.kind !== "table") throw new Error(`SHOW ${name} did not return a table`);
    return [code(`SHOW ${name}`), description, response.table.columns.map(code).join(", ")];
  });
  return table(["command", "description", "columns"], rows);
}

function isolationCauses(): string {
  const rows = Object.entries(isolationReasons).map(([reason, { description, fix }]) => {
    return [code(reason), description, fix];
  });
  return table(["reason", "the function or statement", "fix"], rows);
}

type Metric = (typeof sampleMetrics)[number];

const isExporterMetric = ({ name }: Metric): boolean => name.startsWith("pgpool2_");

const labelsOf = ({ samples }: Metric): string =>
  Object.keys(samples[0]?.labels ?? {})
    .map(code)
    .join(", ");

function metrics(): string {
  const rows = sampleMetrics
    .filter((metric) => !isExporterMetric(metric))
    .map((metric) => [code(metric.name), metric.type, labelsOf(metric), metric.help]);
  return table(["metric", "type", "labels", "description"], rows);
}

/** One row for each source, such as a SHOW command, and set of labels. */
function exporterMetrics(): string {
  const groups = Map.groupBy(
    sampleMetrics.filter(isExporterMetric),
    (metric) => `${/^pgpool2_(pool_)?[a-z]+/.exec(metric.name)?.[0]} ${labelsOf(metric)}`,
  );
  const rows = [...groups.values()].map((group) => [
    group.map(({ name }) => code(name)).join(", "),
    group[0] === undefined ? "" : labelsOf(group[0]),
  ]);
  return table(["metrics", "labels"], rows);
}

/** The entry actions of a state are effects of each transition to it. */
function states(rows: readonly TransitionRow<StateName>[]): string {
  const effects = ([state, , next, response]: TransitionRow<StateName>) => {
    const requested =
      next === "stays" || rows !== TRANSITIONS ? undefined : ENTRY_ACTIONS[next]?.request;
    return [
      ...(response === undefined ? [] : [`respond ${response.toUpperCase()}`]),
      ...(state === "LEADER" && next !== "stays" ? ["release the virtual IP"] : []),
      ...(next === "LEADER" && rows !== TRANSITIONS ? ["acquire the virtual IP"] : []),
      ...(requested === undefined
        ? []
        : [`send ${requested.message.replaceAll("_", " ").toUpperCase()}`]),
    ].join(", ");
  };
  const lines = rows.map((row) => [row[0], row[1], row[2], effects(row)]);
  return table(["state", "event", "next state", "effects"], lines);
}

function api(): string {
  const rows = Object.entries<Endpoints>(endpointsByMethod).flatMap(([method, endpoints]) =>
    Object.entries(endpoints).map(([name, { brief, input }]) => [
      `\`${method} /api/${name}\``,
      input === undefined ? "" : fieldsOf(input),
      brief,
    ]),
  );
  return table(["request", "arguments", "description"], rows);
}

/** Optional fields are in brackets. */
function fieldsOf(input: z.ZodType): string {
  const { properties = {}, required = [] } = z.toJSONSchema(input, { io: "input" });
  const names = Object.keys(properties);
  return names.map((name) => (required.includes(name) ? name : `[${name}]`)).join(", ");
}

if (import.meta.main) {
  for (const section of sections) {
    const { actual, expected } = regenerated(section);
    if (actual !== expected) writeFileSync(join(root, section.page), expected);
  }
}
