/**
 * Writes the Prometheus text format 0.0.4. Avoids intermediate allocations, since each scrape can
 * have thousands of lines.
 */

import type { Labels, Metric } from "./metric.ts";

export const metricsType = "text/plain; version=0.0.4; charset=utf-8";

export function metricsText(metrics: readonly Metric[]): string {
  let text = "";
  for (const { name, help, type, samples } of metrics) {
    text += `# HELP ${name} ${help}\n# TYPE ${name} ${type}\n`;
    for (const { labels, value, suffix = "" } of samples) {
      text += `${name}${suffix}${labelsText(labels)} ${valueText(value)}\n`;
    }
  }
  return text;
}

function labelsText(labels: Labels): string {
  let text = "";
  for (const name in labels) {
    const value = labels[name];
    text += `${text === "" ? "{" : ","}${name}="${typeof value === "string" ? escaped(value) : value}"`;
  }
  return text === "" ? "" : `${text}}`;
}

const special = /[\\\n"]/;

/** User and database names may contain any character. */
const escaped = (value: string): string =>
  special.test(value)
    ? value.replaceAll("\\", "\\\\").replaceAll("\n", "\\n").replaceAll('"', '\\"')
    : value;

function valueText(value: number): string {
  if (value === Number.POSITIVE_INFINITY) return "+Inf";
  return value === Number.NEGATIVE_INFINITY ? "-Inf" : `${value}`;
}
