/** Which pools are full. */

import type { Overview, PoolSummary } from "../schema.ts";
import { byId, h, replaceContent } from "./dom.ts";
import { counted, milliseconds } from "./units.ts";
import { badge, emptyState, meter, note, type Tone } from "./widgets.ts";

/** The API lists the busiest first. */
const POOLS_MAX = 50;

export function renderPools({ pools }: Overview): void {
  const omitted = pools.length - POOLS_MAX;
  byId("pools-summary").textContent =
    pools.length === 0 ? "" : `${pools.filter(isFull).length} of ${pools.length} full`;
  replaceContent(
    byId("pools"),
    pools.length === 0
      ? emptyState("No pools yet", "A pool is created when its first client connects.")
      : h("ul", {}, ...pools.slice(0, POOLS_MAX).map(poolItem)),
    omitted > 0 ? note(`and ${omitted} more`) : undefined,
  );
}

/** Clients also wait below the pool's size, when a limit shared with other pools is reached. */
const isFull = ({ size, in_use, waiting }: PoolSummary): boolean =>
  waiting > 0 || (size > 0 && in_use >= size);

function poolItem(pool: PoolSummary): HTMLElement {
  const { user, database, server, node_id, size, in_use, pinned, idle, waiting } = pool;
  const key = (tone: Tone, text: string) => h("span", { class: `key ${tone}` }, text);
  return h(
    "li",
    {},
    h(
      "div",
      { class: "bar" },
      h("strong", {}, `${user}@${database}`),
      note(server ?? (node_id === null ? "client slots" : `node ${node_id}`)),
      isFull(pool) ? badge(waiting > 0 ? "bad" : "warn", "full") : undefined,
      h("span", { class: "end" }, `${in_use} / ${size || "∞"}`),
    ),
    meter(
      Math.max(size, in_use + idle),
      ["warn", pinned],
      ["accent", in_use - pinned],
      ["idle", idle],
    ),
    h(
      "div",
      { class: "bar" },
      key("accent", `${in_use} in use`),
      key("warn", `${pinned} pinned`),
      key("idle", `${idle} idle`),
      waiting > 0
        ? badge("bad", `${waiting} waiting, ${milliseconds(pool.longest_wait_seconds * 1000)}`)
        : note("0 waiting"),
    ),
    waitTotals(pool),
  );
}

function waitTotals({ waits, wait_seconds, timeouts }: PoolSummary): HTMLElement | undefined {
  if (waits === 0) return undefined;
  const mean = milliseconds((wait_seconds * 1000) / waits);
  return note(
    `${counted(waits, "wait")}, mean ${mean} · `,
    h("span", { class: timeouts > 0 && "alert" }, counted(timeouts, "timeout")),
  );
}
