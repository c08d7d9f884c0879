/** The header: the verdict, its reasons and the primary. */

import type { Overview } from "../schema.ts";
import { byId, type Child, h, replaceContent } from "./dom.ts";
import { counted, duration } from "./units.ts";
import { badge, note, type Tone } from "./widgets.ts";

export const verdictTones: Readonly<Record<Overview["verdict"], Tone>> = {
  ok: "good",
  warning: "warn",
  critical: "bad",
};

export function renderHeader(overview: Overview): void {
  replaceContent(byId("summary"), ...summaryOf(overview));
  const items = overview.findings.map(({ verdict, message }) =>
    h("li", { class: verdict === "ok" ? undefined : verdictTones[verdict] }, message),
  );
  replaceContent(byId("findings"), ...items);
}

function summaryOf(overview: Overview): readonly Child[] {
  const { version, port, mode, now, started_at, ongoing, recovery, paused, disabled, clients } =
    overview;
  return [
    verdictBadge(overview),
    primaryOf(overview),
    paused.length > 0
      ? badge("warn", `paused: ${paused.includes("*") ? "all" : paused.join(", ")}`)
      : undefined,
    disabled.length > 0 ? badge("warn", `disabled: ${disabled.join(", ")}`) : undefined,
    recovery === null
      ? undefined
      : badge("warn", `recovering node ${recovery.node_id}: ${recoveryText(recovery)}`),
    ongoing === null ? undefined : badge("warn", `${ongoing} in progress`),
    note(
      `SQL port ${port} · ${mode.replaceAll("_", " ")} · up ${duration(now - started_at)} · ${version}`,
    ),
    clients.longest_wait_seconds >= 1
      ? badge("bad", `${counted(clients.waiting, "client")} waiting`)
      : undefined,
  ];
}

export const recoveryText = ({ step, share }: NonNullable<Overview["recovery"]>): string =>
  share === null ? step : `${step}, ${Math.floor(100 * share)} %`;

function verdictBadge({ verdict, nodes, standalone_servers: others }: Overview): HTMLElement {
  const used = nodes.filter(({ status }) => status !== "unused");
  const up = used.filter(({ available }) => available).length;
  const rest = others.length > 0 ? `, ${others.length} not monitored` : "";
  const servers = `${up < used.length ? `${up} of ` : ""}${counted(used.length, "server")} up${rest}`;
  return badge(verdictTones[verdict], verdict === "ok" ? servers : `${verdict} · ${servers}`);
}

function primaryOf({ nodes, findings, standalone_servers }: Overview): Child {
  // A single node is then just one of several independent servers.
  if (nodes.length === 1 && standalone_servers.length > 0) return undefined;
  if (findings.some(({ kind }) => kind === "no_writable_node")) return badge("bad", "no primary");
  const node = nodes.find(({ role }) => role === "primary" || role === "main");
  return (
    node && h("strong", {}, `${node.role}: node ${node.node_id} (${node.hostname}:${node.port})`)
  );
}
