/** The text and JSON output of `pgpool doctor`. */
import type { Advice, Impact } from "../../core/failover/diagnosis/diagnosis.ts";

const titles: { readonly [I in Impact]: string } = {
  outage: "Outage",
  data: "Data integrity",
  failover: "Failover",
  security: "Security",
  configuration: "Configuration",
  load: "Capacity",
  monitoring: "Monitoring gaps",
  note: "Notes",
};

/** Groups the findings by impact. They must be sorted by severity. */
export function formatAdvice(advice: readonly Advice[]): string {
  if (advice.length === 0) return "No problems found.\n";
  return advice
    .map(({ impact, message, fix }, at) => {
      const isFirst = advice[at - 1]?.impact !== impact;
      const title = isFirst ? `${at === 0 ? "" : "\n"}${titles[impact]}\n` : "";
      const text = `${message}\n${fix}`.trimEnd().replaceAll("\n", "\n    ");
      return `${title}  * ${text}\n`;
    })
    .join("");
}

export function formatAdviceJson(advice: readonly Advice[]): string {
  return `${JSON.stringify(advice, ["impact", "message", "fix"])}\n`;
}
